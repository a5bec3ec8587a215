"""Any causal language model of Hugging Face's ``transformers`` on text: with fresh weights, or fine-tuned."""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from typing import Annotated, Any, ClassVar

import torch
import torch.nn.functional as F
from pydantic import AfterValidator, Field, model_validator
from torch import Tensor, nn
from typing_extensions import Self

from simdist.errors import InputError
from simdist.settings import PositiveInt
from simdist.workloads import hugging_face
from simdist.workloads.data.corpus import Corpus, Parts, check_format, check_spec, load_corpus, tokenised
from simdist.workloads.data.windows import Windows
from simdist.workloads.module import ModuleTask
from simdist.workloads.module_adapter.checks import brought, check_built
from simdist.workloads.module_adapter.layout import RoleSetting
from simdist.workloads.rng import keyed
from simdist.workloads.workload import Size, Workload, workloads

BYTES = "bytes"


@workloads.register("transformers")
class Transformers(Workload):
    """Any causal language model of Hugging Face on text, fresh or fine-tuned; needs the extra ``transformers``.

    The model is transformers' own module with its own names, and is treated as every ``module`` is (docs/models.md):
    its blocks are FSDP units, tied weights are one parameter, dropout is drawn by (seed, step, slot).

    Attributes:
        model: an architecture (``gpt2``, ``llama``, ...) with its defaults; a model on huggingface.co
            (``distilbert/distilgpt2``); or a folder, written with ``./``, ``~`` or ``/`` before it.
        config: values of the model's configuration that shall be others, by the names that they have there
            (``{n_layer: 2, n_embd: 64}``); ``attn_implementation`` chooses its attention.
        pretrained: begin with the published weights, not with fresh ones.
        revision: branch, tag or commit of a model on huggingface.co; a branch may move on.
        tokenizer: ``bytes``, or the model whose tokens the text is cut into; null: those of ``model``, and bytes for an
            architecture, which then has a vocabulary of 256.
        context: tokens that a prediction may look back on, and predictions per sequence.
        batch: sequences per worker and step.
        corpus: ``stdlib``, ``torch``, ``kjv``, or ``file:PATH`` of a text, a file of tokens, a folder of either, or a
            pattern.
        format: of these files: ``auto``, ``text``, ``tokens``, ``uint16``, ``gzip``, an encoding, ... (docs/data.md).
        parts: whether their names say what is to train on: ``auto``, ``named``, ``joined`` (docs/data.md).
        field: of files of rows (Parquet, ``.jsonl``, a saved data set of Hugging Face), where the text is.
        units: submodules that are FSDP units of their own (``model.layers.*``); null: the blocks.
        roles: parameter name pattern to role, where the default is not what you want (``simdist check`` shows it).
        split: parameter name pattern to the number of matrices that are joined in it along dimension 0.
        joins: your word that engines may join workers' batches in one pass: so it is without dropout. Saves time on
            ``stacked``. It is held against separate losses in steps 1, 2, 4, 8, ...
        validation_batches: fixed batches of 8 sequences each of the held-out tenth.
        repeat: hides the note that a step draws more examples than the training data has.
    """

    loss_unit: ClassVar[str] = "nats per token"
    # what a module's workload may say besides: here it is known
    loss: ClassVar[str] = "simdist.workloads.transformers:next_token"
    target: ClassVar[None] = None
    unreached: ClassVar[None] = None
    changing: ClassVar[tuple[str, ...]] = ()

    name: str = "transformers"
    model: Annotated[str, AfterValidator(hugging_face.check_model)]
    config: dict[str, Any] = Field(default_factory=dict)
    pretrained: bool = False
    revision: str = "main"
    tokenizer: Annotated[str, AfterValidator(hugging_face.check_model)] | None = None
    context: PositiveInt = 128
    batch: PositiveInt = 8
    corpus: Annotated[str, AfterValidator(check_spec)] = "stdlib"
    format: Annotated[str, AfterValidator(check_format)] = "auto"
    parts: Parts = "auto"
    field: str = "text"
    units: tuple[str, ...] | None = None
    roles: dict[str, RoleSetting] = Field(default_factory=dict)
    split: dict[str, PositiveInt] = Field(default_factory=dict)
    joins: bool = False
    validation_batches: PositiveInt = 4
    repeat: bool = False

    @model_validator(mode="after")
    def _names_fit(self) -> Self:
        if self.pretrained and hugging_face.is_architecture(self.model):
            raise ValueError(
                f"got pretrained with the architecture {self.model!r}, which has no weights; expected a model that "
                "has, such as openai-community/gpt2, or a folder, ./mine"
            )
        if self.tokenizer not in (None, BYTES) and hugging_face.is_architecture(self.tokenizer):
            raise ValueError(
                f"got tokenizer {self.tokenizer!r}; expected bytes, a model on huggingface.co, such as "
                "openai-community/gpt2, or a folder, ./mine"
            )
        return self

    def size(self) -> Size:
        sizes = [x.numel() for x in hugging_face.on_shapes(self.model, self._configured()).parameters()]
        return Size(len(sizes), sum(sizes))

    def build(self, seed: int, dtype: torch.dtype, device: torch.device) -> ModuleTask:
        config = self._configured()
        if device.type == "meta":  # a plan needs neither text nor weights
            module, text = hugging_face.on_shapes(self.model, config), None
        else:
            corpus = self._text(config.get_text_config().vocab_size)
            text = Windows(corpus, self.context, self.batch, seed, device)
            with keyed(f"{seed}/model"):
                module = (
                    hugging_face.pretrained(self.model, self.revision, config)
                    if self.pretrained
                    else hugging_face.fresh(self.model, config)
                )
            _check_causal(module, self.model, min(self.context, 16))
        check_built(module, self.model, dtype)
        return ModuleTask(self, brought(module, dtype, device), _NextTokens(self, text), None, seed)

    @property
    def _cut_by(self) -> str:
        """The model whose tokens the text is cut into, or ``bytes``."""
        if self.tokenizer is not None:
            return self.tokenizer
        return BYTES if hugging_face.is_architecture(self.model) else self.model

    def _configured(self) -> Any:
        found = hugging_face.configured(self.model, self.revision, self.config, on_bytes=self._cut_by == BYTES)
        most = getattr(found.get_text_config(), "max_position_embeddings", None)
        if most is not None and self.context > most:
            raise InputError(
                f"workload.context: got {self.context} for {self.model!r}, which is made for {most} positions; "
                f"expected at most {most}, or more max_position_embeddings in workload.config"
            )
        return found

    def _text(self, vocabulary: int) -> Corpus:
        corpus = load_corpus(self.corpus, self.format, self.parts, self.field)
        if corpus.unit == "bytes" and self._cut_by != BYTES:
            # a tokenizer of another model has nothing to do with this one's revisions
            corpus = _tokenised(corpus, self._cut_by, self.revision if self._cut_by == self.model else "main")
        elif corpus.unit != "bytes" and self.tokenizer is not None:
            raise InputError(
                f"workload.tokenizer: got {self.tokenizer!r} with corpus {self.corpus!r}, which holds tokens already; "
                "expected null"
            )
        corpus.need_vocabulary(vocabulary, "workload.config={{vocab_size: {}}}")
        corpus.need(self.context + 1)
        return corpus


def next_token(output: Any, targets: Tensor) -> Tensor:
    """Return the mean cross entropy of ``targets`` [batch, context] under ``output.logits``, in nats."""
    return F.cross_entropy(output.logits.flatten(0, 1), targets.flatten())


class _NextTokens:
    """Windows of a text as (tokens, the tokens after them), each int64 [batch, context]; for plans only the shapes."""

    def __init__(self, settings: Transformers, text: Windows | None) -> None:
        self._text, self._shape = text, (settings.batch, settings.context + 1)
        self.examples = None if text is None else text.examples
        self.notes = () if text is None else text.notes
        held_out = [] if text is None else text.validation(settings.validation_batches)
        self.validation: Sequence[Any] = [_pair(tokens) for (tokens,) in held_out]

    def batch(self, slot: int, step: int) -> tuple[Tensor, Tensor]:
        if self._text is None:
            return _pair(torch.zeros(self._shape, dtype=torch.int64, device="meta"))
        return _pair(self._text.batch(slot, step))

    def sha256(self) -> str:
        return "none (plan)" if self._text is None else self._text.sha256


def _pair(tokens: Tensor) -> tuple[Tensor, Tensor]:
    return tokens[:, :-1], tokens[:, 1:]


@lru_cache(maxsize=1)  # a sweep trains on one text many times; a corpus is known by which object it is
def _tokenised(corpus: Corpus, tokenizer: str, revision: str) -> Corpus:
    return tokenised(corpus, hugging_face.cutter(tokenizer, revision))


def _check_causal(module: nn.Module, name: str, length: int) -> None:
    """Refuse a model that sees what it is to predict, as BERT does by its defaults.

    Raises:
        InputError: when the last token changes what is said before it.
    """
    tokens = torch.zeros(2, length, dtype=torch.int64)
    tokens[1, -1] = 1
    module.eval()
    try:
        with torch.no_grad():
            one, other = module(tokens).logits[:, :-1]
    except Exception as error:  # whatever the model's own code raises
        raise InputError(
            f"workload.model: {name!r} raised {type(error).__name__} on {length} tokens: {error}; expected values in "
            "workload.config that fit each other"
        ) from error
    module.train()
    if not torch.allclose(one, other, rtol=1e-3, atol=1e-4, equal_nan=True):
        raise InputError(
            f"workload.model: got {name!r}, whose predictions depend on the tokens that they are to predict; expected "
            "a causal model: workload.config={is_decoder: true} makes one of BERT and its like"
        )
