"""What methods must leave alone, or engines would come to different numbers: their arguments, and torch's generator."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from copy import copy
from typing import Any, TypeVar

import torch

from simdist.errors import ProgramError
from simdist.program.state_serialization import tensors_of

T = TypeVar("T")

#: :func:`pure` recognizes a plan by a meta tensor.
_PLAN_MARKER = torch.empty(0, device="meta")


def isolate_inputs(method: object, inputs: T) -> tuple[T, Any]:
    """Return the inputs to pass to an optimizer or compression, and the tensors that must stay unchanged.

    A user's class gets copies, which it may modify in place: other workers, moving averages and checkpoints still read
    the originals. Built-in classes return new tensors and need no copies.
    """
    if type(method).__module__.startswith("simdist."):
        return inputs, inputs
    if any(x.is_meta for x in tensors_of(inputs)):
        # A plan has no values to protect, and would count copies as the method's memory.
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


@contextmanager
def pure(who: str, given: Any, what: str) -> Iterator[None]:
    """Run a method's code on some tensors.

    Args:
        who: the method, for messages.
        given: tensors, in tuples, lists and dicts; ``what`` they are, for messages.

    Raises:
        ProgramError: where it has written to them, which others may still read, or has drawn from torch's global
            generator, which gives other numbers in every run.
    """
    versions = [(x, x._version) for x in tensors_of(given)]
    # a plan draws no number, and notices who reads one
    generator = None if any(x.is_meta for x, _ in versions) else torch.default_generator.get_state()
    yield
    if any(x._version != version for x, version in versions):
        raise ProgramError(
            f"{who} has changed {what} in place; expected new tensors: write x - lr * grad in place of "
            "x.sub_(lr * grad)"
        )
    if generator is not None and not generator.equal(torch.default_generator.get_state()):
        raise ProgramError(
            f"{who} has drawn from torch's global generator, so that no run could be repeated; expected numbers keyed "
            "by a matrix's name: write normal(shape, worker.seed, name, step=step) of simdist.program.random, in an "
            "optimizer inside stack.per_matrix"
        )
