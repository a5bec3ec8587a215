"""The choice of the calls to replay, and the checks that they stand for the real ones."""

from __future__ import annotations

import functools
from collections import deque
from collections.abc import Callable, Hashable
from dataclasses import replace
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import nn
from torch.optim import Optimizer

from simdist._src.clock.communication.descriptors import ComputeOp, StepOps
from simdist._src.extras.launcher.fast_forward.observation import Observation, watch_backward
from simdist._src.extras.launcher.fast_forward.tape import ComputeBuffer, Tape
from simdist._src.extras.launcher.protocol import LATE_PARTIAL_BACKWARD
from simdist._src.extras.launcher.rank.call_signature import NotRepeatableError, describe_call
from simdist._src.extras.launcher.rank.context import RankContext

#: Calls are recorded once this many steps in a row have had equal backward passes.
_EQUAL_STEPS = 8
#: One step in this many runs in full as a check. A prime does not keep meeting the same step of a period.
_CHECK_INTERVAL = 97
#: New tapes get this many steps to reproduce one that ran in full, because the first may happen to log or evaluate.
_MAX_TRIALS = 3
#: A module with more distinct signatures has arguments that never repeat.
_MAX_TAPES = 16
#: Optimizers whose updates have no FLOPs, and change nothing that has data but their step counters.
_SKIPPED_OPTIMIZERS = (torch.optim.SGD, torch.optim.Adam, torch.optim.AdamW)
_REPLAY_NOTE = f"equal passes were replayed, and checked every {_CHECK_INTERVAL} steps"
_REMEDY = "--set launch.fast_forward=false runs every step in full"


class PassReplayer:
    """Replays the outermost calls of modules that have given the same tape in two steps.

    Attributes:
        has_replayed: Whether the current step has replayed a call.
    """

    def __init__(self, context: RankContext) -> None:
        self._context = context
        self._is_enabled = context.spec.shapes_only and context.spec.fast_forward
        self._buffer: ComputeBuffer | None = None
        self._backward_flops = deque[float](maxlen=_EQUAL_STEPS)
        #: The tapes of each module by signature, or None if it cannot be replayed.
        self._tapes: WeakKeyDictionary[nn.Module, dict[Hashable, Tape] | None] = WeakKeyDictionary()
        self._observations: list[Observation] = []
        #: For each optimizer that does not communicate, the IDs of the parameters of its last update, and its cost.
        self._updates = WeakKeyDictionary[Optimizer, tuple[list[int], list[ComputeOp]]]()
        #: The distinct steps so far, by their operations without rounding errors.
        self._known: dict[Hashable, StepOps] = {}
        self._seen_in_full: set[Hashable] = set()
        #: The steps that have replayed new tapes, as long as none has equaled a step that ran in full.
        self._suspects: list[int] = []
        #: The number of collectives and messages up to the current step, and in the last step that ran in full.
        self._posted = self._usual_calls = 0
        self.has_replayed = self._is_unchecked = self._runs_in_full = self._is_observing = False
        self._notes: dict[str, None] = {}

    def end_step(self, waves: StepOps, step: int) -> StepOps:
        """Check the step that has ended, and return its operations, without the rounding errors of a replay."""
        if not self._is_enabled:
            return waves
        key = _round_step(waves)
        is_new = key not in self._known
        calls = self._context.hub.posted - self._posted
        self._posted += calls
        if not self.has_replayed:
            self._usual_calls = calls
            self._seen_in_full.add(key)
        elif key in self._seen_in_full:
            self._is_unchecked = False
            self._suspects.clear()
        elif self._is_unchecked and calls <= self._usual_calls:  # with more, it is a synchronization
            self._suspects.append(step)
            self._is_enabled = len(self._suspects) < _MAX_TRIALS
        while self._observations:
            self._keep_tape(self._observations.pop(), step)
        # A new kind of step may leave state behind, such as an outer momentum, which raises the next step's memory.
        self._runs_in_full = is_new or step % _CHECK_INTERVAL == 0 or step + 1 == self._context.spec.max_steps
        self.has_replayed = False
        if self._buffer is None:
            self._start_if_steady(waves)
        return self._known.setdefault(key, waves)

    def before_backward(
        self, roots: Any = (), grads: Any = (), keeps_graph: bool = True, creates_graph: bool = False, inputs: Any = ()
    ) -> None:
        """Prepare for a backward pass, given the arguments of autograd's engine."""
        if keeps_graph or inputs or not all(isinstance(x, torch.Tensor) for x in roots):
            # A tape stands for one whole pass.
            if _REPLAY_NOTE in self._notes:  # the graph may also be that of an earlier step
                self._context.hub.abandon(LATE_PARTIAL_BACKWARD)
            self._is_enabled = False
        elif self._observations and self._is_enabled:
            watch_backward(roots, self._observations)

    def wrap_update(self, step: Callable[..., Any]) -> Callable[..., Any]:
        """Return an optimizer's ``step``, which only counts an elementwise update in a step that was replayed."""

        @functools.wraps(step)
        def update(optimizer: Optimizer, *args: Any, **kwargs: Any) -> Any:
            can_skip = type(optimizer) in _SKIPPED_OPTIMIZERS and not _has_hooks(optimizer)
            if not can_skip or args or kwargs or self._buffer is None:
                return step(optimizer, *args, **kwargs)
            params = [x for group in optimizer.param_groups for x in group["params"] if x.grad is not None]
            states = [optimizer.state.get(x, {}) for x in params]
            updated, ops = self._updates.get(optimizer, ([], []))
            if self.has_replayed and params and list(map(id, params)) == updated:
                with self._context.meter.pause():
                    for state in states:
                        if "step" in state:
                            state["step"] += 1
                self._buffer.add(ops)
                return None
            posted = self._context.hub.posted
            has_state = all(states)
            result = step(optimizer)
            if has_state and self._context.hub.posted == posted:
                self._updates[optimizer] = list(map(id, params)), self._buffer.read()
            return result

        return update

    def list_notes(self) -> list[str]:
        """Return what was assumed, and where a check has failed."""
        notes = list(self._notes)
        if steps := ", ".join(map(str, self._suspects)):
            notes.append(f"these replayed steps may be wrong, because they equal none that ran in full: {steps}")
        return [f"{note}; {_REMEDY}" for note in notes]

    def _start_if_steady(self, waves: StepOps) -> None:
        flops = sum(op.flops for wave in waves for op in wave if isinstance(op, ComputeOp) and op.purpose == "backward")
        self._backward_flops.append(flops)
        if self._backward_flops.count(flops) < _EQUAL_STEPS:
            return
        self._buffer = ComputeBuffer(self._context)
        self._intercept_calls()

    def _keep_tape(self, observation: Observation, step: int) -> None:
        module = observation.module
        if (tapes := self._tapes.setdefault(module, {})) is None:
            return
        tape = observation.finish()
        earlier = tapes.get(observation.key, tape)
        if tape is not None and earlier is not None and tape == earlier and len(tapes) < _MAX_TAPES:
            tapes[observation.key] = earlier
            earlier.is_confirmed |= earlier.step != tape.step
            return
        self._tapes[module] = None
        if earlier is not None and earlier.replays and tape != earlier:
            self._is_enabled = False
            self._notes.setdefault(
                f"up to {_CHECK_INTERVAL} steps before step {step} may be wrong, because {type(module).__name__} has "
                "changed while its passes were replayed"
            )

    def _intercept_calls(self) -> None:
        """Put :meth:`_run_forward` between a module's hooks, with which FSDP communicates, and its ``forward``."""
        modules: Any = nn.Module
        call = modules.__call__

        def call_intercepted(module: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
            if not self._is_candidate(module):
                return call(module, *args, **kwargs)
            attributes = vars(module)
            own = {"forward": attributes["forward"]} if "forward" in attributes else {}

            def restore() -> None:
                if attributes.get("forward") is forward:
                    del attributes["forward"]
                    attributes.update(own)

            @functools.wraps(module.forward)
            def forward(*args: Any, **kwargs: Any) -> Any:
                restore()
                return self._run_forward(module, args, kwargs)

            attributes["forward"] = forward
            try:
                return call(module, *args, **kwargs)
            finally:
                restore()

        modules.__call__ = call_intercepted

    def _is_candidate(self, module: nn.Module) -> bool:
        context = self._context
        if self._is_observing or not (self._is_enabled and module._modules and isinstance(module, Hashable)):
            return False
        if isinstance(module, torch.jit.ScriptModule):
            return False
        trains = torch.is_grad_enabled() and context.meter.purpose == "forward" and context.hub.is_main_thread
        # Activation checkpointing around a replay would find nothing to recompute.
        is_checkpointed = torch._C._autograd._top_saved_tensors_default_hooks(True) is not None
        return trains and not is_checkpointed and self._tapes.get(module, {}) is not None

    def _run_forward(self, module: nn.Module, args: Any, kwargs: Any) -> Any:
        assert self._buffer is not None
        signature = None
        # The module's hooks may have ended a step.
        if self._is_candidate(module):
            try:
                with self._context.meter.pause():
                    signature = describe_call(module, args, kwargs)
            except NotRepeatableError:
                self._tapes[module] = None
        if signature is None:
            return module.forward(*args, **kwargs)
        tape = (self._tapes.get(module) or {}).get(tuple(signature.items))
        if tape is not None and tape.is_confirmed and not self._runs_in_full:
            self._notes[_REPLAY_NOTE] = None
            self._is_unchecked |= not tape.replays
            self.has_replayed = True
            return tape.replay(signature.tensors, self._buffer)
        self._observations.append(observation := Observation(module, signature, self._buffer))
        self._is_observing = True
        try:
            return observation.run(module.forward, args, kwargs, signature.tensors)
        finally:
            self._is_observing = False


def _has_hooks(optimizer: Optimizer) -> bool:
    """Return whether an optimizer has hooks, in which case the meter follows its operators."""
    return bool(optimizer._optimizer_step_pre_hooks or optimizer._optimizer_step_post_hooks)


def _round_step(waves: StepOps) -> Hashable:
    """Return a key that does not depend on the order in which a step's FLOPs were summed."""
    return tuple(_round_op(op) if isinstance(op, ComputeOp) else op for wave in waves for op in wave)


@functools.lru_cache(maxsize=4096)
def _round_op(op: ComputeOp) -> Hashable:
    return replace(op, flops=0.0, operators=None), *(f"{total:.11e}" for total in (op.flops, *(op.operators or ())))
