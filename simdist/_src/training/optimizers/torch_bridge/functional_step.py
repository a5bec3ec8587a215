"""One step of a torch optimizer on one tensor, as a pure function without side effects."""

from __future__ import annotations

import random
import sys
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

import numpy
import torch
from torch import Tensor
from torch.nn import Parameter
from torch.optim import Optimizer
from torch.utils._pytree import tree_map_only

from simdist._src.training.optimizers.torch_bridge.flop_counter import OptimizerFlopCounter
from simdist._src.training.optimizers.torch_bridge.state_snapshots import (
    OptimizerSnapshot,
    restore_snapshot,
    take_snapshot,
)
from simdist._src.worker.counting.work import Work

OptimizerFactory = Callable[[Parameter], Optimizer]


class FunctionalStepResult(NamedTuple):
    """Result of one step: the new parameter values, the optimizer snapshot and the compute costs."""

    x: Tensor
    memory: OptimizerSnapshot
    costs: tuple[Work, ...]


def run_functional_step(
    make: OptimizerFactory,
    x: Tensor,
    grad: Tensor,
    memory: OptimizerSnapshot | None,
    *,
    lr: float,
    made_with: float,
    draws: int,
    by_number: bool = False,
) -> FunctionalStepResult:
    """Run one optimizer step on a copy of ``x``.

    Args:
        make: constructs a new optimizer for a single parameter.
        memory: snapshot from the previous step; None for the first step.
        lr: learning rate of this step. A class that stores a multiple of its learning rate (GrokFastAdamW) gets the
            same multiple of this value.
        made_with: learning rate that ``make`` passes to the constructor.
        draws: seed for all random numbers that the optimizer draws in this step.
        by_number: whether the optimizer is elementwise, in which case elementwise FLOPs are counted only on tensors
            shaped like ``x``.
    """
    p = Parameter(x.detach().clone())
    with isolate_rng(draws, x.device):
        optimizer: Any = make(p)
        (group,) = optimizer.param_groups
        stored_lr = group.get("lr", made_with)
        if memory is not None:
            # Some constructors modify the parameters (Nero), which should happen only in the first step.
            p.data.copy_(x)
            restore_snapshot(optimizer, p, memory)
        elif has_modes(type(optimizer)):
            # Only needed once, because the snapshot preserves the mode.
            optimizer.train()
        group["lr"] = lr if stored_lr == made_with else stored_lr * (lr / made_with)
        p.grad = grad.detach().clone()
        # Reseed, because the constructor runs at every step here and may have drawn random numbers.
        _seed(draws, x.device)
        with OptimizerFlopCounter(x.shape if by_number else None) as count, _allow_fused_kernels(x):
            optimizer.step()
        return FunctionalStepResult(p.detach(), take_snapshot(optimizer, p), tuple(count.costs))


@contextmanager
def _allow_fused_kernels(x: Tensor) -> Iterator[None]:
    """Let ``fused=True`` accept the meta tensors of a plan, which then counts the same kernel as a run."""
    if not x.is_meta:
        yield
        return
    module: Any = sys.modules[Optimizer.__module__]
    list_devices = module._get_fused_kernels_supported_devices
    module._get_fused_kernels_supported_devices = lambda: [*list_devices(), "meta"]
    try:
        yield
    finally:
        module._get_fused_kernels_supported_devices = list_devices


def copy_options(options: dict[str, Any]) -> dict[str, Any]:
    """Copy the containers and tensors in ``options``, which an optimizer keeps in its groups and may change."""
    copied: dict[str, Any] = tree_map_only(Tensor, Tensor.clone, options)
    return copied


def has_modes(torch_class: type[Optimizer]) -> bool:
    """Return whether a class has ``train()`` and ``eval()`` methods that switch between sets of parameters."""
    return callable(getattr(torch_class, "train", None)) and callable(getattr(torch_class, "eval", None))


def compute_eval_params(make: OptimizerFactory, x: Tensor, memory: OptimizerSnapshot) -> Tensor:
    """Return the value of parameter ``x`` after calling ``eval()`` on the optimizer restored from a snapshot.

    Neither ``x`` nor the snapshot ``memory`` is modified.

    Args:
        make: constructs a new optimizer with ``train()`` and ``eval()`` methods for a single parameter.
    """
    p = Parameter(x.detach().clone())
    with isolate_rng(0, x.device):
        optimizer: Any = make(p)
        p.data.copy_(x)
        restore_snapshot(optimizer, p, memory)
        optimizer.eval()
    return p.detach()


@contextmanager
def isolate_rng(draws: int, device: torch.device) -> Iterator[None]:
    """Temporarily seed the global Python, NumPy and torch RNGs and suppress warnings (mostly deprecations)."""
    # Third-party optimizers draw from the global RNGs, including NumPy's legacy one.
    python_state, numpy_state = random.getstate(), numpy.random.get_state()  # noqa: NPY002
    devices = [device] if device.type == "cuda" else []
    try:
        with torch.random.fork_rng(devices), warnings.catch_warnings():
            warnings.simplefilter("ignore")
            _seed(draws, device)
            yield
    finally:
        random.setstate(python_state)
        numpy.random.set_state(numpy_state)  # noqa: NPY002


def _seed(draws: int, device: torch.device) -> None:
    random.seed(draws)
    numpy.random.seed(draws % 2**32)  # noqa: NPY002
    torch.default_generator.manual_seed(draws)
    if device.type == "cuda":
        torch.cuda.manual_seed(draws)
