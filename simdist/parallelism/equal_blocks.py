"""Reuse of results between model blocks whose parameters have the same shapes, to speed up dry runs.

A dry run uses meta tensors, which have no values, so such blocks differ only in their names. Training reuses nothing.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Hashable, Sequence
from typing import Any, TypeVar, cast

from simdist.parallelism.unit_layout import Piece
from simdist.program import Worker
from simdist.program.repeated_calls import repeat_call
from simdist.program.repeats import summarize_state

Function = TypeVar("Function", bound=Callable[..., Any])
T = TypeVar("T")


def share_between_blocks(worker: Worker, function: Function) -> Function:
    """Return ``function``, cached by argument shapes if the run uses meta tensors, so that equal layers share a call.

    It is called as ``function(pieces, tensors, ...)``, where each :class:`Piece` describes one sharded parameter.
    ``tensors`` and the result are each a tensor, or a dict with one tensor per piece. Further arguments may affect the
    result's shapes only if they are passed by keyword.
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


async def share_requests(
    worker: Worker, pieces: Sequence[Piece], key: Hashable, inputs: Any, run: Callable[[], Coroutine[Any, Any, T]]
) -> T:
    """Return ``await run()``; on meta tensors, reuse the operations and result of a same-shaped earlier call.

    ``pieces`` are the sharded parameters that ``run`` works on. Reused operations are logged under their names.

    Args:
        key, inputs: Everything else that the call depends on: a hashable value, and tensors in nested lists. Neither
            these nor the result may contain parameter names.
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
