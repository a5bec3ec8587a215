"""Detection of wrappers that flatten, replace or partition the parameters of an optimizer."""

from __future__ import annotations

import inspect
import traceback
from collections.abc import Callable, Collection, Mapping
from functools import wraps
from typing import Any, cast

from torch import Tensor, nn
from torch.amp.grad_scaler import GradScaler

from simdist._src.base.errors import InputError
from simdist._src.training.optimizers import Rule

FLATTENED_HINT = (
    "FullyShardedDataParallel (FSDP1) and DeepSpeed flatten parameters; use torch.distributed.fsdp.fully_shard or DDP"
)


def run_unwrapped[Method: Callable[..., Any]](method: Method) -> Method:
    """Make an optimizer's ``method`` act on the optimizer itself when it is called on Lightning's or Fabric's wrapper.

    Those wrappers inherit from the optimizer's class, so they would keep the attributes that the method assigns.
    """

    @wraps(method)
    def call(self: Any) -> Any:
        return method(getattr(self, "_optimizer", self))

    return cast(Method, call)


def is_called_from(module: str) -> bool:
    """Return whether any frame on the call stack belongs to the Python module named ``module``."""
    return any(frame.f_globals.get("__name__") == module for frame, _ in traceback.walk_stack(inspect.currentframe()))


def find_calling_scaler() -> GradScaler | None:
    """Return the ``GradScaler`` whose method is on the call stack, as during ``scaler.step(optimizer)``, or None."""
    frames = (frame for frame, _ in traceback.walk_stack(inspect.currentframe()))
    owners = (
        frame.f_locals.get("self") for frame in frames if frame.f_globals.get("__name__") == GradScaler.__module__
    )
    return next((owner for owner in owners if isinstance(owner, GradScaler)), None)


def accepts_flat_params(rule: Rule) -> bool:
    """Return whether the optimizer rule gives the same update on any flat slice of a parameter, as AdamW does."""
    return rule.supports_shard_dim((1,), 0)


def check_not_flattened(rule: Rule, names: Mapping[Tensor, str], unassigned: Collection[Tensor]) -> None:
    """Raise InputError if FSDP1 has flattened a parameter whose original shape the optimizer ``rule`` needs.

    Weight matrices get their own optimizer and weight decay. The user did not classify the ``unassigned`` parameters,
    so only their shapes show which ones are matrices.
    """
    managed = [param for param in names if getattr(param, "_fsdp_flattened", False)]
    # Without sharding, use_orig_params keeps the shapes.
    if any(param.ndim > 1 for param in managed):
        return
    for param in managed:
        if param in unassigned:
            raise InputError(
                f"got {names[param]!r} as a flat shard; expected its original shape, by which {rule.name} finds the "
                f"hidden matrices. {FLATTENED_HINT}"
            )


def check_not_replaced(module: nn.Module, names: Mapping[Tensor, str]) -> None:
    """Raise InputError if all of the optimizer's parameters were replaced in ``module``, e.g. by ``fully_shard``.

    ``names`` maps the optimizer's parameters to their names. Nothing is raised until ``module`` has gradients.
    """
    params = list(module.parameters())
    if names and names.keys().isdisjoint(params) and any(param.grad is not None for param in params):
        raise InputError(
            f"got parameters such as {next(iter(names.values()))!r} that are no longer in the model; expected an "
            "optimizer that is created after fully_shard, or whatever else replaces them"
        )
