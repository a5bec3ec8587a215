"""The division of a script's run into steps, and the metrics of each.

A step contains an optimizer update and whatever follows it, such as logging, evaluation or an outer synchronization.
It ends when the next training pass begins: at a module's forward pass with gradients enabled, or at a message of
``torch.distributed.pipelining``, with which a later stage begins. A script that calls no module ends its step with the
update.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Mapping
from contextlib import ExitStack
from typing import Any, SupportsFloat

import torch
from torch.nn.modules.module import register_module_forward_pre_hook
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook
from torch.utils.hooks import RemovableHandle

from simdist.communication.descriptors import StepOps
from simdist.launcher.protocol import StepRecord
from simdist.launcher.rank.context import RankContext
from simdist.program.state_serialization import iter_tensors

#: Number of recent distinct steps that are sent only once.
_MAX_STRUCTURES = 64


class StepTracker:
    """Sends each of a rank's steps to the driver when it ends."""

    def __init__(self, context: RankContext) -> None:
        self._context = context
        self._metrics: dict[str, list[float]] = defaultdict(list)
        self._structures: dict[StepOps, int] = {}
        self._updated = self._explicit = self._uses_modules = False
        self._depth, self._outer_phase = 0, ("forward", "")
        self._forward_hook: RemovableHandle | None = None
        self._update = ExitStack()

    def install(self) -> None:
        """Register the hooks on all optimizers and modules."""
        register_optimizer_step_pre_hook(self._before_update)
        register_optimizer_step_post_hook(self._after_update)
        self._context.before_message = self._before_message
        self._watch_forward()

    def log(self, metrics: Mapping[str, SupportsFloat], end_step: bool = False) -> None:
        """Add to the current step's metrics; see :func:`simdist.log`."""
        for name, value in metrics.items():
            self._metrics[name].append(_read_number(value))
        if end_step:
            self._explicit = self._updated = True
            self.end_step()

    def end_step(self) -> None:
        """Send what has been recorded since the last step ended."""
        context = self._context
        waves = context.recorder.end_step()
        with context.meter.pause():
            for fetch, call in list(context.unfetched.items()):
                if call.op == "send":  # frees its buffer, even if the script never waits
                    fetch()
            if is_new := waves not in self._structures:
                if len(self._structures) == _MAX_STRUCTURES:
                    self._structures.clear()
                self._structures[waves] = len(self._structures)
            metrics = {name: _mean(values) for name, values in self._metrics.items()}
            context.hub.send(
                StepRecord(context.rank, self._structures[waves], waves if is_new else None, metrics, self._updated)
            )
        self._metrics.clear()
        self._updated = False

    @property
    def has_updated(self) -> bool:
        """Whether the current step has had its optimizer update."""
        return self._updated

    def _watch_forward(self) -> None:
        # The hook is removed after its first call, because a global hook slows down every module.
        self._forward_hook = self._forward_hook or register_module_forward_pre_hook(self._before_forward)

    def _before_forward(self, module: torch.nn.Module, args: Any) -> None:
        if self._forward_hook is not None and torch.is_grad_enabled() and not self._depth:
            self._forward_hook.remove()
            self._forward_hook, self._uses_modules = None, True
            self._end_if_updated()

    def _before_message(self) -> None:
        if not self._depth:
            self._end_if_updated()

    def _end_if_updated(self) -> None:
        if self._updated and not self._explicit:
            self.end_step()

    def _before_update(self, optimizer: torch.optim.Optimizer, args: Any, kwargs: Any) -> None:
        meter = self._context.meter
        self._context.recorder.flush()
        if not self._depth:
            self._outer_phase = meter.purpose, meter.method
            meter.purpose, meter.method = "optimizer", type(optimizer).__name__.lower()
        self._depth += 1
        if all(x is None for x in (*args[1:], *kwargs.values())):  # a closure would run the model
            self._update.enter_context(meter.watch_update(optimizer))

    def _after_update(self, optimizer: torch.optim.Optimizer, args: Any, kwargs: Any) -> None:
        self._update.close()
        self._depth -= 1
        if self._depth:  # a wrapper has called another optimizer
            return
        meter = self._context.meter
        params = [x for group in optimizer.param_groups for x in group["params"] if x.grad is not None]
        state = (x for param in params for x in iter_tensors(optimizer.state.get(param)) if x.ndim)
        # The least that any update moves: it reads gradients, and reads and writes parameters and state.
        meter.add_update(3 * sum(map(_count_local_bytes, params)) + 2 * sum(map(_count_local_bytes, state)))
        self._context.recorder.flush()
        meter.purpose, meter.method = self._outer_phase
        if "lr" not in self._metrics and (lr := optimizer.param_groups[0].get("lr")) is not None:
            self.log({"lr": lr})
        if self._explicit:
            return
        self._updated = True
        if self._uses_modules:
            self._watch_forward()
        else:
            self.end_step()


def _read_number(value: Any) -> float:
    """Convert a number or a one-element tensor, without the host synchronization that ``item()`` would record."""
    if not isinstance(value, torch.Tensor):
        return float(value)
    whole: Any = value.detach()
    return float((whole.full_tensor() if hasattr(whole, "full_tensor") else whole).reshape(()).tolist())


def _count_local_bytes(x: Any) -> int:
    local = getattr(x, "_local_tensor", x)
    return int(local.numel() * local.element_size())


def _mean(values: list[float]) -> float:
    return math.fsum(values) / len(values) if all(map(math.isfinite, values)) else sum(values)
