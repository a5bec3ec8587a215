"""The counted work of encoding and decoding one message. A user's codec is counted in a fork."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import lru_cache, partial
from types import MethodType
from typing import Any

import torch
from torch import Tensor

from simdist._src.base.settings import is_built_in
from simdist._src.worker.counting.counter import WorkCounter, hide_work
from simdist._src.worker.counting.meta_operators import META, list_tensors
from simdist._src.worker.counting.work import Work, sum_work
from simdist._src.worker.program.isolation import IsolationError, call_isolated
from simdist._src.worker.program.random import stream

#: A codec that reads values is counted on at most so many. They take several thread blocks, as a long message does.
_SAMPLE_ELEMENTS = 2**16


def count_coding(codec: Any, length: int, dtype: torch.dtype, has_fixed_size: bool) -> tuple[Work | None, Work | None]:
    """Return the work of encoding a message and of decoding it, or None where that cannot be counted.

    Writing the result is left out, as is the decoder's reading of the payload. The work of decoding a payload of
    variable size depends on the data.
    """
    # A bound method compares its object by identity.
    return _count_coding(MethodType(id, codec), length, dtype, has_fixed_size)


@lru_cache(maxsize=4096)
def _count_coding(
    handle: MethodType, length: int, dtype: torch.dtype, has_fixed_size: bool
) -> tuple[Work | None, Work | None]:
    codec = handle.__self__

    def count(size: int, has_values: bool) -> tuple[Work, Work] | None:
        with suppress(Exception):  # User code can raise anything. The real call reports its own errors.
            return _count_round_trip(codec, size, dtype, has_values)
        return None

    with hide_work(), warnings.catch_warnings(action="ignore"), suppress(IsolationError):
        for has_values in (False, True) if has_fixed_size else (True,):
            size = min(length, _SAMPLE_ELEMENTS) if has_values else length
            attempt = partial(count, size, has_values)
            if works := attempt() if is_built_in(codec) else call_isolated(attempt):
                encode, decode = (work.scale(length / max(1, size)) for work in works)
                return encode, decode if has_fixed_size else None
    return None, None


def _count_round_trip(codec: Any, length: int, dtype: torch.dtype, has_values: bool) -> tuple[Work, Work]:
    def make_noise() -> Callable[[Sequence[int]], Tensor]:
        generator = stream(0, "noise")
        return lambda shape: torch.rand(tuple(shape), generator=generator)

    def count(function: Callable[[], Any], inputs: Sequence[Tensor]) -> tuple[list[Tensor], Work]:
        counter = WorkCounter(inputs, is_plan=not has_values)
        with counter.watch():
            results = list_tensors(function())
        written = counter.flow.written_bytes
        counter.flow.store(results)
        work = sum_work([counter.elementwise_work, *counter.matrix_work])
        return results, work._replace(memory_bytes=work.memory_bytes - counter.flow.written_bytes + written)

    if has_values:
        x = torch.randn(1, length, generator=stream(0, "counting")).to(dtype)
    else:
        x = torch.empty(1, length, dtype=dtype, device=META)
    inner = torch.promote_types(dtype, torch.float32)
    payload, encode = count(lambda: codec.encode(x.to(inner), make_noise()), [x])
    _, decode = count(lambda: codec.decode(tuple(payload), length, inner, make_noise()), payload)
    read = sum(part.nbytes for part in payload)
    return encode, decode._replace(memory_bytes=max(0, decode.memory_bytes - read))
