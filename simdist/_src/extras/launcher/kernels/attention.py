"""Fused attention in a launch: the cost comes from the stand-in of plans, and the values from an unfused formula."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack, nullcontext
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.nn.attention import SDPBackend, sdpa_kernel

from simdist._src.extras.launcher.rank.compiled_regions import iter_nodes_since
from simdist._src.extras.launcher.rank.context import RankContext
from simdist._src.extras.launcher.rank.operator_counter import OperatorCounter, hide_traffic, open_library
from simdist._src.extras.launcher.shapes.placeholders import set_value
from simdist._src.models.flops.stand_ins import AttendedKeys, count_keys, run_masked_attention

_SDPA = torch.ops.aten.scaled_dot_product_attention.default


@hide_traffic()
def run_fused(
    context: RankContext,
    inputs: Sequence[Tensor],
    keys: AttendedKeys,
    compute: Callable[[], Sequence[Tensor]],
    statistics: int = 0,
    tuned: bool = False,
) -> tuple[Tensor, ...]:
    """Record one kernel, and return its output [batch, heads, queries, d_v] and statistics [batch, heads, queries].

    Args:
        inputs: Queries, keys and values [batch, heads, length, d], and then any biases.
        compute: Returns the same results from operators, which are not counted. ``--shapes-only`` does not call it.
        statistics: The number of results after the output, such as the logsumexp of the scores.
        tuned: Whether the kernel is written for the GPU's architecture.
    """
    if torch._C._are_functorch_transforms_active() or torch.autograd.forward_ad._current_level >= 0:
        return tuple(compute())  # the stand-in has only a backward formula
    if context.spec.shapes_only:
        out = _run_stand_in(inputs, keys, tuned)
        set_value(getattr(out, "_local_tensor", out), 1.0)
        return out, *(out[..., 0].to(torch.float32, copy=True) for _ in range(statistics))
    first_node = torch._C._autograd._get_sequence_nr()
    with OperatorCounter.pause():
        out, *others = compute()
    _hide_gradients((out, *others), first_node)
    # The stand-in returns zeros. As the later node, it is the one that triggers a checkpoint's recomputation.
    return out + _run_stand_in(inputs, keys, tuned), *others


def _run_stand_in(inputs: Sequence[Any], keys: AttendedKeys, tuned: bool) -> Tensor:
    query, key, value, *biases = (x.to_local() if hasattr(x, "placements") else x for x in inputs)
    out = run_masked_attention(query, key, value, keys, biases, tuned).transpose(1, 2)
    whole = inputs[0]
    if whole is not query:
        batch, heads, length = whole.shape[:3]
        like = torch.empty(batch, length, heads, value.shape[-1], device="meta").transpose(1, 2)
        out = whole.from_local(out, whole.device_mesh, whole.placements, shape=like.shape, stride=like.stride())
    return out


def _hide_gradients(results: Iterable[Tensor], first_node: int) -> None:
    """Keep the backward pass from counting the matmuls behind ``results``, from a sequence number of autograd on."""
    pause = ExitStack()
    for node in iter_nodes_since((x.grad_fn for x in results), first_node):
        if node.name().startswith(("Bmm", "Mm")):
            node.register_prehook(lambda gradients: pause.enter_context(OperatorCounter.pause()))
            node.register_hook(lambda gradients, incoming: pause.close())


def fuse_scaled_dot_product(context: RankContext) -> None:
    """Stand in for the forms of ``scaled_dot_product_attention`` that the CPU's fused kernel does not take.

    The operator is replaced instead of the function, so autocast and tensor subclasses have had their turn.
    """
    for key in ("AutogradCPU", "CPU"):  # inference mode skips the first
        open_library("aten").impl(_SDPA, partial(_attend, context), key)


def _attend(context: RankContext, *args: Any, **kwargs: Any) -> Any:
    compute = partial(_SDPA._op_dk, torch._C.DispatchKey.CompositeImplicitAutograd, *args, **kwargs)
    flags = torch.backends.cuda
    if not (flags.flash_sdp_enabled() or flags.mem_efficient_sdp_enabled() or flags.cudnn_sdp_enabled()):
        return compute()
    # The script may have chosen only kernels that the CPU lacks.
    is_restricted = context.uses_cuda and not (flags.flash_sdp_enabled() and flags.math_sdp_enabled())
    with sdpa_kernel([SDPBackend.FLASH_ATTENTION, SDPBackend.MATH]) if is_restricted else nullcontext():
        with torch._C._DisableTorchDispatch(), OperatorCounter.pause():
            is_fused = torch._fused_sdp_choice(*args, **kwargs) != SDPBackend.MATH.value
        if is_fused or not _can_fuse(*args[:3]):
            return compute()
        return _attend_fused(context, compute, *args, **kwargs)


def _can_fuse(query: Any, key: Any, value: Any) -> bool:
    """Return whether a GPU has a kernel for these inputs. If they are invalid, torch's own code says why."""
    inputs = (query, key, value)
    if any(x.dtype != query.dtype or x.ndim < 2 or not x.numel() for x in inputs) or query.dtype is torch.float64:
        return False
    if query.shape[-1] != key.shape[-1] or key.shape[-2] != value.shape[-2]:
        return False
    if not hasattr(query, "placements"):
        return all(type(x) in (Tensor, torch.nn.Parameter) for x in inputs)
    is_local = all(x.is_replicate() or x.is_shard(0) or x.is_shard(1) for x in query.placements)
    return is_local and all(x.ndim == 4 and getattr(x, "placements", None) == query.placements for x in inputs)


def _attend_fused(
    context: RankContext,
    compute: Callable[[], Tensor],
    query: Tensor,
    key: Tensor,
    value: Tensor,
    attn_mask: Tensor | None = None,
    dropout_p: float = 0.0,
    is_causal: bool = False,
    *,
    scale: float | None = None,
    enable_gqa: bool = False,
) -> Tensor:
    """Take the operator's arguments, of which ``compute`` applies those that do not change the cost."""
    shared = [(*x.shape[:-3], 1) if enable_gqa else x.shape[:-2] for x in (key, value)]
    leading = torch.broadcast_shapes(query.shape[:-2], *shared)
    if leading != query.shape[:-2]:
        query = query.expand(*leading, -1, -1)
    inputs = [_view_as_heads(query), key, value, *([] if attn_mask is None else [attn_mask])]
    keys = count_keys(query.shape[-2], key.shape[-2], causal=is_causal)
    (out,) = run_fused(context, inputs, keys, lambda: [_view_as_heads(compute())])
    return out if query.ndim == 4 else out.reshape(*leading, *out.shape[-2:])


def _view_as_heads(x: Tensor) -> Tensor:
    return x if x.ndim == 4 else x.reshape(-1, 1, *x.shape[-2:])
