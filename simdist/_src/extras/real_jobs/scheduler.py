"""A scenario's learning rate schedule as a scheduler that follows the optimizer's count of updates."""

from __future__ import annotations

import sys
import warnings
from typing import Any

from torch.optim.lr_scheduler import LambdaLR

from simdist._src.extras.real_jobs.optimizer_base import RuleOptimizerBase


class UpdateScheduler(LambdaLR):
    """A ``LambdaLR`` that advances once per optimizer update, however often the training loop calls ``step()``.

    Before the first backward pass, every call counts, so that a script can fast-forward the schedule.
    """

    optimizer: RuleOptimizerBase
    #: The number of calls that have fast-forwarded the schedule.
    _skipped_steps = 0

    def step(self, epoch: int | None = None) -> None:
        """Advance by the number of updates since the last call, or go to the step ``epoch``."""
        optimizer = self.optimizer
        updates = optimizer._steps - optimizer._scheduled_steps
        optimizer._scheduled_steps = optimizer._steps
        has_stepped = optimizer._steps or optimizer._has_overflowed
        is_training = has_stepped or any(param.grad is not None for param in optimizer._builder.names)
        if updates > 1:
            warnings.warn(f"got {updates} updates at one rate; expected scheduler.step() after each", stacklevel=1)
        if epoch is not None:
            self.last_epoch = epoch - 1
            self._skipped_steps = 0
        elif is_training:
            _warn_of_repeated_calls(self._skipped_steps)
            self._skipped_steps = 0
        elif self._step_count:
            self._skipped_steps += 1
        for _ in range(updates if is_training and self._step_count and epoch is None else 1):
            super().step()

    def state_dict(self) -> dict[str, Any]:
        """Return the state of the ``LambdaLR``."""
        return {key: value for key, value in super().state_dict().items() if key != "_skipped_steps"}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load the state and ignore earlier updates, such as PyTorch's dummy step that initializes optimizer state."""
        super().load_state_dict(state_dict)
        self._skipped_steps = 0
        self.optimizer._scheduled_steps = self.optimizer._steps


def _warn_of_repeated_calls(calls: int) -> None:
    """Warn if the ``calls`` that fast-forwarded a schedule may include Accelerate's, which look like a script's own."""
    state = sys.modules.get("accelerate.state")
    processes = state.PartialState().num_processes if calls and state is not None and state.is_initialized() else 1
    if processes > 1 and calls % processes == 0:
        warnings.warn(
            f"scheduler: it was fast-forwarded by {calls} steps. After prepare(), Accelerate repeats each call for its "
            f"{processes} processes, so the script may have meant {calls // processes}. Call scheduler.step(updates) "
            "once instead",
            stacklevel=1,
        )
