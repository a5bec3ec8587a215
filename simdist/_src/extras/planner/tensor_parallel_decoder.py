"""One worker's part of a decoder under tensor parallelism, as shapes and costs for ``simdist plan``.

The layout is that of Megatron-LM (Shoeybi et al., arXiv 1909.08053). Attention is split by heads and the MLP by hidden
channels, so each starts with column-parallel layers and ends with a row-parallel one, whose outputs are summed. The
embedding, the head and the loss are split by vocabulary. With sequence parallelism (Korthikanti et al., arXiv
2205.05198), the residual stream and the norms are split along the sequence, and each all-reduce becomes a
reduce-scatter and an all-gather. Where the two libraries differ, this follows torchtitan 0.2.2: gathered inputs are
saved for backward, and selective checkpointing saves the outputs of reduce-scatters.
"""

from __future__ import annotations

from dataclasses import replace
from math import prod
from typing import NoReturn

import torch
import torch.nn.functional as F
from torch import Tensor

from simdist._src.base.compute_types import Checkpointing
from simdist._src.base.errors import InputError
from simdist._src.models import decoder_blocks as parts
from simdist._src.models.decoder import Decoder
from simdist._src.models.decoder_task import META, BaseDecoderTask
from simdist._src.models.tensor_split import SegmentCollectives, TensorCollective, TensorSplit
from simdist._src.models.workload import Footprint, ParamSpec

#: The dimension along which each layer's weight is split, or None if every worker stores all of it. A bias is split
#: only with the rows.
_SPLIT_DIMS: dict[str, int | None] = {
    **dict.fromkeys(("embed", "head", "attn.q", "attn.k", "attn.v", "mlp.gate", "mlp.up"), 0),
    **dict.fromkeys(("attn.out", "mlp.down"), 1),
    **dict.fromkeys(("positions", "norm", "norm1", "norm2", "attn.q_norm", "attn.k_norm", "mlp.router")),
}
#: The loss all-reduces one number per token for each of these.
_LOSS_STATISTICS = ("loss.max", "loss.sum_exp", "loss.target")
#: How often a block's two norms and two residual additions read or write the residual stream, in forward and backward.
_STREAM_ACCESSES = 2 * (2 + 3), 2 * (3 + 3)


class TensorParallelDecoder(BaseDecoderTask):
    """The part of a decoder that one of ``size`` workers stores and computes. It has no data and cannot be trained.

    A vocabulary that ``size`` does not divide is padded.

    Args:
        dtype: The dtype in which parameters are stored.
        output_dtype: The dtype of the loss, or None for that of the forward pass.
        window: The number of keys that a query attends to with fused attention, or None for all.
        experts: The number of such groups that divide the experts, each of which is split like a dense MLP.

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
        experts: int = 1,
    ) -> None:
        _check_divisible(settings, size, sequence_parallel)
        self.settings, self.output_dtype = settings, output_dtype
        self._size, self._window, self.unit = size, window, "tokens"
        #: The number of parts into which the residual stream is split.
        self._stream_parts = size if sequence_parallel else 1
        shape = settings.batch, settings.context // self._stream_parts, settings.width
        root = tuple(map(self._split_param, settings.root_specs()))
        block = tuple(map(self._split_param, settings.list_local_specs("", experts)))
        blocks = [tuple(replace(spec, name=f"blocks.{i}.{spec.name}") for spec in block) for i in range(settings.depth)]
        super().__init__(root, blocks, shape, dtype, META)
        self.tensor_split = self._describe_split()
        self.expert_split = settings.describe_expert_split(experts)

    def initial(self) -> dict[str, Tensor]:
        specs = (spec for unit in self.units for spec in unit.params)
        return {spec.name: torch.empty(spec.shape, dtype=self._dtype, device=META) for spec in specs}

    def describe_residual_stream(self) -> NoReturn:
        raise InputError(
            f"mesh.tensor: got {self._size} with a schedule that transforms the residual stream, for which it needs "
            "whole layers; expected 1, or a schedule such as 'pipeline'"
        )

    def footprints(self, dtype: torch.dtype, checkpointing: Checkpointing) -> tuple[Footprint, ...]:
        first, *blocks, last = super().footprints(dtype, checkpointing)
        if checkpointing == "selective" and self._stream_parts > 1:
            scattered = 2 * prod(self._stream_shape) * dtype.itemsize
            blocks = [each._replace(forward=each.forward + scattered, kept=each.kept + scattered) for each in blocks]
        return (first, *blocks, last)

    def _split_param(self, spec: ParamSpec) -> ParamSpec:
        layer = spec.name.rpartition(".")[0]
        if layer not in _SPLIT_DIMS:
            raise InputError(
                f"mesh.tensor: got {self._size} for a decoder with the parameter {spec.name!r}, for which there is no "
                "tensor-parallel layout; expected 1"
            )
        dim = _SPLIT_DIMS[layer]
        if dim is None or dim >= len(spec.shape):
            return spec
        dim -= min(len(spec.shape), 2)  # from the end, because a stack of experts has a further dimension
        shape = tuple(-(-n // self._size) if i == dim else n for i, n in enumerate(spec.shape, -len(spec.shape)))
        return replace(spec, shape=shape, _placement=spec.placement._replace(tensor=self._size, tensor_dim=dim))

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
        # Query and key norms see only this worker's heads, routers only its MLP channels, and sequence-parallel norms
        # only its tokens.
        layers = ("router", "q_norm", "k_norm", *(("norm", "norm1", "norm2") if sequence_parallel else ()))
        names = (spec.name for unit in self.units for spec in unit.params)
        return TensorSplit(self._size, segments, frozenset(name for name in names if name.split(".")[-2] in layers))

    def _make_tables(self, dtype: torch.dtype, device: torch.device) -> parts.PositionTables:
        settings = self.settings
        return parts.make_position_tables(settings.context, settings.head_size, settings.rotary_base, dtype, device)

    def _apply_block(self, tables: parts.PositionTables, params: dict[str, Tensor], x: Tensor) -> Tensor:
        settings = self.settings
        attend = self._attend if settings.attention == "fused" else parts.make_unfused_attention(tables.mask)
        heads, kv = settings.heads // self._size, settings.kv // self._size
        at = tables if settings.positions == "rotary" else None
        return parts.transformer_block(
            params, x, heads, kv, at, attend, self._gather, self._scatter, settings.active_experts
        )

    def _attend(self, q: Tensor, k: Tensor, v: Tensor) -> Tensor:
        if self._window is not None:
            k, v = (x[..., : self._window, :] for x in (k, v))
        return parts.fused_attention(q, k, v)

    def _embed(self, params: dict[str, Tensor], tokens: Tensor) -> Tensor:
        x = F.embedding(tokens, params["embed.weight"])
        return self._scatter(x + params["positions.weight"][: x.shape[1]] if "positions.weight" in params else x)

    def _read_out(self, params: dict[str, Tensor], x: Tensor) -> Tensor:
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
