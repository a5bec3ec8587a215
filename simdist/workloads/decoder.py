"""Decoder-only transformers as large language models have them: the presets of ``simdist plan`` are its settings.

It trains as well, on the bytes or tokens of real text, where it is small enough: so plans can be held against runs.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import partial
from typing import Annotated, ClassVar, Literal

import torch
import torch.nn.functional as F
from pydantic import AfterValidator, model_validator
from torch import Tensor
from typing_extensions import Self

from simdist.compute_types import Checkpointing
from simdist.program.random import normal
from simdist.settings import PositiveFloat, PositiveInt
from simdist.workloads import decoder_blocks as parts
from simdist.workloads.activation_memory import footprint_of
from simdist.workloads.data.corpus import Parts, check_format, check_spec, load_corpus
from simdist.workloads.data.windows import Windows
from simdist.workloads.flops import PassCost, cost_of
from simdist.workloads.workload import Footprint, ParamSpec, Role, Size, Task, Unit, Workload, workloads

#: standard deviation of first weights, as in GPT-2
_STD = 0.02
META = torch.device("meta")


@workloads.register("decoder")
class Decoder(Workload):
    """Decoder-only transformer at any size (GPT-2, Llama 3; presets of `simdist plan`) on bytes or tokens of text.

    Pre-norm blocks. Query, key and value weights are matrices of their own, also where the published code joins them,
    as spectral rules treat each matrix by itself. FLOPs and memory are counted on the meta device.

    Attributes:
        width: size of the residual stream.
        depth: number of blocks.
        heads: of queries.
        kv_heads: of keys and values; null: as many (grouped queries, arXiv 2305.13245, with fewer).
        hidden: inner size of the MLP.
        vocabulary: rows of embedding and head, one for each byte (256) or token of the corpus, or more.
        context: tokens that a prediction may look back on, and predictions per sequence.
        batch: sequences per worker and step.
        norm: ``rms`` or ``layer``.
        positions: ``rotary``, or ``learned``: a row of a table for each of ``window`` positions.
        window: rows of that table; null: ``context``.
        rotary_base: theta of rotary positions.
        mlp: ``swiglu`` (three matrices) or ``gelu`` (two).
        biases: linear layers have biases (the head never).
        tied: the head is the embedding.
        attention: what FLOPs and activations are those of: ``fused`` kernels, which compute scores again backwards, or
            ``written_out``, which keep them. Values do not depend on it.
        corpus: ``stdlib``, ``torch``, ``kjv``, or ``file:PATH`` of a text, a file of tokens, a folder of either, or a
            pattern.
        format: of these files: ``auto``, ``text``, ``tokens``, ``uint16``, ``gzip``, an encoding, ... (docs/data.md).
        parts: whether their names say what is to train on: ``auto``, ``named``, ``joined`` (docs/data.md).
        field: of files of rows (Parquet, ``.jsonl``, a saved data set of Hugging Face), where the text is.
        validation_batches: fixed batches of 8 sequences each of the held-out tenth.
        repeat: hides the note that a step draws more examples than the training data has.
    """

    loss_unit: ClassVar[str] = "nats per token"

    name: str = "decoder"
    width: PositiveInt
    depth: PositiveInt
    heads: PositiveInt
    kv_heads: PositiveInt | None = None
    hidden: PositiveInt
    vocabulary: PositiveInt
    context: PositiveInt = 1024
    batch: PositiveInt = 1
    norm: Literal["rms", "layer"] = "rms"
    positions: Literal["rotary", "learned"] = "rotary"
    window: PositiveInt | None = None
    rotary_base: PositiveFloat = 10_000.0
    mlp: Literal["swiglu", "gelu"] = "swiglu"
    biases: bool = False
    tied: bool = False
    attention: Literal["fused", "written_out"] = "fused"
    corpus: Annotated[str, AfterValidator(check_spec)] = "stdlib"
    format: Annotated[str, AfterValidator(check_format)] = "auto"
    parts: Parts = "auto"
    field: str = "text"
    validation_batches: PositiveInt = 4
    repeat: bool = False

    @model_validator(mode="after")
    def _parts_fit(self) -> Self:
        pairs = 2 if self.positions == "rotary" else 1
        if self.width % (pairs * self.heads):
            raise ValueError(f"got width {self.width}; expected a multiple of {pairs} * heads = {pairs * self.heads}")
        if self.heads % self.kv:
            raise ValueError(f"got {self.kv} kv_heads for {self.heads} heads; expected a divisor of {self.heads}")
        if self.vocabulary < 256 and ":" not in self.corpus:
            raise ValueError(
                f"got vocabulary {self.vocabulary} with corpus {self.corpus!r}; expected at least 256, as it is bytes"
            )
        if self.positions == "learned" and self.rows < self.context:
            raise ValueError(
                f"got context {self.context} with learned positions for {self.rows}; expected a context of at most "
                f"{self.rows}, or a larger window"
            )
        if self.positions == "rotary" and self.window is not None:
            raise ValueError(f"got window {self.window} with rotary positions, which need no table; leave window out")
        return self

    @property
    def kv(self) -> int:
        """Heads of keys and values."""
        return self.kv_heads or self.heads

    @property
    def rows(self) -> int:
        """Rows of the table of learned positions."""
        return self.window or self.context

    def size(self) -> Size:
        block, root = Size.of(self.block_specs(""), self.depth), Size.of(self.root_specs())
        # of each position: queries, what attention returns, the MLP's inner numbers, and the scores
        inner = self.depth * (2 * self.width + self.hidden + self.heads * self.context)
        kept = self.batch * self.context * (inner + self.vocabulary)
        return Size(block.tensors + root.tensors, block.parameters + root.parameters, kept)

    def build(self, seed: int, dtype: torch.dtype, device: torch.device) -> DecoderTask:
        # a plan needs no text
        text, notes = None, tuple[str, ...]()
        if device.type != "meta":
            corpus = load_corpus(self.corpus, self.format, self.parts, self.field)
            corpus.need_vocabulary(self.vocabulary, "workload.vocabulary={}")
            corpus.need(self.context + 1)
            text, notes = Windows(corpus, self.context, self.batch, seed, device), corpus.notes
        task = DecoderTask(self, text, seed, dtype, device)
        task.notes = notes
        return task

    def block_specs(self, prefix: str) -> tuple[ParamSpec, ...]:
        """Parameters of a block whose names begin with ``prefix``, in forward order."""
        d, h, kv = self.width, self.hidden, self.kv * (self.width // self.heads)
        layers = {"attn.q": (d, d), "attn.k": (kv, d), "attn.v": (kv, d), "attn.out": (d, d)}
        mlp = {"mlp.gate": (h, d)} if self.mlp == "swiglu" else {}
        mlp |= {"mlp.up": (h, d), "mlp.down": (d, h)}
        specs = [*self._norm("norm1"), *self._linear(layers), *self._norm("norm2"), *self._linear(mlp)]
        return tuple(ParamSpec(prefix + name, shape, role) for name, shape, role in specs)

    def root_specs(self) -> tuple[ParamSpec, ...]:
        """Embedding, positions, final norm and head."""
        table = (self.vocabulary, self.width)
        specs: list[tuple[str, tuple[int, ...], Role]] = [("embed.weight", table, "embedding")]
        if self.positions == "learned":
            specs.append(("positions.weight", (self.rows, self.width), "embedding"))
        specs += self._norm("norm")
        if not self.tied:
            specs.append(("head.weight", table, "head"))
        return tuple(ParamSpec(*spec) for spec in specs)

    def _norm(self, name: str) -> list[tuple[str, tuple[int, ...], Role]]:
        kinds = ("weight", "bias") if self.norm == "layer" else ("weight",)
        return [(f"{name}.{kind}", (self.width,), "vector") for kind in kinds]

    def _linear(self, layers: dict[str, tuple[int, int]]) -> list[tuple[str, tuple[int, ...], Role]]:
        specs: list[tuple[str, tuple[int, ...], Role]] = []
        for name, shape in layers.items():
            specs.append((f"{name}.weight", shape, "matrix"))
            if self.biases:
                specs.append((f"{name}.bias", shape[:1], "vector"))
        return specs


class DecoderTask(Task):
    """The decoder with its text; a batch is ``(tokens,)``, int64 [batch, context + 1]. Without text it is for plans."""

    joins = vectorises = True  # a mean over predictions, of which all sequences have as many

    def __init__(
        self, settings: Decoder, text: Windows | None, seed: int, dtype: torch.dtype, device: torch.device
    ) -> None:
        self.settings = settings
        self.data_hash = "none (plan)" if text is None else text.sha256
        self.unit = "tokens"
        self.samples_per_step = settings.batch * settings.context
        self.units = _units(settings)
        self.validation: Sequence[tuple[Tensor]] = [] if text is None else text.validation(settings.validation_batches)
        self._text = text
        self._seed, self._dtype, self._device = seed, dtype, device
        self.examples = None if text is None or settings.repeat else text.examples
        self._tables = {dtype: _tables(settings, dtype, device)}

    def initial(self) -> dict[str, Tensor]:
        """Normal weights of std 0.02, those that write to the residual stream over sqrt(2 depth), as in GPT-2."""
        params = {}
        for spec in (spec for unit in self.units for spec in unit.params):
            if spec.role == "vector":
                make = torch.ones if spec.name.endswith("weight") else torch.zeros
                values = make(spec.shape, dtype=torch.float64, device=self._device)
            else:
                writes = spec.name.endswith((".out.weight", ".down.weight"))
                std = _STD / math.sqrt(2 * self.settings.depth) if writes else _STD
                values = std * normal(spec.shape, self._seed, f"initial/{spec.name}")
            params[spec.name] = values.to(torch.float32).to(device=self._device, dtype=self._dtype)
        return params

    def batch(self, slot: int, step: int) -> tuple[Tensor]:
        assert self._text is not None, "a plan reads no text"
        return (self._text.batch(slot, step),)

    def loss(self, params: dict[str, Tensor], batch: tuple[Tensor, ...]) -> Tensor:
        """Mean cross entropy of the next token, in nats."""
        (tokens,) = batch
        settings = self.settings
        x = _embedded(settings, params, tokens[:, :-1])
        if x.dtype not in self._tables:
            self._tables[x.dtype] = _tables(settings, x.dtype, self._device)
        tables = self._tables[x.dtype]
        run = _block(settings, tables, parts.written_out(tables.mask))
        for i in range(settings.depth):
            x = run(parts.select_params(params, f"blocks.{i}."), x)
        return parts.cross_entropy(_read_out(settings, params, x), tokens[:, 1:], self.output_dtype)

    def footprints(self, dtype: torch.dtype, checkpointing: Checkpointing) -> tuple[Footprint, ...]:
        settings = self.settings
        tokens = torch.empty(settings.batch, settings.context, dtype=torch.int64, device=META)
        x = torch.empty(settings.batch, settings.context, settings.width, dtype=dtype, device=META, requires_grad=True)
        tables = _tables(settings, dtype, META)
        attend = parts.fused if settings.attention == "fused" else parts.written_out(tables.mask)
        constants = [*tables, tokens]
        root, block = (
            {one.name: one.shape for one in specs} for specs in (settings.root_specs(), settings.block_specs(""))
        )

        outputs = []  # as most training loops hold them until the next step

        def judged(params: dict[str, Tensor], x: Tensor) -> Tensor:
            outputs.append(_read_out(settings, params, x))
            return parts.cross_entropy(outputs[-1], tokens, self.output_dtype)

        first = footprint_of(lambda params, tokens: _embedded(settings, params, tokens), root, tokens, dtype, constants)
        each = footprint_of(_block(settings, tables, attend), block, x, dtype, constants, checkpointing)
        last = footprint_of(judged, root, x, dtype, constants)
        return (first, *[each] * settings.depth, last._replace(held=float(outputs[0].nbytes)))


def _tables(settings: Decoder, dtype: torch.dtype, device: torch.device) -> parts.Tables:
    size = settings.width // settings.heads
    return parts.tables(settings.context, size, settings.rotary_base, dtype, device)


def _block(
    settings: Decoder, tables: parts.Tables, attend: parts.Attention
) -> Callable[[dict[str, Tensor], Tensor], Tensor]:
    at = tables if settings.positions == "rotary" else None
    return partial(parts.block, heads=settings.heads, kv=settings.kv, at=at, attend=attend)


def _embedded(settings: Decoder, params: dict[str, Tensor], tokens: Tensor) -> Tensor:
    """Return the start of the residual stream [batch, context, width]."""
    x = F.embedding(tokens, params["embed.weight"])
    return x + params["positions.weight"][: x.shape[1]] if settings.positions == "learned" else x


def _read_out(settings: Decoder, params: dict[str, Tensor], x: Tensor) -> Tensor:
    """Return logits [batch, context, vocabulary]."""
    return parts.normed(x, params, "norm") @ params["embed.weight" if settings.tied else "head.weight"].mT


def _units(settings: Decoder) -> tuple[Unit, ...]:
    """The root unit and one unit per block, all of which are alike: one is counted, on one sequence."""
    x = torch.empty(1, settings.context, settings.width, device=META, requires_grad=True)
    targets = torch.empty(1, settings.context, dtype=torch.int64, device=META)
    tables = _tables(settings, torch.float32, META)
    attend = parts.fused if settings.attention == "fused" else parts.written_out(tables.mask)

    def counted(function: Callable[[dict[str, Tensor], Tensor], Tensor], specs: Sequence[ParamSpec]) -> PassCost:
        shapes = {spec.name: spec.shape for spec in specs}
        before = [spec.name for spec in specs if spec.role == "embedding"]
        return cost_of(function, shapes, x, before).times(settings.batch)

    root = settings.root_specs()
    block = counted(_block(settings, tables, attend), settings.block_specs(""))
    blocks = (block.unit(f"blocks.{i}", settings.block_specs(f"blocks.{i}.")) for i in range(settings.depth))
    judged = counted(lambda params, x: parts.cross_entropy(_read_out(settings, params, x), targets), root)
    return (judged.unit("root", root), *blocks)
