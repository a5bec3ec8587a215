"""FlexAttention, which costs the blocks that its mask keeps."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import nullcontext
from typing import Any

import torch
from torch import Tensor
from torch._dynamo._trace_wrapped_higher_order_op import TransformGetItemToIndex
from torch._higher_order_ops.flex_attention import math_attention
from torch.nn.attention import flex_attention

from simdist._src.extras.launcher.kernels.attention import run_fused
from simdist._src.extras.launcher.rank.context import RankContext
from simdist._src.extras.launcher.rank.cuda_patches import rewrite_arguments
from simdist._src.extras.launcher.shapes.placeholders import get_value
from simdist._src.models.flops.stand_ins import AttendedKeys
from simdist._src.models.fused_kernel_memory import replace_globals

_UNKNOWN_MASK_NOTE = "a mask of FlexAttention depends on placeholders, so all of its blocks are counted"
_UNCOMPILED_NOTE = "FlexAttention is counted as fused, but a GPU stores all scores unless it is under torch.compile"
#: A mask is evaluated in strips of about this many elements.
_STRIP_ELEMENTS = 2**22


def fuse_flex_attention(context: RankContext, is_compiled: Callable[[], bool]) -> None:
    """Replace the operator behind ``flex_attention``, whose CPU kernel has no backward pass."""

    def attend(*args: Any) -> tuple[Tensor, ...]:
        if not is_compiled():
            context.notes.setdefault(_UNCOMPILED_NOTE)
        return _attend(context, *args)

    def hide_device(arguments: dict[str, Any]) -> None:  # on the CPU it would refuse to return the logsumexp
        arguments.update({name: arguments[name].to("meta") for name in ("query", "key", "value")})

    rewrite_arguments(flex_attention, "_apply_kernel_options", hide_device)
    vars(flex_attention).update(flex_attention_hop=attend, _validate_device=lambda query, key, value: None)
    vars(flex_attention).update(_FLEX_ATTENTION_DISABLE_COMPILE_DEBUG=True, setup_compilation_env=nullcontext)


def _attend(
    context: RankContext, query: Tensor, key: Tensor, value: Tensor, score_mod: Any, mask: Any, *options: Any
) -> tuple[Tensor, ...]:
    """Return the output, the logsumexp and the largest score. ``mask`` is from ``BlockMask.as_tuple``."""
    if torch.is_autocast_enabled("cpu"):
        query, key, value = (x.to(torch.get_autocast_dtype("cpu")) for x in (query, key, value))

    def compute() -> Any:
        with torch.autocast("cpu", enabled=False):
            mask_mod = _restrict_to_blocks(mask, key.shape[-2])
            return math_attention(query, key, value, score_mod, (*mask[:-1], mask_mod), *options)

    inputs = [query, key, value]
    if context.spec.shapes_only:  # one score leads autograd to the weights that score_mod uses
        index = query.new_zeros((), dtype=torch.int64)
        with TransformGetItemToIndex():
            inputs.append(score_mod(query.new_zeros(()), index, index, index, index))
    keys = _count_kept_keys(context, mask, key.shape[-2])
    return run_fused(context, inputs, AttendedKeys(keys, keys), compute, statistics=2)


def _count_kept_keys(context: RankContext, mask: Any, keys: int) -> float:
    """Return the mean number of keys per query in the partial and the full blocks."""
    counts = [x for x in (mask[2], mask[4]) if x is not None]
    if any(get_value(x) is not None for x in counts):
        context.notes.setdefault(_UNKNOWN_MASK_NOTE)
        return keys
    with context.meter.pause():
        blocks = sum(int(x.sum()) / x.numel() for x in counts)
    return float(min(blocks * mask[-2], keys))


def _restrict_to_blocks(mask: Any, keys: int) -> Callable[..., Tensor]:
    """Return the mask that the kernel applies: ``mask_mod`` only in partial blocks. Torch's formula ignores blocks."""
    height, width, mask_mod = mask[-3:]
    columns = torch.arange(-(-keys // width))

    def is_listed(counts: Tensor, indices: Tensor, batch: Tensor, head: Tensor, query: Tensor, key: Tensor) -> Tensor:
        listed = indices.where(torch.arange(indices.shape[-1]) < counts[..., None], -1)
        blocks = (listed[..., None] == columns).any(-2)
        blocks = blocks.view((1,) * (4 - blocks.ndim) + blocks.shape)
        return blocks[batch % blocks.shape[0], head % blocks.shape[1], query // height, key // width]

    def keeps(*position: Tensor) -> Tensor:
        kept: Tensor = is_listed(*mask[2:4], *position) & mask_mod(*position)
        return kept if mask[4] is None else kept | is_listed(*mask[4:6], *position)

    return keeps


def build_masks_in_strips() -> None:
    """Keep ``create_block_mask`` from holding a whole mask, which would be too large to have data."""
    module: Any = flex_attention
    create_mask = module.create_mask
    convert = module._convert_mask_to_block_mask

    def convert_strips(arguments: Any, Q_BLOCK_SIZE: int, **options: Any) -> tuple[Tensor | None, ...]:  # torch's name
        mask_mod, batch, heads, queries, keys, device = arguments
        height = Q_BLOCK_SIZE * max(1, _STRIP_ELEMENTS // (batch * heads * keys * Q_BLOCK_SIZE))
        strips = []
        for start in range(0, queries, height):
            strip = create_mask(
                _shift_queries(mask_mod, start), batch, heads, min(height, queries - start), keys, device
            )
            strips.append(convert(strip, Q_BLOCK_SIZE, **options))
        return tuple(None if parts[0] is None else torch.cat(parts, -2) for parts in zip(*strips, strict=True))

    module.create_block_mask = replace_globals(
        module.create_block_mask, create_mask=lambda *arguments: arguments, _convert_mask_to_block_mask=convert_strips
    )


def _shift_queries(mask_mod: Callable[..., Tensor], start: int) -> Callable[..., Tensor]:
    return lambda batch, head, query, key: mask_mod(batch, head, query + start, key)
