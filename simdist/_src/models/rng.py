"""Deterministic random numbers for user models and datasets.

User code draws from the global RNGs of torch, NumPy and :mod:`random`. Around each call into user code, these RNGs are
seeded from a key (run seed, purpose, step, and the index of the worker's micro-batch) and restored afterwards. The
numbers are therefore the same however the workers are executed, with any number of Ray actors and after a resume, and
other code's random streams are unaffected.
"""

from __future__ import annotations

import hashlib
import random
import zlib
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor

#: The recognized random number generator types.
GENERATOR_TYPES = (torch.Generator, np.random.Generator, np.random.RandomState, np.random.BitGenerator, random.Random)


@dataclass
class RngUsage:
    """Records in ``used`` whether the body of ``with seed_global_rngs(key, watched=True)`` drew random numbers."""

    used: bool = False


def seed_from_key(key: str) -> int:
    """Derive a 63-bit seed from a string key."""
    return int.from_bytes(hashlib.blake2b(key.encode(), digest_size=8).digest(), "little") >> 1


# NumPy's type stubs omit get_bit_generator and set_bit_generator.
_random: Any = np.random

#: Unused replacements for NumPy's global bit generator. Swapping is about 100 times faster than saving the state.
_idle_generators: list[np.random.BitGenerator] = []


@contextmanager
def seed_global_rngs(key: str, *, watched: bool = False) -> Iterator[RngUsage]:
    """Seed the global RNGs of torch, NumPy and ``random`` from ``key``, and restore their states on exit.

    ``key`` names the random stream, such as ``"0/module/3/17"`` (seed, purpose, step, micro-batch). With ``watched``,
    the yielded object's ``used`` is set on exit to whether the ``with`` body drew any random numbers.
    """
    seed = seed_from_key(key)
    usage = RngUsage()
    cpu = torch.default_generator.get_state()
    python = random.getstate()
    numpy = _random.get_bit_generator()
    cuda = torch.cuda.get_rng_state_all() if torch.cuda.is_initialized() else []
    if numpy in _idle_generators:  # interleaved passes end out of order, and leave a replacement in place
        _idle_generators.remove(numpy)
    replacement = _idle_generators.pop() if _idle_generators else np.random.MT19937()
    _random.set_bit_generator(replacement)
    try:
        torch.default_generator.manual_seed(seed)
        if cuda:
            torch.cuda.manual_seed_all(seed)
        np.random.seed([seed & 0xFFFFFFFF, seed >> 32])  # noqa: NPY002 - user code draws from the global state
        random.seed(seed)
        initial_states = _states() if watched else []
        yield usage
        usage.used = watched and _states() != initial_states
    finally:
        torch.default_generator.set_state(cpu)
        if cuda:
            torch.cuda.set_rng_state_all(cuda)
        _random.set_bit_generator(numpy)
        _idle_generators.append(replacement)
        random.setstate(python)


@contextmanager
def preserve_global_rngs() -> Iterator[None]:
    """Restore the states of the global RNGs of torch, NumPy and ``random`` on exit, without seeding them."""
    python = random.getstate()
    numpy = _random.get_state(legacy=False)
    try:
        with torch.random.fork_rng(range(torch.cuda.device_count() if torch.cuda.is_initialized() else 0)):
            yield
    finally:
        _random.set_state(numpy)
        random.setstate(python)


def _states() -> list[object]:
    """Return the current states of the global torch, NumPy and ``random`` RNGs, as a list to compare with ``==``."""
    cuda = torch.cuda.get_rng_state_all() if torch.cuda.is_initialized() else []
    numpy_state = _random.get_bit_generator().state["state"]
    torch_states = [bytes(x.cpu().numpy()) for x in (torch.default_generator.get_state(), *cuda)]
    return [*torch_states, numpy_state["key"].tobytes(), numpy_state["pos"], random.getstate()]


def sample_indices(seed: int, purpose: str, step: int, first: int, count: int, below: int) -> torch.Tensor:
    """Return ``count`` random dataset indices in ``[0, below)``, sampled with replacement, as an int64 tensor.

    They are entries ``first`` to ``first + count - 1`` of a random sequence determined by ``seed``, ``step`` and the
    label ``purpose``, such as ``"batch"``. One worker with batch size 16 and four workers with batch size 4 therefore
    see the same examples. Philox (Salmon et al., SC 2011) can jump directly to entry ``first``.
    """
    key = int.from_bytes(hashlib.blake2b(f"{seed}/{purpose}/{step}".encode(), digest_size=16).digest(), "little")
    # Philox yields four numbers per counter value.
    block, skip = divmod(first, 4)
    drawn = np.random.Philox(key=key, counter=block).random_raw(skip + count)[skip:]
    return torch.from_numpy((drawn % np.uint64(below)).astype(np.int64))


def generator_checksum(x: Any) -> int:
    """Return a checksum of the state of ``x``, a torch, NumPy or ``random`` generator, to detect if it was used."""
    if isinstance(x, torch.Generator):
        return checksum(x.get_state())
    if isinstance(x, random.SystemRandom):
        return 0
    if isinstance(x, random.Random):
        return hash(x.getstate())
    if isinstance(x, np.random.RandomState):
        return zlib.crc32(repr(x.get_state(legacy=False)).encode())
    bits = x.bit_generator if isinstance(x, np.random.Generator) else x
    return zlib.crc32(_serialize_state(bits.state).encode())


def capture_generator(x: Any) -> Callable[[], object] | None:
    """Return a function that resets RNG ``x`` to its current state, or None for the stateless ``SystemRandom``."""
    if hasattr(x, "set_state"):  # torch.Generator and RandomState
        return partial(x.set_state, x.get_state())
    if isinstance(x, random.Random):
        return None if isinstance(x, random.SystemRandom) else partial(x.setstate, x.getstate())
    bits = x.bit_generator if isinstance(x, np.random.Generator) else x
    return partial(setattr, bits, "state", bits.state)


def _serialize_state(state: Any) -> str:
    """Convert a NumPy RNG state (nested dicts) to a string for hashing, with each array replaced by its checksum."""
    if isinstance(state, Mapping):
        return str({key: _serialize_state(value) for key, value in state.items()})
    return str(zlib.crc32(state.tobytes())) if isinstance(state, np.ndarray) else repr(state)


def global_generators() -> list[Any]:
    """Return the global generators of torch (CPU and, if initialized, CUDA), NumPy and ``random``."""
    cuda = torch.cuda.default_generators if torch.cuda.is_initialized() else ()
    return [torch.default_generator, _random.mtrand._rand, vars(random)["_inst"], *cuda]


def checksum(x: Tensor | np.ndarray[Any, Any]) -> int:
    """Return a checksum of an array's bytes, or only of its shape and dtype if it is sparse or on the meta device."""
    if isinstance(x, Tensor):
        if x.is_meta or x.layout != torch.strided or not x.numel():
            return zlib.crc32(repr((x.shape, x.dtype)).encode())
        x = x.detach().cpu().resolve_conj().resolve_neg().contiguous().reshape(-1).view(torch.uint8).numpy()
    return zlib.crc32(np.ascontiguousarray(x).view(np.uint8).data if x.dtype != object else b"")
