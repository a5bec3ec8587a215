"""Configurable decoder-only transformer, the architecture behind the ``simdist plan`` presets.

Small configurations can also be trained on bytes or tokens, so that estimates can be checked against real runs.
"""

from __future__ import annotations

import math
from dataclasses import replace
from typing import ClassVar, Literal, Self

import torch
from pydantic import model_validator
from torch import Tensor

from simdist._src.base.errors import InputError
from simdist._src.base.settings import PositiveFloat, PositiveInt
from simdist._src.models import decoder_blocks as parts
from simdist._src.models.byte_pairs import tokenize_with_own_merges
from simdist._src.models.corpus_workload import CorpusWorkload
from simdist._src.models.data.record_layouts import TextFieldsSetting
from simdist._src.models.data.windows import WindowSampler
from simdist._src.models.decoder_task import BaseDecoderTask
from simdist._src.models.expert_split import ExpertLayer, ExpertSplit, count_local_experts
from simdist._src.models.head_loss import compute_head_loss
from simdist._src.models.residual_stream import ResidualStream
from simdist._src.models.workload import ParamSpec, Role, Size, workloads
from simdist._src.worker.program.objective import StackedLossFn
from simdist._src.worker.program.placement import Placement
from simdist._src.worker.program.random import normal

#: Standard deviation of the initial weights, as in GPT-2.
_STD = 0.02


@workloads.register("decoder")
class Decoder(CorpusWorkload):
    """Decoder-only transformer of any size (GPT-2, Llama 3, Mixtral; the `simdist plan` presets) on bytes or tokens.

    Blocks are pre-norm. The query, key and value weights are separate matrices even where the published model fuses
    them, because spectral optimizers update each matrix independently. FLOPs and memory are counted on the meta device.

    Attributes:
        width: Size of the residual stream.
        depth: Number of transformer blocks.
        heads: Number of query heads.
        kv_heads: Number of key/value heads. If null, equal to ``heads``. Fewer gives grouped-query attention (arXiv
            2305.13245).
        head_dim: Size of each head. If null, ``width / heads``.
        qk_norm: Whether each head's queries and keys are normalized, as in Qwen3.
        hidden: Hidden size of the MLP, or of each expert.
        experts: Number of experts that replace each MLP, as in Mixtral. If null, the model is dense.
        active_experts: Number of experts that process each token. Only these count toward FLOPs and activations.
        vocabulary: Vocabulary size. Must cover every byte (256) or token ID of the corpus.
        context: Sequence length in tokens.
        batch: Number of sequences per worker and step.
        norm: Normalization layer: ``rms`` (RMSNorm) or ``layer`` (LayerNorm).
        positions: Position encoding: ``rotary``, or ``learned`` for an embedding table with ``window`` rows.
        window: Number of rows of the learned position table. If null, equal to ``context``.
        rotary_base: Base (theta) of the rotary embeddings.
        mlp: MLP type: ``swiglu`` (three matrices) or ``gelu`` (two).
        biases: Whether linear layers have biases. The output head, routers and experts never do.
        tied: Whether the output head shares the embedding matrix.
        attention: Attention kernel for FLOP and memory counts, and for training on a GPU: ``fused`` recomputes the
            scores in the backward pass, ``written_out`` saves them. On a CPU, it changes at most the rounding.
        fields: ``{text: NAME}``, the same as ``field``. The roles of fine-tuning records need the ``transformers``
            workload (docs/data.md).
        tokenizer: ``bpe`` trains a byte-pair tokenizer of ``vocabulary`` tokens on the corpus's training split. If
            null, text is read as bytes.
    """

    loss_unit: ClassVar[str] = "nats per token"

    name: str = "decoder"
    width: PositiveInt
    depth: PositiveInt
    heads: PositiveInt
    kv_heads: PositiveInt | None = None
    head_dim: PositiveInt | None = None
    qk_norm: bool = False
    hidden: PositiveInt
    experts: PositiveInt | None = None
    active_experts: PositiveInt | None = None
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
    fields: TextFieldsSetting = None
    tokenizer: Literal["bpe"] | None = None

    @model_validator(mode="after")
    def _check_sizes(self) -> Self:
        pairs = 2 if self.positions == "rotary" else 1
        if self.head_dim is not None and self.head_dim % pairs:
            raise ValueError(f"got head_dim {self.head_dim} with rotary positions; expected an even number")
        if (self.experts or self.active_experts) and not 0 < (self.active_experts or 0) <= (self.experts or 0):
            raise ValueError(
                f"got experts {self.experts} and active_experts {self.active_experts}; expected both or neither, and "
                "no more active experts than experts"
            )
        if self.head_dim is None and self.width % (pairs * self.heads):
            raise ValueError(f"got width {self.width}; expected a multiple of {pairs} * heads = {pairs * self.heads}")
        if self.heads % self.kv:
            raise ValueError(f"got {self.kv} kv_heads for {self.heads} heads; expected a divisor of {self.heads}")
        if self.vocabulary < 256 and ":" not in self.corpus:
            raise ValueError(
                f"got vocabulary {self.vocabulary} with corpus {self.corpus!r}; expected at least 256, because the "
                "corpus is read as bytes"
            )
        if self.positions == "learned" and self.rows < self.context:
            raise ValueError(
                f"got context {self.context} with {self.rows} learned positions; expected a context of at most "
                f"{self.rows}, or a larger window"
            )
        if self.positions == "rotary" and self.window is not None:
            raise ValueError(f"got window {self.window} with rotary positions, which need no table; leave window out")
        return self

    @property
    def kv(self) -> int:
        """Number of key/value heads, with the default resolved."""
        return self.kv_heads or self.heads

    @property
    def head_size(self) -> int:
        """Size of each head, with the default resolved."""
        return self.head_dim or self.width // self.heads

    @property
    def rows(self) -> int:
        """Number of rows of the learned position table."""
        return self.window or self.context

    def size(self) -> Size:
        block, root = Size.of(self.block_specs(""), self.depth), Size.of(self.root_specs())
        # Activations per position: queries, attention output, MLP hidden state and attention scores.
        inner = self.depth * (2 * self.width + (self.experts or 1) * self.hidden + self.heads * self.context)
        kept = self.batch * self.context * (inner + self.vocabulary)
        return Size(block.tensors + root.tensors, block.parameters + root.parameters, kept)

    def count_unfused_elements(self) -> int:
        return self.batch * self.depth * self.heads * self.context**2 if self.attention == "fused" else 0

    def build(self, seed: int, dtype: torch.dtype, device: torch.device) -> DecoderTask:
        # A dry run on the meta device needs no corpus.
        text = None
        if device.type != "meta":
            corpus = self._load_corpus(self.fields)
            if self.tokenizer is not None:
                corpus = tokenize_with_own_merges(corpus, self.vocabulary)
            corpus.check_vocabulary(self.vocabulary, "workload.vocabulary={}")
            corpus.check_length(self.context + 1)
            text = WindowSampler(corpus, self.context, self.batch, seed, device)
        return DecoderTask(self, text, seed, dtype, device)

    def block_specs(self, prefix: str) -> tuple[ParamSpec, ...]:
        """Return the name (after ``prefix``), shape and optimizer role of one block's parameters, in forward order."""
        d, h, q, kv = self.width, self.hidden, self.heads * self.head_size, self.kv * self.head_size
        layers = {"attn.q": (q, d), "attn.k": (kv, d), "attn.v": (kv, d), "attn.out": (d, q)}
        mlp = {"mlp.gate": (h, d)} if self.mlp == "swiglu" else {}
        mlp |= {"mlp.up": (h, d), "mlp.down": (d, h)}
        specs = [*self._norm("norm1"), *self._linear(layers)]
        if self.qk_norm:
            specs += [(f"attn.{name}_norm.weight", (self.head_size,), "vector") for name in "qk"]
        specs += self._norm("norm2")
        if self.experts is None:
            specs += self._linear(mlp)
        else:
            # The router outputs logits and has too few rows for a low-rank update, so it is optimized like the head.
            specs.append(("mlp.router.weight", (self.experts, d), "head"))
            specs += [(f"{name}.weight", (self.experts, *shape), "matrix") for name, shape in mlp.items()]
        return tuple(ParamSpec(prefix + name, shape, role) for name, shape, role in specs)

    def list_local_specs(self, prefix: str, size: int) -> tuple[ParamSpec, ...]:
        """Return :meth:`block_specs` with the experts of only one of ``size`` expert-parallel workers."""
        specs = self.block_specs(prefix)
        if size == 1:
            return specs
        if self.experts is None:
            raise InputError(f"mesh.experts: got {size} for a dense model; expected 1, or a mixture of experts")
        local = count_local_experts(self.experts, size)
        placement = Placement(experts=size)
        return tuple(
            replace(spec, shape=(local, *spec.shape[1:]), _placement=placement) if len(spec.shape) > 2 else spec
            for spec in specs
        )

    def describe_expert_split(self, size: int) -> ExpertSplit | None:
        """Return the layers that ``size`` expert-parallel workers divide, or None if there are none."""
        if size == 1 or not (self.experts and self.active_experts):
            return None
        layer = ExpertLayer(self.experts, self.batch * self.context * self.active_experts * self.width)
        return ExpertSplit(size, {f"blocks.{i}": (layer,) for i in range(self.depth)})

    def root_specs(self) -> tuple[ParamSpec, ...]:
        """Return the name, shape and optimizer role of the embeddings, the final norm and the output head."""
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


class DecoderTask(BaseDecoderTask):
    """The ``decoder`` model with its corpus loaded. A batch is ``(tokens,)``, int64 [batch, context + 1].

    With ``text=None`` there is no corpus, so only cost estimates (``simdist plan``) are possible.
    """

    unit = "tokens"
    joins = vectorises = True  # the loss is a mean over sequences of equal length

    def __init__(
        self,
        settings: Decoder,
        text: WindowSampler | None,
        seed: int,
        dtype: torch.dtype,
        device: torch.device,
        *,
        _experts: int = 1,
    ) -> None:
        self.settings, self._seed = settings, seed
        self.expert_split = settings.describe_expert_split(_experts)
        blocks = [settings.list_local_specs(f"blocks.{i}.", _experts) for i in range(settings.depth)]
        shape = settings.batch, settings.context, settings.width
        super().__init__(settings.root_specs(), blocks, shape, dtype, device)
        if text is not None:
            self._attach_text(text, settings.validation_batches, settings.repeat)

    def initial(self) -> dict[str, Tensor]:
        """Return GPT-2's initialization: normal with std 0.02, divided by sqrt(2 * depth) for residual projections."""
        specs = [spec for unit in self.units for spec in unit.params]
        if self._device.type == "meta":
            shapes = {spec.shape for spec in specs}
            empty = {shape: torch.empty(shape, dtype=self._dtype, device=self._device) for shape in shapes}
            return {spec.name: empty[spec.shape].detach() for spec in specs}
        return {spec.name: self.read_initial(spec) for spec in specs}

    def read_initial(self, spec: ParamSpec) -> Tensor:
        if spec.role == "vector":
            make = torch.ones if spec.name.endswith("weight") else torch.zeros
            values = make(spec.shape, dtype=torch.float64, device=self._device)
        else:
            is_residual = spec.name.endswith((".out.weight", ".down.weight"))
            std = _STD / math.sqrt(2 * self.settings.depth) if is_residual else _STD
            values = normal(spec.shape, self._seed, f"initial/{spec.name}").mul_(std)
        return values.to(torch.float32).to(device=self._device, dtype=self._dtype)

    def describe_residual_stream(self) -> ResidualStream | None:
        if self.settings.experts or self.settings.qk_norm:
            return None

        def select(*layers: str, kinds: tuple[str, ...] = ("weight",)) -> tuple[str, ...]:
            endings = tuple(f"{layer}.{kind}" for layer in layers for kind in kinds)
            return tuple(spec.name for unit in self.units for spec in unit.params if spec.name.endswith(endings))

        head = "embed" if self.settings.tied else "head"
        return ResidualStream(
            token_table="embed.weight",
            position_table="positions.weight" if self.settings.positions == "learned" else None,
            writers=select("attn.out", "mlp.down", kinds=("weight", "bias")),
            readers=select("attn.q", "attn.k", "attn.v", "mlp.gate", "mlp.up", head),
            norm_gains=select("norm", "norm1", "norm2"),
            norm_biases=select("norm", "norm1", "norm2", kinds=("bias",)),
            read_tokens=lambda batch: batch[0][:, :-1],
        )

    def _make_tables(self, dtype: torch.dtype, device: torch.device) -> parts.PositionTables:
        settings = self.settings
        return parts.make_position_tables(settings.context, settings.head_size, settings.rotary_base, dtype, device)

    def _embed(self, params: dict[str, Tensor], tokens: Tensor) -> Tensor:
        x = parts.look_up(params["embed.weight"], tokens)
        if self.settings.positions != "learned":
            return x
        positions = params["positions.weight"]
        if positions.ndim == 2:
            return x + positions[: x.shape[1]]
        return (x.view(len(positions), -1, *x.shape[1:]) + positions[:, None, : x.shape[1]]).view(x.shape)

    def _apply_block(self, tables: parts.PositionTables, params: dict[str, Tensor], x: Tensor) -> Tensor:
        settings = self.settings
        # A pass with copies of the parameters is never mapped, and need not round as the inline engine does.
        fused = settings.attention == "fused" and (not x.is_cpu or params["norm1.weight"].ndim == 2)
        attend = parts.fused_attention if fused else parts.make_unfused_attention(tables.mask)
        at = tables if settings.positions == "rotary" else None
        return parts.transformer_block(
            params, x, settings.heads, settings.kv, at, attend, active_experts=settings.active_experts
        )

    def _read_out(self, params: dict[str, Tensor], x: Tensor) -> Tensor:
        return parts.apply_norm(x, params, "norm") @ self._get_head(params).mT

    def _get_head(self, params: dict[str, Tensor]) -> Tensor:
        return params["embed.weight" if self.settings.tied else "head.weight"]

    def _run_head(self, params: dict[str, Tensor], x: Tensor, batch: tuple[Tensor]) -> Tensor:
        x = parts.apply_norm(x, params, "norm")
        return compute_head_loss(x, self._get_head(params), batch[0][:, 1:], self.output_dtype, self._is_compiling)

    def make_stacked_loss(self, dtype: torch.dtype | None) -> StackedLossFn | None:
        # A subclass may change the model, and stacks of experts have no form with copies.
        is_plain = type(self) is DecoderTask and self.settings.experts is None
        return self._compute_stacked_loss if is_plain and self._device.type != "meta" else None

    def _compute_stacked_loss(self, params: dict[str, Tensor], batch: tuple[Tensor, ...]) -> Tensor:
        (tokens,) = batch
        if len(tokens) == 1:  # the plain pass, which rounds as on the inline engine
            return self.loss({name: x.squeeze(0) for name, x in params.items()}, (tokens[0],)).unsqueeze(0)
        return self.loss(params, (tokens.flatten(0, 1),))
