"""The division of a script's run into steps, and the metrics of each.

A step contains an optimizer update and whatever follows it, such as logging, evaluation or an outer synchronization.
It ends when the next training pass begins: at a module's forward pass with gradients enabled, or at a message of
``torch.distributed.pipelining``, with which a later stage begins. A script that calls no module ends its step with the
update, and its metrics count for that step until the graph of the next backward pass begins. Without an optimizer, a
step ends when the next pass finds that the weights have changed.
"""

from __future__ import annotations

import functools
import math
import os
import threading
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from typing import Any, NamedTuple, SupportsFloat

import torch
from torch.nn.modules.module import register_module_forward_pre_hook
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from simdist._src.clock.communication.descriptors import StepOps
from simdist._src.clock.communication.event_log import WARMUP_COLUMN
from simdist._src.extras.launcher.fast_forward.replayer import PassReplayer
from simdist._src.extras.launcher.protocol import ScriptSpec, StepLimitReached, StepRecord
from simdist._src.extras.launcher.rank.compiled_regions import iter_nodes_since
from simdist._src.extras.launcher.rank.context import RankContext
from simdist._src.extras.launcher.rank.operator_counter import hide_traffic
from simdist._src.extras.launcher.rank.weight_watcher import WeightWatcher

#: Number of recent distinct steps that are sent only once.
_MAX_STRUCTURES = 64
#: The attribute of a hook's state with the iteration at which its warm-up ends, and the hook's name.
_STARTS = {"start_powerSGD_iter": "PowerSGD", "start_localSGD_iter": "post-local SGD"}
#: The first step has the setup and the second rebuilds DDP's buckets, so the third stands for all later ones.
_RECORDED_STEPS = 3
#: Optimizers whose ``step`` is a few elementwise kernels over all parameters on a GPU.
_ELEMENTWISE_OPTIMIZERS: tuple[Any, ...] = (torch.optim.SGD, torch.optim.Adam, torch.optim.AdamW, torch.optim.RMSprop)
_count_autograd_nodes: Callable[[], int] = torch._C._autograd._get_sequence_nr


class _Report(NamedTuple):
    """One value of a metric, and the number of autograd nodes that preceded it."""

    name: str
    value: float
    nodes: int


class StepTracker:
    """Sends each of a rank's steps to the driver when it ends.

    Attributes:
        steps: The number of steps sent.
        has_updated: Whether the current step has had its optimizer update.
    """

    def __init__(self, context: RankContext) -> None:
        self._context = context
        self._metrics: list[_Report] = []
        self._late_metrics: list[_Report] = []
        self._nodes_at_backward = 0
        #: The number of autograd nodes when an update last ended a step, and the metrics that preceded the update.
        self._nodes_at_update: int | None = None
        self._early_names: set[str] = set()
        #: Whether a loss that preceded the first update has also followed one, and was counted for the next step.
        self._may_be_late = False
        self._structures: dict[StepOps, int] = {}
        self.has_updated = self._explicit = self._uses_modules = self._stopped = False
        self.steps = self._updates = self._skipped = self._backwards = 0
        #: For each optimizer that has updated in the latest step, the number of backward passes up to then.
        self._optimizers: dict[int, int] = {}
        #: The number of backward passes up to the last step's end, and the distinct numbers per step after the first.
        self._earlier_backwards = 0
        self._backwards_per_step: set[int] = set()
        #: The outermost optimizer that is running, unless it is waiting for its closure.
        self._running: Optimizer | None = None
        self._update = ExitStack()
        self._forward_hook: RemovableHandle | None = None
        self._warmup = HookWarmup(context.spec)
        self._weights = WeightWatcher(context)
        self._replayer = PassReplayer(context)
        self.claim()

    def claim(self) -> None:
        """Track the calling thread. Data loaders also run modules, in other threads and in forked processes."""
        self._owner = os.getpid(), threading.get_ident()

    def release(self) -> None:
        """Track no thread."""
        self._owner = 0, 0

    def install(self) -> None:
        """Observe all optimizers, gradient scalers, modules and backward passes."""
        optimizer: Any = Optimizer
        scaler: Any = torch.GradScaler
        autograd: Any = torch.autograd
        add_hooks = optimizer.profile_hook_step
        run_backward = autograd._engine_run_backward

        def count_backward(*args: Any, **kwargs: Any) -> Any:
            if self._context.meter.purpose == "backward":
                return run_backward(*args, **kwargs)
            self._before_backward(*args[:1])
            self._backwards += 1
            self._replayer.before_backward(*args[:5])
            result = run_backward(*args, **kwargs)
            self._nodes_at_backward = _count_autograd_nodes()
            if self._is_owner and self._weights.remember():
                self._watch_forward()
            return result

        def wrap_step(step: Callable[..., Any]) -> Callable[..., Any]:
            self._weights.expects_optimizer = True
            return self._wrap_update(add_hooks(step))

        # Unlike torch's global hooks, a wrapper also learns that an update has raised.
        optimizer.profile_hook_step = staticmethod(wrap_step)
        for kind in _ELEMENTWISE_OPTIMIZERS:
            if "step" in vars(kind):
                kind.step = self._wrap_elementwise(self._replayer.wrap_update(kind.step))
        scaler.step = self._wrap_scaler(scaler.step)
        autograd._engine_run_backward = count_backward
        self._context.before_message = self._end_if_updated
        self._context.on_comm_hook = self._warmup.watch
        self._watch_forward()

    def log(self, metrics: Mapping[str, SupportsFloat], end_step: bool = False) -> None:
        """Add to the current step's metrics; see :func:`simdist.log`."""
        if os.getpid() != self._owner[0]:
            return
        for name, value in metrics.items():
            is_late = self._is_late(name)
            if self._backwards and _count_autograd_nodes() == self._nodes_at_update:
                self._may_be_late |= name == "train_loss" and not is_late
            with self._context.skip_recording(), hide_traffic():
                number = _read_number(value)
            if is_late:  # reading a DTensor creates an autograd node
                self._nodes_at_update = _count_autograd_nodes()
            if name == "lr" or not self._context.spec.shapes_only:  # any other may come from a placeholder
                reports = self._late_metrics if is_late else self._metrics
                reports.append(_Report(name, number, _count_autograd_nodes()))
        if end_step:
            self._weights.defer_to_script()
            # Before the first such call, the update may have ended this step already.
            ended = self.steps > 0 and not (self._explicit or self._uses_modules or self._has_run_backward)
            self._explicit = True
            self.has_updated = not ended
            self._advance()

    def end_step(self) -> None:
        """Send what has been recorded since the last step ended. Without an update, it continues that step."""
        context = self._context
        self._take_own_update()  # the script's last
        waves = context.recorder.end_step()
        if self.has_updated:
            waves = self._replayer.end_step(waves, self.steps + 1)
        with context.meter.pause():
            for fetch, call in list(context.unfetched.items()):
                if call.op == "send":  # frees its buffer, even if the script never waits
                    fetch()
            if is_new := (structure := self._structures.get(waves, -1)) < 0:
                if len(self._structures) == _MAX_STRUCTURES:
                    self._structures.clear()
                structure = self._structures[waves] = len(self._structures)
            metrics = _average(self._metrics)
            if self.has_updated and (stands_for := self._warmup.end_step()):
                metrics[WARMUP_COLUMN] = float(stands_for)
            record = StepRecord(context.rank, structure, waves if is_new else None, metrics, self.has_updated)
            late = _average(self._late_metrics)
            caveats = context.meter.end_step(is_new)
            context.hub.send(record._replace(caveats=caveats, is_cleanup=self._stopped, late_metrics=late))
        if self.has_updated and self.steps:
            self._backwards_per_step.add(self._backwards - self._earlier_backwards)
        if self._nodes_at_update is not None and not (self.has_updated or self._has_run_backward):
            self._may_be_late |= "train_loss" in self._early_names and "train_loss" in metrics
        # Without autograd, only the first step shows which metrics precede the update.
        if self.has_updated and (self._backwards or not self.steps):
            self._early_names = {report.name for report in self._metrics}
        self._metrics.clear()
        self._late_metrics.clear()
        self._nodes_at_update = None
        self.steps += self.has_updated
        self.has_updated = False
        self._earlier_backwards = self._backwards

    def list_notes(self) -> list[str]:
        """Return the reasons for which the recorded steps may not be the script's."""
        notes = [*self._warmup.list_notes(self.steps), *self._weights.list_notes(), *self._replayer.list_notes()]
        counts = self._backwards_per_step - {0}
        if self._stopped:
            notes.append(
                f"--max-steps ended the script after {self.steps} steps, so rarer communication, such as an outer "
                "synchronization, is not included"
            )
        if self._may_be_late and not (self._explicit or self._uses_modules):
            notes.append(
                "the losses may be one step late, because one was reported before the first update and others after "
                "an update; report no initial loss, or call simdist.log(loss=..., end_step=True)"
            )
        if self._skipped:
            notes.append(f"GradScaler skipped {self._skipped} updates, which count as steps")
        if len(counts) > 1 and not self._explicit:
            notes.append(
                f"steps have between {min(counts)} and {max(counts)} backward passes; if the script skips updates, "
                "call simdist.log(end_step=True) in every iteration"
            )
        return notes

    @property
    def _is_owner(self) -> bool:
        return (os.getpid(), threading.get_ident()) == self._owner

    @property
    def _has_run_backward(self) -> bool:
        return self._backwards > self._earlier_backwards

    def _is_late(self, name: str) -> bool:
        """Return whether a metric belongs to the step that an update has just ended."""
        return _count_autograd_nodes() == self._nodes_at_update and name not in self._early_names

    def _before_backward(self, roots: Iterable[Any] = ()) -> None:
        """End a step that had no optimizer. Without modules, divide the metrics where the graph of ``roots`` began."""
        if self._uses_modules or not self._is_owner:
            self._find_own_update()
        elif self._take_own_update():
            self._exit_if_stopped()
            self._metrics, following = self._split_metrics(roots, set())
            self._advance()
            self._metrics = following
        elif self._nodes_at_update is not None and not self._has_run_backward:
            settled = self._early_names | {report.name for report in self._late_metrics}
            late, self._metrics = self._split_metrics(roots, settled)
            self._late_metrics += late

    def _split_metrics(self, roots: Iterable[Any], kept: set[str]) -> tuple[list[_Report], list[_Report]]:
        """Return the reports that precede the graph of ``roots`` and whose names are not ``kept``, and the others."""
        if all(report.name in kept for report in self._metrics):
            return [], self._metrics
        ends = (root.grad_fn if isinstance(root, torch.Tensor) else root.node for root in roots)  # tensors or edges
        since = self._nodes_at_backward
        start = min((node._sequence_nr() for node in iter_nodes_since(ends, since)), default=since)
        before: list[_Report] = []
        others: list[_Report] = []
        for report in self._metrics:
            (before if report.nodes <= start and report.name not in kept else others).append(report)
        return before, others

    def _watch_forward(self) -> None:
        # The hook is removed after its first call, because a global hook slows down every module.
        self._forward_hook = self._forward_hook or register_module_forward_pre_hook(self._before_forward)

    def _before_forward(self, module: torch.nn.Module, args: Any) -> None:
        # Activation checkpointing also runs modules in the backward pass.
        trains = torch.is_grad_enabled() and self._context.meter.purpose == "forward"
        if trains and self._forward_hook is not None and self._is_owner:
            self._exit_if_stopped()
            self._forward_hook.remove()
            self._forward_hook = None
            self._uses_modules = True
            self._end_if_updated()

    def _take_own_update(self) -> bool:
        """Record an update that the script has made without an optimizer, and return whether there was one."""
        if self._running is not None or not self._is_owner or not self._weights.find_update():
            return False
        self.has_updated = True
        return True

    def _find_own_update(self) -> None:
        if self._take_own_update():
            self._exit_if_stopped()
            self._advance()

    def _end_if_updated(self) -> None:
        self._find_own_update()
        if self.has_updated and not self._explicit and self._running is None:
            self._advance()

    def _advance(self) -> None:
        """End the step, and the script if that was its last."""
        self.end_step()
        counted = self.steps - (self._warmup.steps if self._warmup.is_shortened else 0)
        if counted == self._context.spec.max_steps and not self._stopped:
            self._stopped = True
            self._watch_forward()
            raise StepLimitReached

    def _exit_if_stopped(self) -> None:
        if self._stopped:  # the script has caught the exit, and trains on
            os._exit(0)

    def _wrap_update(self, step: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(step)
        def update(optimizer: Optimizer, *args: Any, **kwargs: Any) -> Any:
            if self._running is not None or not self._is_owner:  # a wrapper has called another optimizer
                return step(optimizer, *args, **kwargs)
            if args and _is_closure(args[0]):
                args = (self._wrap_closure(args[0]), *args[1:])
            elif _is_closure(kwargs.get("closure")):
                kwargs["closure"] = self._wrap_closure(kwargs["closure"])
            with self._update:
                self._update.enter_context(self._record_update(optimizer))
                result = step(optimizer, *args, **kwargs)
            self._after_update(optimizer)
            return result

        return update

    def _wrap_elementwise(self, step: Callable[..., Any]) -> Callable[..., Any]:
        """Time torch's own ``step`` as on a GPU, whatever a subclass, a wrapper or a hook does around it."""

        @functools.wraps(step)
        def update(optimizer: Optimizer, closure: Callable[[], Any] | None = None) -> Any:
            if self._running is None or not self._is_owner:
                return step(optimizer, closure)
            with torch.enable_grad():
                loss = None if closure is None else closure()
            self._context.recorder.flush()
            with self._context.meter.watch_update(optimizer):
                step(optimizer)
                self._context.recorder.flush()
            return loss

        return update

    def _wrap_closure(self, closure: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(closure)
        def run_passes(*args: Any, **kwargs: Any) -> Any:
            if (optimizer := self._running) is None:
                return closure(*args, **kwargs)
            self._update.close()
            try:
                return closure(*args, **kwargs)
            finally:
                self._update.enter_context(self._record_update(optimizer))

        return run_passes

    def _wrap_scaler(self, step: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(step)
        def update_if_finite(scaler: torch.GradScaler, optimizer: Optimizer, *args: Any, **kwargs: Any) -> Any:
            updates = self._updates
            result = step(scaler, optimizer, *args, **kwargs)
            if self._updates == updates and self._running is None and self._is_owner:
                self._skipped += isinstance(optimizer, Optimizer)  # the updates of other classes are never seen
                self._after_update(optimizer)
            return result

        return update_if_finite

    @contextmanager
    def _record_update(self, optimizer: Optimizer) -> Iterator[None]:
        """Attribute the computation and communication within the block to an optimizer."""
        meter = self._context.meter
        recorder = self._context.recorder
        recorder.flush()
        outer = meter.purpose, meter.method
        meter.purpose = "optimizer"
        meter.method = type(optimizer).__name__.lower()
        self._running = optimizer
        try:
            yield
        finally:
            self._running = None
            recorder.flush()
            meter.purpose, meter.method = outer

    def _after_update(self, optimizer: Optimizer) -> None:
        self._exit_if_stopped()
        self._updates += 1
        self._nodes_at_update = None
        self._weights.defer_to_optimizer()
        has_lr = any(report.name == "lr" for report in self._metrics)
        if not has_lr and (lr := optimizer.param_groups[0].get("lr")) is not None:
            self.log({"lr": lr})
        if self._explicit:
            return
        previous = self._optimizers.get(id(optimizer))
        if self._uses_modules and self.has_updated and previous is not None and previous < self._backwards:
            # A whole pass went by without a module, as with TorchScript. It stays in the step before.
            self._advance()
        if self._uses_modules:
            continues = self.has_updated
        else:
            continues = self.steps > 0 and previous is None and not self._has_run_backward
        if not continues:
            self._optimizers.clear()
        self._optimizers[id(optimizer)] = self._backwards
        self.has_updated = self._uses_modules or not continues
        if self._uses_modules:
            self._watch_forward()
        else:
            self._advance()
            self._nodes_at_update = _count_autograd_nodes()


def _is_closure(value: object) -> bool:
    return callable(value) and not isinstance(value, torch.nn.Module)


def _read_number(value: Any) -> float:
    """Convert a number or a one-element tensor, without the host synchronization that ``item()`` would record."""
    if not isinstance(value, torch.Tensor):
        return float(value)
    whole: Any = value.detach()
    return float((whole.full_tensor() if hasattr(whole, "full_tensor") else whole).reshape(()).tolist())


def _average(reports: Iterable[_Report]) -> dict[str, float]:
    columns = defaultdict(list)
    for name, value, _ in reports:
        columns[name].append(value)
    return {name: _mean(values) for name, values in columns.items()}


def _mean(values: list[float]) -> float:
    return math.fsum(values) / len(values) if all(map(math.isfinite, values)) else sum(values)


class HookWarmup:
    """Follows the states of a rank's hooks. On placeholders, it shortens PowerSGD's warm-up to reach compression.

    Attributes:
        steps: The number of warm-up steps that have run.
    """

    def __init__(self, spec: ScriptSpec) -> None:
        self._may_shorten = spec.shapes_only and spec.max_steps is not None
        self._states: list[tuple[Any, str]] = []
        #: The iterations that were left when the current step began.
        self._left = 0
        self._skipped = 0
        self.steps = 0

    def watch(self, state: Any) -> None:
        """Follow the state of a hook, if it has a warm-up."""
        self._states += [(state, name) for name in _STARTS if hasattr(state, name) and hasattr(state, "iter")]
        self._left = self._count_left()

    @property
    def is_shortened(self) -> bool:
        """Whether ``max_steps`` counts only the steps after the warm-up. Post-local SGD has a second counter."""
        return self._may_shorten and {name for _, name in self._states} == {"start_powerSGD_iter"}

    def end_step(self) -> int:
        """Return the number of warm-up steps that the step which has ended stands for, or 0 after the warm-up."""
        iterations = self._left - self._count_left()
        skipped = 0
        self.steps += iterations > 0
        if iterations > 0 and self.is_shortened and self.steps == _RECORDED_STEPS:
            self._skipped = skipped = math.ceil(self._count_left() / iterations)
            for state, _ in self._states:
                state.iter += skipped * iterations
        self._left = self._count_left()
        return (iterations > 0) + skipped

    def list_notes(self, steps: int) -> list[str]:
        """Return what became of the warm-up in a launch of ``steps`` steps."""
        if not self.steps:
            return []
        state, attribute = self._states[0]
        subject = f"the warm-up of {_STARTS[attribute]} ({attribute}={getattr(state, attribute)})"
        if steps <= self.steps:
            return [f"the launch ended during {subject}, so its bytes and times are those of plain DDP"]
        shortened = f"was shortened to {self.steps} steps, and " if self._skipped else ""
        return [f"{subject} {shortened}is not part of the steady steps"]

    def _count_left(self) -> int:
        return int(max([0, *(getattr(state, name) - state.iter for state, name in self._states)]))
