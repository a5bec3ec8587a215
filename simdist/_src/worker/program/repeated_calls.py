"""Calls that issue the same requests for differently named parameters, of which a dry run executes only the first."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Hashable, Mapping
from contextlib import closing
from dataclasses import dataclass, field
from typing import Any, cast

from simdist._src.base.compute_types import Scope
from simdist._src.worker.program.requests import Offer, Wave
from simdist._src.worker.program.state_serialization import copy_containers
from simdist._src.worker.program.suspend import issue_wave
from simdist._src.worker.program.transfer_labels import Label


@dataclass
class _Call:
    """The requests that a call has issued so far for the parameters ``names``, and its result once it has one."""

    names: list[str]
    waves: list[Wave] = field(default_factory=list)
    results: list[Any] = field(default_factory=list)


async def repeat_call[T](
    results: dict[Hashable, Any],
    key: Hashable,
    names: list[str],
    scope: Scope | None,
    run: Callable[[], Coroutine[Any, Any, T]],
) -> T:
    """Return ``await run()``, or the result of the first call with this ``key`` after issuing its requests again.

    Args:
        results: The earlier calls, by key.
        names: The call's parameters, which replace those of the first call in the labels of its requests.
        scope: The scope of all of the call's requests.
    """
    if key not in results:
        call = results[key] = _Call(names)
        call.results.append(await _resume(run(), [], call.waves))
        return cast("T", copy_containers(call.results[0]))
    # Among concurrent calls, the first is always one wave ahead of this one.
    call = results[key]
    new_names = dict(zip(call.names, names, strict=True))
    answers = []
    for wave in call.waves:
        renamed = tuple(_rename_request(request, new_names, scope) for request in wave)
        if None in renamed:
            break
        answers.append(await issue_wave(renamed))
    if call.results and len(answers) == len(call.waves):
        return cast("T", copy_containers(call.results[0]))
    return await _resume(run(), answers, [])


async def _resume[T](coroutine: Coroutine[Any, Any, T], answered: list[tuple[Any, ...]], waves: list[Wave]) -> T:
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


def _rename_request(request: Any, names: Mapping[str, str], scope: Scope | None) -> Any:
    """Return the request for another block, or None unless its label is one of ``names``, with or without a suffix."""
    if not hasattr(request, "label"):
        return None
    name, colon, suffix = request.label.tensor.partition(":")
    if name not in names:
        return None
    label = Label(**{**vars(request.label), "tensor": f"{names[name]}{colon}{suffix}", "scope": scope})
    return type(request)(**{**vars(request), "label": label})
