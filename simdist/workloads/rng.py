"""Random numbers of users' models and data, keyed: the same on every engine, on any number of actors, after a resume.

Users' code draws from the global generators of torch, NumPy and :mod:`random`. Around every call of it these are set
from a key (the run's seed, what for, the slot, the step) and put back afterwards, so that nothing depends on what was
drawn before, and nobody else's numbers change.
"""

from __future__ import annotations

import hashlib
import random
import zlib
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor

#: what random numbers are drawn from
GENERATORS = (torch.Generator, np.random.Generator, np.random.RandomState, np.random.BitGenerator, random.Random)


@dataclass
class Drawing:
    """What happened while the global generators were keyed; ``used`` is known afterwards, where it was asked for."""

    used: bool = False


def number_of(key: str) -> int:
    """Return 63 bits that depend on the key alone."""
    return int.from_bytes(hashlib.blake2b(key.encode(), digest_size=8).digest(), "little") >> 1


# numpy's stubs leave out two of its functions
_random: Any = np.random

#: takes the place of NumPy's own global bit generator while it is keyed: to swap is a hundred times cheaper than to
#: copy
_NUMPY = np.random.MT19937()


@contextmanager
def keyed(key: str, *, watched: bool = False) -> Iterator[Drawing]:
    """Set the global generators from ``key`` for the while.

    Args:
        key: such as ``"0/module/3/17"``: seed, purpose, slot, step.
        watched: find out whether anything was drawn.
    """
    number, drawing = number_of(key), Drawing()
    cpu, python, numpy = torch.default_generator.get_state(), random.getstate(), _random.get_bit_generator()
    cuda = torch.cuda.get_rng_state_all() if torch.cuda.is_initialized() else []
    _random.set_bit_generator(np.random.MT19937() if numpy is _NUMPY else _NUMPY)
    try:
        torch.default_generator.manual_seed(number)
        if cuda:
            torch.cuda.manual_seed_all(number)
        np.random.seed([number & 0xFFFFFFFF, number >> 32])  # noqa: NPY002 - users' code draws from the global state
        random.seed(number)
        begun = _states() if watched else []
        yield drawing
        drawing.used = watched and _states() != begun
    finally:
        torch.default_generator.set_state(cpu)
        if cuda:
            torch.cuda.set_rng_state_all(cuda)
        _random.set_bit_generator(numpy)
        random.setstate(python)


def _states() -> list[object]:
    """Return where the global generators are, as something that compares."""
    cuda = torch.cuda.get_rng_state_all() if torch.cuda.is_initialized() else []
    held = _random.get_bit_generator().state["state"]
    found: list[object] = [bytes(x.numpy()) for x in (torch.default_generator.get_state(), *(x.cpu() for x in cuda))]
    return [*found, held["key"].tobytes(), held["pos"], random.getstate()]


def places(seed: int, purpose: str, step: int, first: int, count: int, below: int) -> torch.Tensor:
    """Return which of ``below`` things the examples ``first``, ..., ``first + count - 1`` of a step are: int64 [count].

    Drawn with replacement. Each draw is keyed by the example's place among all examples of the step, not by whose it
    is: one worker with a batch of 16, four with 4 and sixteen with 1 draw the same. Philox (Salmon et al., SC 2011)
    gives the n-th number without the ones before it; what a remainder favours of 2^64 is below 1e-9.
    """
    key = int.from_bytes(hashlib.blake2b(f"{seed}/{purpose}/{step}".encode(), digest_size=16).digest(), "little")
    # four numbers for each value of the counter
    block, skip = divmod(first, 4)
    drawn = np.random.Philox(key=key, counter=block).random_raw(skip + count)[skip:]
    return torch.from_numpy((drawn % np.uint64(below)).astype(np.int64))


def generator_state(x: Any) -> int:
    """Return a checksum of where a random generator is."""
    if isinstance(x, torch.Generator):
        return checksum(x.get_state())
    if isinstance(x, random.SystemRandom):
        return 0
    if isinstance(x, random.Random):
        return hash(x.getstate())
    if isinstance(x, np.random.RandomState):
        return zlib.crc32(repr(x.get_state(legacy=False)).encode())
    bits = x.bit_generator if isinstance(x, np.random.Generator) else x
    return zlib.crc32(_text(bits.state).encode())


def _text(state: Any) -> str:
    """Return a nest of dicts as text; arrays, which ``repr`` shortens, by their bytes."""
    if isinstance(state, Mapping):
        return str({key: _text(value) for key, value in state.items()})
    return str(zlib.crc32(state.tobytes())) if isinstance(state, np.ndarray) else repr(state)


def global_generators() -> list[Any]:
    """Return those that are keyed for every pass."""
    numpy: Any = np.random
    cuda = torch.cuda.default_generators if torch.cuda.is_initialized() else ()
    return [torch.default_generator, numpy.mtrand._rand, vars(random)["_inst"], *cuda]


def checksum(x: Tensor | np.ndarray[Any, Any]) -> int:
    """Return a checksum of an array's bytes; of its shape alone, where it is on another device or sparse."""
    if isinstance(x, Tensor):
        if x.device.type != "cpu" or x.layout != torch.strided or not x.numel():
            return zlib.crc32(repr((x.shape, x.dtype)).encode())
        x = x.detach().resolve_conj().resolve_neg().contiguous().reshape(-1).view(torch.uint8).numpy()
    return zlib.crc32(np.ascontiguousarray(x).view(np.uint8).data if x.dtype != object else b"")
