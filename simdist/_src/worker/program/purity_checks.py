"""Checks that optimizers and compressors neither modify their inputs nor use torch's global RNG.

Either would make results depend on how the simulator executes the workers.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from copy import copy
from typing import Any

import torch

from simdist._src.base.errors import ProgramError
from simdist._src.base.settings import declares
from simdist._src.worker.program.state_serialization import iter_tensors

#: :func:`check_purity` recognizes a dry run by a meta tensor.
_PLAN_MARKER = torch.empty(0, device="meta")
_is_concurrent = ContextVar("is_concurrent", default=False)


def isolate_inputs[T](method: object, inputs: T) -> tuple[T, Any]:
    """Protect the tensors ``inputs`` from in-place changes by ``method``, an optimizer or gradient compressor.

    Other workers and checkpoints still read the originals, so the method gets clones. Cloning is skipped for meta
    tensors and if the method declares ``leaves_inputs_unchanged``. Returns (the inputs to pass, the originals).
    Checking the originals afterward catches a false declaration. For meta tensors, a dummy may replace them.
    """
    if declares(method, "leaves_inputs_unchanged"):
        return inputs, inputs
    if any(x.is_meta for x in iter_tensors(inputs)):
        # A dry run has no values to protect, and would count the copies toward the method's memory.
        return inputs, _PLAN_MARKER
    return _clone(inputs), inputs


def _clone(value: Any) -> Any:
    if isinstance(value, torch.Tensor):
        return value.clone()
    if isinstance(value, dict):
        result = copy(value)
        result.update({key: _clone(item) for key, item in value.items()})
        return result
    if isinstance(value, tuple) and hasattr(value, "_make"):
        return value._make(map(_clone, value))
    return type(value)(map(_clone, value)) if type(value) in (list, tuple) else value


def skip_purity_checks() -> None:
    """Stop checking, in this thread, that optimizers and compressors leave their inputs and the global RNG alone."""
    _is_concurrent.set(True)


@contextmanager
def check_purity(who: str, given: Any, what: str) -> Iterator[None]:
    """Raise ProgramError if the ``with`` block modifies a tensor of ``given`` in place or uses torch's global RNG.

    ``given`` may be nested in tuples, lists and dicts. In error messages, ``what`` describes it, and ``who`` names the
    optimizer or compressor that the block runs.
    """
    versions = [] if _is_concurrent.get() else [(x, x._version) for x in iter_tensors(given)]
    # Skipped in a dry run, which draws no random numbers and tracks every read of a tensor's values.
    is_skipped = _is_concurrent.get() or any(x.is_meta for x, _ in versions)
    generator = None if is_skipped else _read_generator_state()
    yield
    if any(x._version != version for x, version in versions):
        raise ProgramError(
            f"{who} modified {what} in place; expected new tensors: write x - lr * grad instead of x.sub_(lr * grad)"
        )
    if generator is not None and generator != _read_generator_state():
        raise ProgramError(
            f"{who} used torch's global generator, which makes runs nondeterministic; expected random numbers keyed "
            "by the matrix name: use normal(shape, worker.seed, name, step=step) from simdist.program.random (in an "
            "optimizer, inside stack.per_matrix)"
        )


def _read_generator_state() -> bytes:
    return torch.default_generator.get_state().numpy().tobytes()
