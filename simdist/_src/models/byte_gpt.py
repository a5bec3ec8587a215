"""A small byte-level decoder-only language model.

The model uses RMSNorm, rotary embeddings, causal attention, a SwiGLU or squared-ReLU MLP, and an untied output head.
The q, k and v projections are separate matrices, because spectral optimizers update each matrix independently.
"""

from __future__ import annotations

import math
from typing import ClassVar, Literal, Self

import torch
import torch.nn.functional as F
from pydantic import model_validator
from torch import Tensor

from simdist._src.base.compute_types import Checkpointing
from simdist._src.base.settings import PositiveInt
from simdist._src.models import decoder_blocks as parts
from simdist._src.models.byte_gpt_stacked import NORM_EPS, StackedByteGPTLoss
from simdist._src.models.corpus_workload import CorpusWorkload
from simdist._src.models.data.record_layouts import TextFieldsSetting
from simdist._src.models.data.windows import WindowSampler
from simdist._src.models.decoder_task import BaseDecoderTask
from simdist._src.models.fused_kernel_memory import is_loss_fused
from simdist._src.models.residual_stream import METRIC_SUFFIX, ResidualStream, normalize_by_metric
from simdist._src.models.workload import Footprint, ParamSpec, Size, workloads
from simdist._src.worker.program.objective import StackedLossFn
from simdist._src.worker.program.random import normal

VOCABULARY = 256
#: The default SwiGLU hidden size is rounded up to a multiple of this value.
_HIDDEN_MULTIPLE = 32
_ROTARY_BASE = 10_000.0
#: Cache of measured activation memory, because estimates for several optimizers or networks use the same model.
_footprints: dict[tuple[object, ...], tuple[Footprint, ...]] = {}


@workloads.register("byte_gpt")
class ByteGPT(CorpusWorkload):
    """Small byte-level decoder (RMSNorm, rotary, SwiGLU or ReLU², untied head) trained on real text.

    Attributes:
        width: Size of the residual stream. Must be a multiple of ``2 * heads``.
        depth: Number of transformer blocks.
        heads: Number of attention heads.
        context: Sequence length in bytes.
        batch: Number of sequences per worker and micro-batch.
        mlp: MLP type: ``swiglu`` (three matrices) or ``relu2`` (two).
        hidden: Hidden size of the MLP. If null, 4 x width for ``relu2``, and 8/3 x width rounded up to a multiple of 32
            for ``swiglu``, which gives about the same parameter count.
        fields: Another way to set ``field``: ``{text: body}`` reads the column ``body``. To fine-tune on several
            columns, such as prompts and responses, use the ``transformers`` workload (docs/data.md).
    """

    loss_unit: ClassVar[str] = "nats per byte"

    name: str = "byte_gpt"
    width: PositiveInt = 128
    depth: PositiveInt = 5
    heads: PositiveInt = 4
    context: PositiveInt = 128
    batch: PositiveInt = 8
    mlp: Literal["swiglu", "relu2"] = "swiglu"
    hidden: PositiveInt | None = None
    fields: TextFieldsSetting = None

    @model_validator(mode="after")
    def _check_heads(self) -> Self:
        if self.width % (2 * self.heads):
            raise ValueError(
                f"got width {self.width} with {self.heads} heads; expected a multiple of 2 * heads = "
                f"{2 * self.heads} (each head needs an even size for rotary pairs), such as "
                f"{2 * self.heads * max(1, round(self.width / (2 * self.heads)))}"
            )
        return self

    @property
    def hidden_size(self) -> int:
        """Hidden size of the MLP: the ``hidden`` setting, or if that is None a default derived from ``width``."""
        if self.hidden is not None:
            return self.hidden
        if self.mlp == "relu2":
            return 4 * self.width
        return _HIDDEN_MULTIPLE * math.ceil(8 * self.width / 3 / _HIDDEN_MULTIPLE)

    def size(self) -> Size:
        block = Size.of(self.block_specs(0), self.depth)
        root = Size.of(self.root_specs())
        # Activations per position: queries, keys, values, attention output, MLP hidden state and attention scores.
        inner = self.depth * (4 * self.width + self.hidden_size + self.heads * self.context)
        kept = self.batch * self.context * (inner + VOCABULARY)
        return Size(block.tensors + root.tensors, block.parameters + root.parameters, kept)

    def build(self, seed: int, dtype: torch.dtype, device: torch.device) -> ByteGPTTask:
        corpus = self._load_corpus(self.fields)
        corpus.check_vocabulary(VOCABULARY, "workload: {{name: decoder, vocabulary: {}, ...}}")
        corpus.check_length(self.context + 1)
        return ByteGPTTask(self, WindowSampler(corpus, self.context, self.batch, seed, device), seed, dtype, device)

    def block_specs(self, index: int) -> tuple[ParamSpec, ...]:
        """Return the name, shape and kind (matrix or vector) of each parameter of transformer block ``index``."""
        d = self.width
        h = self.hidden_size
        shapes: dict[str, tuple[int, ...]] = {"norm1": (d,)}
        shapes |= {f"attn.{name}": (d, d) for name in ("q", "k", "v", "out")}
        shapes |= {"norm2": (d,)}
        shapes |= {"mlp.gate": (h, d)} if self.mlp == "swiglu" else {}
        shapes |= {"mlp.up": (h, d), "mlp.down": (d, h)}
        return tuple(
            ParamSpec(f"blocks.{index}.{name}", shape, "matrix" if len(shape) == 2 else "vector")
            for name, shape in shapes.items()
        )

    def root_specs(self) -> tuple[ParamSpec, ...]:
        """Return the name, shape and kind of the parameters outside the blocks: embedding, final norm and head."""
        return (
            ParamSpec("embed", (VOCABULARY, self.width), "embedding"),
            ParamSpec("norm", (self.width,), "vector"),
            ParamSpec("head", (VOCABULARY, self.width), "head"),
        )


class ByteGPTTask(BaseDecoderTask):
    """The byte-level GPT as a trainable task: it provides initial parameters, batches of text and the loss function."""

    unit = "bytes"
    _counting_device = None
    joins = vectorises = True  # the loss is a mean over sequences of equal length

    def __init__(
        self, settings: ByteGPT, text: WindowSampler, seed: int, dtype: torch.dtype, device: torch.device
    ) -> None:
        self.settings = settings
        self._seed = seed
        blocks = [settings.block_specs(i) for i in range(settings.depth)]
        shape = settings.batch, settings.context, settings.width
        super().__init__(settings.root_specs(), blocks, shape, dtype, device)
        self._attach_text(text, settings.validation_batches, settings.repeat)

    def initial(self) -> dict[str, Tensor]:
        """Return the initial parameters.

        Matrices have std 1/sqrt(fan_in), further divided by sqrt(2 * depth) if they write to the residual stream. The
        embedding has std 1, since RMSNorm follows it. The head has std 0.1/sqrt(width), so the first predictions are
        nearly uniform; a zero head would also zero the gradients of all earlier layers.
        """
        return {spec.name: self.read_initial(spec) for unit in self.units for spec in unit.params}

    def read_initial(self, spec: ParamSpec) -> Tensor:
        if spec.role == "vector":
            values = torch.ones(spec.shape, dtype=torch.float64)
        else:
            values = _init_std(spec, self.settings.depth) * normal(spec.shape, self._seed, f"initial/{spec.name}")
        return values.to(torch.float32).to(device=self._device, dtype=self._dtype)

    def describe_residual_stream(self) -> ResidualStream:
        names = [spec.name for unit in self.units for spec in unit.params]
        return ResidualStream(
            token_table="embed",
            position_table=None,
            writers=tuple(name for name in names if name.endswith((".out", ".down"))),
            readers=tuple(name for name in names if name.endswith((".q", ".k", ".v", ".gate", ".up", "head"))),
            norm_gains=tuple(name for name in names if "norm" in name),
            norm_biases=(),
            read_tokens=lambda batch: batch[0][:, :-1],
        )

    def make_stacked_loss(self, dtype: torch.dtype | None) -> StackedLossFn | None:
        dtype = dtype or self._dtype
        # A subclass may change the model. The stacked loss applies rotary embeddings with complex numbers, which have
        # no bfloat16 form.
        if type(self) is not ByteGPTTask or dtype.itemsize < 4 or self._device.type == "meta":
            return None
        tables = self._make_tables(dtype, self._device)
        return StackedByteGPTLoss(self.settings.depth, self.settings.heads, tables, self.output_dtype)

    def footprints(self, dtype: torch.dtype, checkpointing: Checkpointing) -> tuple[Footprint, ...]:
        key = type(self), self.settings, dtype, self.output_dtype or dtype, checkpointing, is_loss_fused()
        if key not in _footprints:
            _footprints[key] = super().footprints(dtype, checkpointing)
        return _footprints[key]

    def _make_tables(self, dtype: torch.dtype, device: torch.device) -> parts.PositionTables:
        """Return the rotary cosines and sines, and an additive causal mask (-inf above the diagonal)."""
        settings = self.settings
        # Computed on the CPU, so that every device gets the same bits.
        cos, sin, future = parts.make_position_tables(
            settings.context, settings.width // settings.heads, _ROTARY_BASE, torch.float64, torch.device("cpu")
        )
        mask = torch.zeros(future.shape, dtype=torch.float64).masked_fill(future, -math.inf)
        return parts.PositionTables(*(table.to(device, dtype) for table in (cos, sin, mask)))

    def _embed(self, params: dict[str, Tensor], tokens: Tensor) -> Tensor:
        return F.embedding(tokens, params["embed"])

    def _apply_block(self, tables: parts.PositionTables, params: dict[str, Tensor], x: Tensor) -> Tensor:
        settings = self.settings
        h = _norm(x, params, "norm1")
        # [batch, context, width] -> [batch, heads, context, width / heads]
        q, k, v = (
            (h @ params[f"attn.{name}"].mT).view(*x.shape[:2], settings.heads, -1).transpose(1, 2)
            for name in ("q", "k", "v")
        )
        y = _attend(parts.apply_rotary(q, tables), parts.apply_rotary(k, tables), v, tables.mask)
        x = x + y.transpose(1, 2).flatten(2) @ params["attn.out"].mT

        h = _norm(x, params, "norm2")
        up = h @ params["mlp.up"].mT
        inner = F.silu(h @ params["mlp.gate"].mT) * up if settings.mlp == "swiglu" else F.relu(up).square()
        return x + inner @ params["mlp.down"].mT

    def _read_out(self, params: dict[str, Tensor], x: Tensor) -> Tensor:
        return _norm(x, params, "norm") @ params["head"].mT


def _init_std(spec: ParamSpec, depth: int) -> float:
    if spec.role == "embedding":
        return 1.0
    std = 1 / math.sqrt(spec.shape[1])
    if spec.role == "head":
        return 0.1 * std
    return std / math.sqrt(2 * depth) if spec.name.endswith((".out", ".down")) else std


# The norm and the attention of decoder_blocks round differently or save other tensors for the backward pass. Using them
# here would change this workload's losses and memory estimates.
def _norm(x: Tensor, params: dict[str, Tensor], gain: str) -> Tensor:
    if (metric := params.get(gain + METRIC_SUFFIX)) is not None:
        return normalize_by_metric(x, metric, NORM_EPS)
    return x * (x.square().mean(-1, keepdim=True) + NORM_EPS).rsqrt() * params[gain]


def _attend(q: Tensor, k: Tensor, v: Tensor, mask: Tensor) -> Tensor:
    """Compute unfused attention over [batch, heads, context, head_dim]; ``mask`` is -inf above the diagonal.

    ``F.scaled_dot_product_attention`` is avoided: its fused CPU kernel has no ``torch.func.vmap`` batching rule, and
    the kernels that have one round differently.
    """
    scores = (q / math.sqrt(q.shape[-1])) @ k.mT
    return (scores + mask).softmax(-1) @ v
