"""The warm-up of DDP's communication hooks, during which they all-reduce full gradients."""

from __future__ import annotations

import math
from typing import Any

from simdist.launcher.protocol import ScriptSpec

#: The attribute of a hook's state with the iteration at which its warm-up ends, and the hook's name.
_STARTS = {"start_powerSGD_iter": "PowerSGD", "start_localSGD_iter": "post-local SGD"}
#: The first step has the setup and the second rebuilds DDP's buckets, so the third stands for all later ones.
_RECORDED_STEPS = 3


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
