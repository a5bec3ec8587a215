"""Execution of a worker program's requests with ``torch.distributed``."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Mapping
from typing import Any, TypeVar, cast

import torch
import torch.distributed as dist
from torch import Tensor

from simdist.errors import ProgramError
from simdist.program.requests import AllGather, AllToAll, Broadcast, Collective, Compute, Reduce, ReduceScatter, Request

T = TypeVar("T")


def run_program(
    program: Coroutine[Any, Any, T], groups: Mapping[str, dist.ProcessGroup], factor_dtype: torch.dtype | None = None
) -> T:
    """Run ``program`` to its end and return its result. The collectives of a wave are in flight concurrently.

    Args:
        groups: The process group of each mesh axis, by name.
        factor_dtype: The dtype in which payloads of kind ``factors`` are sent and summed. None keeps their own.

    Raises:
        ProgramError: If the program requests anything but compute and collectives on these axes.
    """
    results: tuple[Tensor | None, ...] | None = None
    try:
        while True:
            try:
                wave = program.send(results)
            except StopIteration as stop:
                return cast("T", stop.value)
            pending = [_start_request(request, groups, factor_dtype) for request in wave]
            results = tuple(finish() for finish in pending)
    finally:
        program.close()


def _start_request(
    request: Request, groups: Mapping[str, dist.ProcessGroup], factor_dtype: torch.dtype | None
) -> Callable[[], Tensor | None]:
    """Start ``request`` and return a function that waits for its result."""
    if isinstance(request, Compute):  # only describes work for the simulated clock
        return lambda: None
    if not isinstance(request, Collective):
        raise ProgramError(f"got a {type(request).__name__} request from an optimizer; expected only collectives")
    if request.axis.name not in groups:
        raise ProgramError(f"got a collective over {request.axis.name!r}; expected one over {' or '.join(groups)}")
    x, size = request.tensor, request.axis.size
    is_factor = request.label.wire == "factors" and x.is_floating_point()
    sent = x.to(factor_dtype) if factor_dtype is not None and is_factor else x
    work, received = _start_collective(request, sent, groups[request.axis.name])

    def finish() -> Tensor:
        work.wait()
        result = received.to(x.dtype)
        if isinstance(request, AllGather):
            return torch.cat(result.unbind(), request.dim)
        if isinstance(request, AllToAll):
            return torch.cat(result.unbind(), request.concat_dim)
        # Not every backend has ReduceOp.AVG.
        return result / size if isinstance(request, Reduce | ReduceScatter) and request.mean else result

    return finish


def _start_collective(request: Collective, x: Tensor, group: dist.ProcessGroup) -> tuple[Any, Tensor]:
    """Return the work handle and the output buffer, which for a gather or all-to-all has one entry per rank."""
    size = request.axis.size
    if isinstance(request, Reduce | Broadcast):
        # These work in place, and the program may still use its tensor.
        out = x.clone(memory_format=torch.contiguous_format)
        if isinstance(request, Reduce):
            return dist.all_reduce(out, group=group, async_op=True), out
        return dist.broadcast(out, dist.get_global_rank(group, request.root), group=group, async_op=True), out
    # torch 2.13 renames the collectives on flat tensors, and warns about the old names.
    if isinstance(request, AllGather):
        gather = getattr(dist, "all_gather_single", None) or dist.all_gather_into_tensor
        out = x.new_empty((size, *x.shape))
        return gather(out.view(-1), x.contiguous().view(-1), group=group, async_op=True), out
    dim = request.dim if isinstance(request, ReduceScatter) else request.split_dim
    chunks = x.unflatten(dim, (size, x.shape[dim] // size)).movedim(dim - 1, 0).contiguous()
    if isinstance(request, ReduceScatter):
        scatter = getattr(dist, "reduce_scatter_single", None) or dist.reduce_scatter_tensor
        out = x.new_empty(chunks.shape[1:])
        return scatter(out.view(-1), chunks.view(-1), group=group, async_op=True), out
    out = x.new_empty(chunks.shape)
    return dist.all_to_all_single(out, chunks, group=group, async_op=True), out
