"""Caching that speeds up dry runs on meta tensors: layers with equal parameter shapes reuse each other's results."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Hashable, Sequence
from typing import Any, cast

from simdist._src.training.parallelism.unit_layout import Piece
from simdist._src.worker.program import Worker
from simdist._src.worker.program.repeated_calls import repeat_call
from simdist._src.worker.program.repeats import summarize_state


def share_between_blocks[Function: Callable[..., Any]](worker: Worker, function: Function) -> Function:
    """Memoize ``function`` so that identical layers share one call in a dry run on meta tensors; otherwise a no-op.

    The call is ``function(pieces, tensors, *args, **kwargs)``. ``pieces`` has the shape and sharding of a layer's
    parameters. ``tensors`` and the result are each a tensor, or a dict of tensors by parameter name. The cache key has
    the shapes in ``pieces`` and ``tensors``, and ``kwargs``. ``args`` must not affect the result's shapes.
    """
    results = worker.ops.block_results
    if results is None:
        return function

    def call(pieces: Sequence[Piece], tensors: Any, *args: Any, **options: Hashable) -> Any:
        names = [piece.name for piece in pieces]
        inputs = summarize_state([tensors[name] for name in names] if isinstance(tensors, dict) else tensors)
        if inputs is None:
            return function(pieces, tensors, *args, **options)
        key = function, _describe_pieces(worker, pieces), inputs, *options.items()
        if key not in results:
            result = function(pieces, tensors, *args, **options)
            results[key] = [result[name] for name in names] if isinstance(result, dict) else result
        known = results[key]
        return dict(zip(names, known, strict=True)) if isinstance(known, list) else known

    return cast("Function", call)


async def share_requests[T](
    worker: Worker, pieces: Sequence[Piece], key: Hashable, inputs: Any, run: Callable[[], Coroutine[Any, Any, T]]
) -> T:
    """Return ``await run()``, where ``run`` processes one layer. Dry runs on meta tensors cache and replay the call.

    A later layer reuses the collectives and result if its ``key``, parameter shapes (``pieces``) and ``inputs`` shapes
    match. ``inputs`` has tensors in nested lists. Keep parameter names out of ``key``, ``inputs`` and the result.
    """
    results = worker.ops.block_results
    summary = None if results is None else summarize_state(inputs)
    if results is None or summary is None:
        return await run()
    names = [piece.name for piece in pieces]
    return await repeat_call(results, (key, _describe_pieces(worker, pieces), summary), names, worker.scope, run)


def _describe_pieces(worker: Worker, pieces: Sequence[Piece]) -> Hashable:
    axes = worker.mesh.replicas, worker.mesh.shards, worker.mesh.workers
    return *[(axis.name, axis.size) for axis in axes], *[(p.shape, p.rows, p.dim, p.placement) for p in pieces]
