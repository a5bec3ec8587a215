"""Workload for pretraining or fine-tuning any language model from Hugging Face ``transformers``."""

from __future__ import annotations

import copy
import dataclasses
import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import nullcontext, suppress
from functools import lru_cache, partial
from operator import itemgetter
from pathlib import Path
from typing import Annotated, Any, ClassVar, NamedTuple, Self

import torch
from pydantic import AfterValidator, Field, PrivateAttr, model_validator
from torch import Tensor, nn

from simdist._src.base.errors import InputError
from simdist._src.base.settings import PositiveInt
from simdist._src.models import hugging_face
from simdist._src.models.callables import CallablePath
from simdist._src.models.config_snapshots import list_differences, take_snapshot
from simdist._src.models.corpus_workload import CorpusWorkload
from simdist._src.models.data.corpus import Corpus, tokenize_corpus
from simdist._src.models.data.record_batches import RecordBatches
from simdist._src.models.data.record_layouts import FieldsSetting, maps_records
from simdist._src.models.data.records import Records, holds_records, load_records
from simdist._src.models.data.shards import DataShards
from simdist._src.models.data.windows import WindowSampler, choose_validation_batches
from simdist._src.models.gpu_kernels.review import review_model
from simdist._src.models.local_experts import LocalExperts
from simdist._src.models.lora import LoRASetting
from simdist._src.models.module_adapter.checks import check_module, move_and_cast
from simdist._src.models.module_adapter.fused_weights import SplitSetting
from simdist._src.models.module_adapter.module_task import ModuleTask
from simdist._src.models.module_adapter.offloading import build_once, prepare_module
from simdist._src.models.partition import Partition
from simdist._src.models.rng import seed_global_rngs
from simdist._src.models.text_objective import TextObjective
from simdist._src.models.workload import Size, workloads
from simdist._src.worker.program.meta_shape_cache import MetaShapeMode
from simdist._src.worker.program.objective import Params
from simdist._src.worker.program.weight_layout import RoleSetting

BYTES = "bytes"
#: The latest task built on the meta device, by everything that determines it. Tracing a large model takes seconds, and
#: consecutive plans usually differ only in the training method.
_traced: dict[tuple[object, ...], ModuleTask] = {}


@dataclasses.dataclass(frozen=True)
class _StoredConfig:
    """What a run has resolved. Comparisons ignore it, so that a run's scenario equals the one that started it."""

    snapshot: Mapping[str, Any] | None = dataclasses.field(default=None, compare=False)
    commits: Mapping[str, str] = dataclasses.field(default_factory=dict, compare=False)


class _PreparedModel(NamedTuple):
    """A model that is ready for its task, and what was found out about it before it got adapters and placeholders."""

    module: nn.Module
    objective: TextObjective
    notes: tuple[str, ...]
    local: LocalExperts | None


@workloads.register("transformers")
class Transformers(CorpusWorkload):
    """Any Hugging Face language model, trained from scratch or fine-tuned; needs the extra ``transformers``.

    The model computes its own loss, including auxiliary terms. A causal model predicts the next token, and an
    encoder-decoder model the second half of a sequence from the first. It is otherwise handled like a ``module``
    workload (docs/models.md): its blocks are FSDP units, tied weights are one parameter, and dropout is seeded from the
    run's seed, the step and the worker's micro-batch.

    Attributes:
        model: An architecture (``gpt2``, ``llama``, ...) with its default configuration, a model on huggingface.co
            (``distilbert/distilgpt2``), or a local folder or configuration file starting with ``./``, ``~`` or ``/``.
        config: Overrides for the model's configuration, such as ``{n_layer: 2, n_embd: 64}`` or
            ``{text_config: {head_dim: 32}}``. The key ``attn_implementation`` selects the attention implementation.
        pretrained: Whether to start from the published weights instead of a random initialization.
        revision: Branch, tag or commit of a model on huggingface.co. A run records and keeps the commit.
        tokenizer: ``bytes``, or the model whose tokenizer to use. If null, the tokenizer of ``model``, or bytes (a
            vocabulary of 256) if ``model`` is an architecture.
        context: Sequence length in tokens; for chat or tokenized records, the maximum.
        batch: Number of sequences per worker and step.
        fields: Mapping from roles to the names that the records use for them, such as ``{prompt: question, input:
            context, completion: answer}``, ``{messages: dialog}`` or ``{text: body}``. Without it, rows that have no
            text may have ``messages``, ``prompt`` with ``completion``, or ``input_ids`` (docs/data.md).
        separate_documents: Whether the tokenizer's end token, and the start token that it adds to a text, come between
            the rows or files of the corpus.
        units: Patterns of the submodules that become FSDP units (``model.layers.*``). If null, the transformer blocks.
        roles: Mapping from parameter name patterns to optimizer roles (``matrix``, ``embedding``, ...), overriding the
            inferred ones (``simdist check`` shows them).
        split: Mapping from parameter name patterns to the matrices that a weight fuses, which become separate
            parameters: their number (3 for q, k and v), a list of their sizes, or ``{sizes, dim, interleaved}``.
        trace_layouts: Whether a forward pass shows each weight's inputs, outputs and fused parts. If false, every
            matrix counts as outputs x inputs, which is wrong for GPT-2.
        joins: Whether several emulated workers' batches may be concatenated into one pass, which speeds up the
            ``stacked`` engine. Requires a model without dropout. Checked against separate losses in steps 1, 2, 4, 8,
            ...
        lora: Low-rank adapters to train in place of the weights: a rank, or ``{rank, alpha, target_modules, ...}``.
        metrics: Function of (logits, targets) of all validation sequences that returns a number or a dict of numbers,
            recorded as ``val_NAME``. Targets are already shifted, and -100 where there is no label.
        average_tokens: Whether the loss on records is the mean over all labeled tokens of a step, as in transformers'
            Trainer. If false, it is the mean of the micro-batches' losses, as in DDP, which needs no collective.
    """

    loss_unit: ClassVar[str] = "nats per token"
    saves_model: ClassVar[bool] = True
    # The remaining ModuleSettings are fixed for language models.
    loss: ClassVar[None] = None
    target: ClassVar[None] = None
    unreached: ClassVar[None] = None
    changing: ClassVar[tuple[str, ...]] = ()

    name: str = "transformers"
    model: Annotated[str, AfterValidator(hugging_face.normalize_model_name)]
    config: dict[str, Any] = Field(default_factory=dict)
    pretrained: bool = False
    revision: str = "main"
    tokenizer: Annotated[str, AfterValidator(hugging_face.normalize_model_name)] | None = None
    context: PositiveInt = 128
    batch: PositiveInt = 8
    fields: FieldsSetting = None
    separate_documents: bool = True
    units: tuple[str, ...] | None = None
    roles: dict[str, RoleSetting] = Field(default_factory=dict)
    split: dict[str, SplitSetting] = Field(default_factory=dict)
    trace_layouts: bool = True
    joins: bool = False
    lora: LoRASetting = None
    metrics: CallablePath | None = None
    average_tokens: bool = True
    _stored: _StoredConfig = PrivateAttr(_StoredConfig())

    @model_validator(mode="after")
    def _check_names(self) -> Self:
        if self.pretrained and hugging_face.is_architecture(self.model):
            raise ValueError(
                f"got pretrained with the architecture {self.model!r}, which has no weights; expected a model with "
                "published weights, such as openai-community/gpt2, or a folder, such as ./mine"
            )
        if self.tokenizer not in (None, BYTES) and hugging_face.is_architecture(self.tokenizer):
            raise ValueError(
                f"got tokenizer {self.tokenizer!r}; expected bytes, a model on huggingface.co, such as "
                "openai-community/gpt2, or a folder, such as ./mine"
            )
        return self

    def size(self) -> Size:
        sizes = [x.numel() for x in hugging_face.create_meta_model(self.model, self.load_config()).parameters()]
        return Size(len(sizes), sum(sizes))

    def build(self, seed: int, dtype: torch.dtype, device: torch.device) -> ModuleTask:
        if device.type != "meta":
            return self._build_task(self.load_config(), seed, dtype, device)
        return self.trace_module(seed, dtype)

    def build_shapes(self, seed: int, dtype: torch.dtype) -> ModuleTask:
        with MetaShapeMode():
            return self._build_task(self.load_config(), seed, dtype, torch.device("meta"), reads_data=True)

    def trace_module(self, seed: int, dtype: torch.dtype, experts: int = 1) -> ModuleTask:
        """Return the task on the meta device, for one of ``experts`` expert-parallel workers."""
        config = self.load_config()
        key = repr(self), config.to_json_string(use_diff=False), seed, dtype, experts
        if key not in _traced:
            _traced.clear()
            with MetaShapeMode():
                _traced[key] = self._build_task(config, seed, dtype, torch.device("meta"), experts)
        return copy.copy(_traced[key])  # callers set attributes such as output_dtype

    def _build_task(
        self,
        config: Any,
        seed: int,
        dtype: torch.dtype,
        device: torch.device,
        experts: int = 1,
        reads_data: bool = False,
    ) -> ModuleTask:
        if device.type == "meta" and not reads_data:  # a dry run needs neither the corpus nor the weights
            text = save_tokenizer = None
        else:
            text, save_tokenizer = self._load_data(config, seed, device)
        is_packed = isinstance(text, RecordBatches) and text.is_packed
        prepare = partial(self._prepare_model, config, seed, dtype, device, experts, is_packed)
        # A constructor registers the outputs that its class can record. Without that, auxiliary losses would be lost.
        register_classes = partial(hugging_face.create_meta_model, self.model, config)
        (module, objective, model_notes, local), offloaded = build_once(device.type, prepare, register_classes)
        shapes, notes = review_model(module, local.config if local else config, self.context)
        data = text if isinstance(text, RecordBatches) else _TokenPairs(self, text, objective)
        data.notes += (*model_notes, *notes)
        has_records = holds_records(self.corpus, self.format, self.field, self.fields) if text is None else data is text
        task = ModuleTask(
            self,
            module,
            data,
            None,
            seed,
            to_arguments=objective.to_masked_arguments if data is text else objective.to_arguments,
            save_tokenizer=save_tokenizer,
            shapes=shapes,
            find_target=itemgetter(1),
            weighs_labels=self.average_tokens and has_records,
            offloaded=offloaded,
        )
        keeps_base = self.lora is not None and self.lora._keeps_base
        task.saves_adapter_only = keeps_base and self.pretrained and not task.buffers()
        task.differs_from_plan = data.may_vary
        if local is not None:
            local.describe(task, module)
        return task

    def _prepare_model(
        self, config: Any, seed: int, dtype: torch.dtype, device: torch.device, experts: int, is_packed: bool
    ) -> tuple[_PreparedModel, Params | None]:
        """Return the model on ``device``, and its parameters' values if they are offloaded."""
        if device.type == "meta":
            module = hugging_face.create_meta_model(self.model, config)
            if self.pretrained and hugging_face.ties_separate_head(self.model, self._revision, config):
                hugging_face.untie_head(module)
        else:
            with seed_global_rngs(f"{seed}/model"):
                module = (
                    hugging_face.load_pretrained(self.model, self._revision, config)
                    if self.pretrained
                    else hugging_face.create_model(self.model, config)
                )
        objective = TextObjective(module, self.model, self.context)
        check_module(module, self.model, dtype)
        notes = tuple(self._iter_notes(config, module))
        if is_packed:
            notes += objective.review_packing(module)
        local = LocalExperts(module, config, experts) if experts > 1 else None
        if self.lora is not None:
            task_type = "SEQ_2_SEQ_LM" if config.is_encoder_decoder else "CAUSAL_LM"
            module = self.lora.wrap(module, seed, task_type, None if self.revision == "main" else self.revision)
        module, offloaded = prepare_module(module, dtype, device, _cast_model)
        return _PreparedModel(module, objective, notes, local), offloaded

    def _load_data(
        self, config: Any, seed: int, device: torch.device
    ) -> tuple[WindowSampler | RecordBatches, Callable[[Path], None]]:
        """Return the source of batches, and the function that saves its tokenizer."""
        corpus = self._read_corpus()
        if isinstance(corpus, Corpus):
            text = WindowSampler(self._tokenize(corpus, config), self.context, self.batch, seed, device)
            return text, partial(self._save_tokenizer, corpus.unit != "bytes")
        if self.joins:
            raise InputError("workload.joins: got true with records, whose numbers of labels differ; expected false")
        open_tokenizer = partial(hugging_face.open_tokenizer, self._tokenizer_name, self._tokenizer_revision)
        count = self.validation_batches
        batches = RecordBatches(
            corpus,
            hugging_face.create_byte_tokenizer if self._tokenizer_name == BYTES else open_tokenizer,
            context=self.context,
            batch=self.batch,
            validation_batches=choose_validation_batches(self.context) if count == "auto" else count,
            vocabulary=config.get_text_config(decoder=True).vocab_size,
            has_encoder=config.is_encoder_decoder,
            seed=seed,
            device=device,
        )
        tokenizer = batches.tokenizer
        return batches, partial(self._save_tokenizer, True) if tokenizer is None else tokenizer.save_pretrained

    def _read_corpus(self) -> Corpus | Records:
        """Return text or records. Without a mapping, text takes precedence in rows that have both."""
        source = self.corpus, self.format, self.parts, self.field
        if maps_records(self.fields):
            if (records := load_records(*source, self.fields, self.validation)) is None:
                raise InputError(
                    f"got workload.fields with corpus {self.corpus!r}, which has no rows; expected existing JSON, "
                    "CSV, Parquet or Arrow files, with their compression or encoding as workload.format (or rows, if "
                    "their names do not indicate the format)"
                )
            return records
        try:
            return self._load_corpus(self.fields, reads_records=True)
        except InputError:
            if self.fields or (records := load_records(*source, None, self.validation)) is None:
                raise
            return records

    def _iter_notes(self, config: Any, module: nn.Module) -> Iterator[str]:
        if self.stored_config is not None:
            with suppress(InputError):  # the model's folder may be gone
                if differences := list(list_differences(self.stored_config, take_snapshot(self._resolve_config()))):
                    yield f"{self.model!r} keeps the configuration of the stored run: {', '.join(differences)}"
        if self.lora is not None and not self.pretrained and not next(module.parameters()).is_meta:
            yield "workload.lora adapts frozen random weights; workload.pretrained: true loads the published ones"
        trained, saved_as = type(module).__name__, config.architectures or ()
        if saved_as and trained not in saved_as:
            yield (
                f"{self.model!r} was saved as {saved_as[0]} and is trained as {trained}; use workload.name: module for "
                "another class"
            )
        for key in sorted(self.config.keys() & {"dtype", "torch_dtype"}):
            yield f"workload.config.{key} has no effect; the scenario's dtype and precision apply"

    def _save_tokenizer(self, pretokenized: bool, folder: Path) -> None:
        name = self._tokenizer_name
        if name != BYTES:
            # A model that trains on token files need not have a tokenizer.
            with suppress(InputError) if pretokenized else nullcontext():
                hugging_face.open_tokenizer(name, self._tokenizer_revision).save_pretrained(folder)
        elif not pretokenized:
            hugging_face.save_byte_tokenizer(folder)

    def hash_inputs(self, seed: int, dtype: torch.dtype) -> dict[str, str]:
        hashes = hugging_face.hash_model_files(self.model, self.pretrained)
        with suppress(InputError):  # the driver may lack transformers
            text, _ = self._load_data(self.load_config(), seed, torch.device("cpu"))
            hashes["data"] = text.sha256() if isinstance(text, RecordBatches) else text.sha256
        return hashes

    @property
    def hub_models(self) -> dict[str, str]:
        """The revision that the settings ask for, of each model or tokenizer from huggingface.co."""
        # The revision applies only to the model, not to a tokenizer from another repository.
        revisions = {self._tokenizer_name: "main", self.model: self.revision}
        return {name: revision for name, revision in revisions.items() if hugging_face.is_on_hub(name)}

    @property
    def commits(self) -> dict[str, str]:
        """The commits that replace the revisions of :attr:`hub_models`, where they have been resolved."""
        return {name: commit for name, commit in self._stored.commits.items() if name in self.hub_models}

    def with_commits(self, commits: Mapping[str, str]) -> Self:
        """Return a copy that has the given :attr:`commits`."""
        workload = self.model_copy()
        workload._stored = dataclasses.replace(self._stored, commits=commits)
        return workload

    @property
    def _revision(self) -> str:
        return self.commits.get(self.model, self.revision)

    @property
    def _tokenizer_revision(self) -> str:
        return (self.hub_models | self.commits).get(self._tokenizer_name, "main")

    @property
    def _tokenizer_name(self) -> str:
        """Name of the model whose tokenizer is used, or ``bytes``."""
        if self.tokenizer is not None:
            return self.tokenizer
        return BYTES if hugging_face.is_architecture(self.model) else self.model

    @property
    def model_settings(self) -> dict[str, Any]:
        """The settings that determine the model's configuration, as JSON data."""
        overrides = json.loads(json.dumps(self.config, default=str))
        on_bytes = self._tokenizer_name == BYTES
        return {"model": self.model, "revision": self.revision, "config": overrides, "on_bytes": on_bytes}

    @property
    def stored_config(self) -> Mapping[str, Any] | None:
        """The snapshot of a stored run's configuration, which replaces the one that the settings give today."""
        return self._stored.snapshot

    def with_stored_config(self, snapshot: Mapping[str, Any]) -> Self:
        """Return a copy that has the given :attr:`stored_config`."""
        workload = self.model_copy()
        workload._stored = dataclasses.replace(self._stored, snapshot=snapshot)
        return workload

    def snapshot_config(self) -> dict[str, Any]:
        """Return a snapshot of the configuration that the model is built from, for :meth:`with_stored_config`."""
        return take_snapshot(self.load_config())

    def _resolve_config(self) -> Any:
        on_bytes = self._tokenizer_name == BYTES
        config = hugging_face.load_config(self.model, self._revision, self.config, on_bytes=on_bytes)
        is_chosen = self.pretrained or self.config.get("tie_word_embeddings")
        if not is_chosen and hugging_face.ties_separate_head(self.model, self._revision, config):
            setattr(config, hugging_face.SEPARATE_HEAD, True)
        return config

    def _restore_config(self, snapshot: Mapping[str, Any]) -> Any:
        # An unchanged configuration is used as it is, since JSON loses types such as tuples.
        with suppress(InputError):
            if take_snapshot(config := self._resolve_config()) == snapshot:
                return config
        return hugging_face.load_stored_config(self.model, snapshot)

    def load_config(self) -> Any:
        """Return the model's configuration with the overrides applied, or that of the stored run."""
        config = self._resolve_config() if self.stored_config is None else self._restore_config(self.stored_config)
        max_positions = hugging_face.get_max_positions(config)
        if max_positions is not None and self.context > max_positions:
            raise InputError(
                f"workload.context: got {self.context} for {self.model!r}, which supports {max_positions} positions; "
                f"expected at most {max_positions}, or a larger max_position_embeddings in workload.config"
            )
        return config

    def _tokenize(self, corpus: Corpus, config: Any) -> Corpus:
        if corpus.unit == "bytes" and self._tokenizer_name != BYTES:
            corpus = _tokenize_cached(corpus, self._tokenizer_name, self._tokenizer_revision, self.separate_documents)
        elif corpus.unit != "bytes" and self.tokenizer is not None:
            raise InputError(
                f"workload.tokenizer: got {self.tokenizer!r} with corpus {self.corpus!r}, which is already tokenized; "
                "expected null"
            )
        text_config = config if hasattr(config, "vocab_size") else config.get_text_config(decoder=True)
        key = "workload.config={{vocab_size: {}}}" if text_config is config else "the text model's vocab_size to {}"
        corpus.check_vocabulary(text_config.vocab_size, key)
        corpus.check_length(self.context + 1)
        return corpus


class _TokenPairs:
    """Batches of (input tokens, target tokens), each int64 [batch, length]; meta tensors if ``text`` is None."""

    may_vary = False

    def __init__(self, settings: Transformers, text: WindowSampler | None, objective: TextObjective) -> None:
        self._text, self._shape, self._pair = text, (settings.batch, settings.context + 1), objective.to_pair
        self.sampler = text
        self.examples = None if text is None else text.examples
        self.notes: tuple[str, ...] = () if text is None else text.notes
        held_out = [] if text is None else text.validation(settings.validation_batches)
        self.validation: Sequence[Any] = [self._pair(tokens) for (tokens,) in held_out]

    def batch(self, slot: int, step: int) -> tuple[Tensor, Tensor]:
        if self._text is None:
            return self._pair(torch.zeros(self._shape, dtype=torch.int64, device="meta"))
        return self._pair(self._text.batch(slot, step))

    def split_data(self, partition: Partition, count: int, target: str | None) -> DataShards:
        assert self._text is not None, "a task built on the meta device has no corpus"
        return self._text.split_data(partition, count, self._pair)

    def sha256(self) -> str:
        return "none (plan)" if self._text is None else self._text.sha256


def _cast_model(module: nn.Module, dtype: torch.dtype, device: torch.device) -> nn.Module:
    """Move and cast a model, but keep its rotary frequencies in at least float32, as transformers does."""
    frequencies = {name: x for name, x in module.named_buffers(remove_duplicate=False) if name.endswith("inv_freq")}
    module = move_and_cast(module, dtype, device)
    for name, x in frequencies.items() if dtype.itemsize < 4 else ():
        layer, _, key = name.rpartition(".")
        setattr(module.get_submodule(layer), key, x.to(device))
    return module


@lru_cache(maxsize=1)  # sweeps reuse one corpus; Corpus objects hash by identity
def _tokenize_cached(corpus: Corpus, tokenizer: str, revision: str, separates: bool) -> Corpus:
    return tokenize_corpus(corpus, *hugging_face.load_tokenizer(tokenizer, revision, separates))
