"""Reuse of one block's results in a dry run for the other blocks whose parameters have the same shapes.

Meta tensors have no values, so such blocks differ only in their names. Real workers reuse nothing.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Hashable, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from typing import Any, TypeVar, cast

from simdist.parallelism.unit_layout import Piece
from simdist.program import Worker
from simdist.program.repeats import summarize_state
from simdist.program.requests import Offer, Wave
from simdist.program.state_serialization import copy_containers
from simdist.program.suspend import issue_wave
from simdist.program.transfer_labels import Label

Function = TypeVar("Function", bound=Callable[..., Any])
T = TypeVar("T")


@dataclass
class _Call:
    """The requests that a call has issued so far for the parameters ``names``, and its result once it has one."""

    names: list[str]
    waves: list[Wave] = field(default_factory=list)
    results: list[Any] = field(default_factory=list)


def share_between_blocks(worker: Worker, function: Function) -> Function:
    """Return ``function(pieces, tensors, ...)``, or in a dry run a version that runs once for pieces of equal shapes.

    ``tensors`` and the result are each a tensor, or a dict with one for each piece. Further arguments must not affect
    the result's shapes, except for those passed by keyword.
    """
    results = worker.ops._block_results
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
    """Return ``await run()``. A dry run instead repeats the requests of an equal call, under the names of ``pieces``.

    Args:
        key, inputs: All else that the call depends on, as a hashable value and as tensors in lists. Neither they nor
            the result may contain the pieces' names.
    """
    results = worker.ops._block_results
    summary = None if results is None else summarize_state(inputs)
    if results is None or summary is None:
        return await run()
    names = [piece.name for piece in pieces]
    key = key, _describe_pieces(worker, pieces), summary
    if key not in results:
        call = results[key] = _Call(names)
        call.results.append(await _resume(run(), [], call.waves))
        return cast("T", copy_containers(call.results[0]))
    # Among concurrent calls, the first is always one wave ahead of this one.
    call = results[key]
    new_names = dict(zip(call.names, names, strict=True))
    answers = []
    for wave in call.waves:
        renamed = tuple(_rename_request(request, new_names) for request in wave)
        if None in renamed:
            break
        answers.append(await issue_wave(renamed))
    if call.results and len(answers) == len(call.waves):
        return cast("T", copy_containers(call.results[0]))
    return await _resume(run(), answers, [])


def _describe_pieces(worker: Worker, pieces: Sequence[Piece]) -> Hashable:
    axes = worker.mesh.replicas, worker.mesh.shards, worker.mesh.workers
    return *[(axis.name, axis.size) for axis in axes], *[(piece.shape, piece.rows, piece.dim) for piece in pieces]


async def _resume(coroutine: Coroutine[Any, Any, T], answered: list[tuple[Any, ...]], waves: list[Wave]) -> T:
    """Run ``coroutine``, whose first waves have been ``answered``, and append all to ``waves``. Offers are declined."""
    answers = None
    with closing(coroutine):
        while True:
            try:
                wave = coroutine.send(answers)
            except StopIteration as stop:
                return cast("T", stop.value)
            if isinstance(wave, Offer):
                answers = None
            else:
                waves.append(wave)
                answers = answered.pop(0) if answered else await issue_wave(wave)


def _rename_request(request: Any, names: Mapping[str, str]) -> Any:
    """Return the request for another block, or None unless its label is one of ``names``, with or without a suffix."""
    if not hasattr(request, "label"):
        return None
    name, colon, suffix = request.label.tensor.partition(":")
    if name not in names:
        return None
    label = Label(**{**vars(request.label), "tensor": f"{names[name]}{colon}{suffix}"})
    return type(request)(**{**vars(request), "label": label})
