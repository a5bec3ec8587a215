"""One worker's part of a decoder under tensor parallelism, as shapes and costs for ``simdist plan``.

The layout is that of Megatron-LM (Shoeybi et al., arXiv 1909.08053). Attention is split by heads and the MLP by hidden
channels, so each starts with column-parallel layers and ends with a row-parallel one, whose outputs are summed. The
embedding, the head and the loss are split by vocabulary. With sequence parallelism (Korthikanti et al., arXiv
2205.05198), the residual stream and the norms are split along the sequence, and each all-reduce becomes a
reduce-scatter and an all-gather. Where the two libraries differ, this follows torchtitan 0.2.2: gathered inputs are
saved for backward, and selective checkpointing saves the outputs of reduce-scatters.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any, NoReturn

import torch
import torch.nn.functional as F
from torch import Tensor

from simdist.compute_types import Checkpointing
from simdist.errors import InputError
from simdist.workloads import decoder_blocks as parts
from simdist.workloads.activation_memory import measure_footprint
from simdist.workloads.decoder import META, Decoder
from simdist.workloads.flops import cost_of
from simdist.workloads.stages import Layer
from simdist.workloads.tensor_split import SegmentCollectives, TensorCollective, TensorSplit
from simdist.workloads.workload import Footprint, ParamSpec, Task, Unit

#: The dimension along which each layer's weight is split, or None if every worker stores all of it. A bias is split
#: only with the rows.
_SPLIT_DIMS: dict[str, int | None] = {
    **dict.fromkeys(("embed", "head", "attn.q", "attn.k", "attn.v", "mlp.gate", "mlp.up"), 0),
    **dict.fromkeys(("attn.out", "mlp.down"), 1),
    **dict.fromkeys(("positions", "norm", "norm1", "norm2", "attn.q_norm", "attn.k_norm")),
}
#: The loss all-reduces one number per token for each of these.
_LOSS_STATISTICS = ("loss.max", "loss.sum_exp", "loss.target")
#: How often a block's two norms and two residual additions read or write the residual stream, in forward and backward.
_STREAM_ACCESSES = 2 * (2 + 3), 2 * (3 + 3)


class TensorParallelDecoder(Task):
    """The part of a decoder that one of ``size`` workers stores and computes. It has no data and cannot be trained.

    A vocabulary that ``size`` does not divide is padded.

    Args:
        dtype: The dtype in which parameters are stored.
        output_dtype: The dtype of the loss, or None for that of the forward pass.
        window: The number of keys that a query attends to with fused attention, or None for all.

    Raises:
        InputError: If the model cannot be split evenly.
    """

    def __init__(
        self,
        settings: Decoder,
        size: int,
        sequence_parallel: bool,
        dtype: torch.dtype,
        output_dtype: torch.dtype | None = None,
        window: int | None = None,
    ) -> None:
        _check_divisible(settings, size, sequence_parallel)
        self.settings, self.output_dtype = settings, output_dtype
        self._size, self._dtype, self._window = size, dtype, window
        #: The number of parts into which the residual stream is split.
        self._stream_parts = size if sequence_parallel else 1
        self._stream_shape = settings.batch, settings.context // self._stream_parts, settings.width
        self._root = tuple(map(self._split_param, settings.root_specs()))
        self._block = tuple(map(self._split_param, settings.block_specs("")))
        self.data_hash, self.unit, self.validation = "none (plan)", "tokens", []
        self.samples_per_step = settings.batch * settings.context
        self.units = self._build_units()
        self.tensor_split = self._describe_split()

    def initial(self) -> dict[str, Tensor]:
        specs = (spec for unit in self.units for spec in unit.params)
        return {spec.name: torch.empty(spec.shape, dtype=self._dtype, device=META) for spec in specs}

    def batch(self, slot: int, step: int) -> NoReturn:
        _refuse_values()

    def loss(self, params: dict[str, Tensor], batch: Any) -> NoReturn:
        _refuse_values()

    def list_layers(self) -> list[Layer]:
        inputs = tuple(spec.name for spec in self._root if spec.role == "embedding")
        outputs = tuple(spec.name for spec in self._root if spec.role != "embedding") + inputs[: self.settings.tied]
        blocks = (tuple(spec.name for spec in unit.params) for unit in self.units[1:])
        layers = [Layer(names, _refuse_values, self._stream_shape) for names in (inputs, *blocks)]
        return [*layers, Layer(outputs, _refuse_values)]

    def describe_residual_stream(self) -> NoReturn:
        raise InputError(
            f"mesh.tensor: got {self._size} with a schedule that transforms the residual stream, for which it needs "
            "whole layers; expected 1, or a schedule such as 'pipeline'"
        )

    def footprints(self, dtype: torch.dtype, checkpointing: Checkpointing) -> tuple[Footprint, ...]:
        settings, tables = self.settings, self._make_tables(dtype)
        tokens = torch.empty(settings.batch, settings.context, dtype=torch.int64, device=META)
        x = torch.empty(self._stream_shape, dtype=dtype, device=META, requires_grad=True)
        root, block = ({spec.name: spec.shape for spec in specs} for specs in (self._root, self._block))
        constants = [*tables, tokens]
        logits = []  # most training loops keep them alive until the next step

        def compute_loss(params: dict[str, Tensor], x: Tensor) -> Tensor:
            logits.append(self._compute_logits(params, x))
            return parts.cross_entropy(logits[-1], tokens, self.output_dtype)

        first = measure_footprint(self._embed, root, tokens, dtype, constants)
        each = measure_footprint(self._make_block(tables), block, x, dtype, constants, checkpointing)
        if checkpointing == "selective" and self._stream_parts > 1:
            scattered = 2 * x.nbytes
            each = each._replace(forward=each.forward + scattered, kept=each.kept + scattered)
        last = measure_footprint(compute_loss, root, x, dtype, constants)
        return (first, *[each] * settings.depth, last._replace(held=float(logits[0].nbytes)))

    def _split_param(self, spec: ParamSpec) -> ParamSpec:
        layer = spec.name.rpartition(".")[0]
        if layer not in _SPLIT_DIMS:
            raise InputError(
                f"mesh.tensor: got {self._size} for a decoder with the parameter {spec.name!r}, for which there is no "
                "tensor-parallel layout; expected 1, or a dense decoder"
            )
        dim = _SPLIT_DIMS[layer]
        return replace(spec, shape=tuple(-(-n // self._size) if i == dim else n for i, n in enumerate(spec.shape)))

    def _build_units(self) -> tuple[Unit, ...]:
        """Return the root FSDP unit and one per block, with FLOPs counted on one sequence and scaled to the batch."""
        settings = self.settings
        x = torch.empty(1, *self._stream_shape[1:], device=META, requires_grad=True)
        root_shapes, block_shapes = ({spec.name: spec.shape for spec in specs} for specs in (self._root, self._block))
        embeddings = [spec.name for spec in self._root if spec.role == "embedding"]
        root = cost_of(self._compute_logits, root_shapes, x, embeddings).times(settings.batch)
        block = cost_of(self._make_block(self._make_tables(torch.float32)), block_shapes, x).times(settings.batch)
        blocks = (
            block.unit(f"blocks.{i}", tuple(replace(spec, name=f"blocks.{i}.{spec.name}") for spec in self._block))
            for i in range(settings.depth)
        )
        return (root.unit("root", self._root), *blocks)

    def _describe_split(self) -> TensorSplit:
        tokens, sequence_parallel = self.samples_per_step, self._stream_parts > 1
        numel = tokens * self.settings.width

        def gather(part: str) -> tuple[TensorCollective, ...]:
            return (TensorCollective("all_gather", part, numel),) if sequence_parallel else ()

        def reduce(part: str) -> tuple[TensorCollective, ...]:
            return (TensorCollective("reduce_scatter" if sequence_parallel else "all_reduce", part, numel),)

        attention, mlp = gather("attn") + reduce("attn"), gather("mlp") + reduce("mlp")
        # Recomputation stops before the block's last matmul.
        full = attention + gather("mlp")
        selective = gather("attn") + gather("mlp") if sequence_parallel else full
        # The device's MFU already covers a worker's own share of this work.
        others = 0.0 if sequence_parallel else numel * (1 - 1 / self._size)
        redundant = others * _STREAM_ACCESSES[0], others * _STREAM_ACCESSES[1]
        block = SegmentCollectives(attention + mlp, mlp + attention, {"full": full, "selective": selective}, redundant)
        loss = tuple(TensorCollective("all_reduce", part, tokens, self.output_dtype) for part in _LOSS_STATISTICS)
        segments = (
            SegmentCollectives(reduce("embed"), gather("embed")),
            *[block] * self.settings.depth,
            SegmentCollectives(gather("head") + loss, reduce("head")),
        )
        # Query and key norms see only this worker's heads, and sequence-parallel norms only its tokens.
        layers = ("q_norm", "k_norm", *(("norm", "norm1", "norm2") if sequence_parallel else ()))
        names = (spec.name for unit in self.units for spec in unit.params)
        return TensorSplit(self._size, segments, frozenset(name for name in names if name.split(".")[-2] in layers))

    def _make_tables(self, dtype: torch.dtype) -> parts.PositionTables:
        settings = self.settings
        return parts.make_position_tables(settings.context, settings.head_size, settings.rotary_base, dtype, META)

    def _make_block(self, tables: parts.PositionTables) -> Callable[[dict[str, Tensor], Tensor], Tensor]:
        settings = self.settings
        attend = self._attend if settings.attention == "fused" else parts.make_unfused_attention(tables.mask)
        return partial(
            parts.transformer_block,
            heads=settings.heads // self._size,
            kv=settings.kv // self._size,
            at=tables if settings.positions == "rotary" else None,
            attend=attend,
            gather=self._gather,
            scatter=self._scatter,
        )

    def _attend(self, q: Tensor, k: Tensor, v: Tensor) -> Tensor:
        if self._window is not None:
            k, v = (x[..., : self._window, :] for x in (k, v))
        return parts.fused_attention(q, k, v)

    def _embed(self, params: dict[str, Tensor], tokens: Tensor) -> Tensor:
        x = F.embedding(tokens, params["embed.weight"])
        return self._scatter(x + params["positions.weight"][: x.shape[1]] if "positions.weight" in params else x)

    def _compute_logits(self, params: dict[str, Tensor], x: Tensor) -> Tensor:
        """Return this worker's logits, [batch, context, vocabulary / size]."""
        head = params["embed.weight" if self.settings.tied else "head.weight"]
        return self._gather(parts.apply_norm(x, params, "norm")) @ head.mT

    def _gather(self, x: Tensor) -> Tensor:
        """Allocate what an all-gather along the sequence does in forward, and a reduce-scatter in backward."""
        return x if self._stream_parts == 1 else x.unsqueeze(1).expand(-1, self._size, -1, -1).flatten(1, 2)

    def _scatter(self, x: Tensor) -> Tensor:
        """Allocate what a reduce-scatter along the sequence does in forward, and an all-gather in backward."""
        return x if self._stream_parts == 1 else x.unflatten(1, (self._size, -1)).sum(1)


def _check_divisible(settings: Decoder, size: int, sequence_parallel: bool) -> None:
    for key, count in (("heads", settings.heads), ("kv_heads", settings.kv), ("hidden", settings.hidden)):
        if count % size:
            raise InputError(
                f"mesh.tensor: got {size} with workload.{key} {count}; expected a divisor of {count}, because each "
                "worker gets an equal share of the heads, key/value heads and MLP channels"
            )
    if sequence_parallel and settings.context % size:
        raise InputError(
            f"mesh.tensor: got {size} with workload.context {settings.context}; expected a divisor of "
            f"{settings.context}, or mesh.sequence_parallel: false"
        )


def _refuse_values(*_: object) -> NoReturn:
    raise AssertionError("a tensor-parallel decoder is only planned, so it computes no values")
