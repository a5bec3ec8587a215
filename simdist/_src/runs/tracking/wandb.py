"""Weights & Biases integration."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any, ClassVar

from simdist._src.runs.storage.arguments.masking import mask_command
from simdist._src.runs.tracking.tracker import PROJECT, RunMetadata, Tracker, is_successful, trackers


@contextmanager
def _redact_argv() -> Iterator[None]:
    """Hide credentials from W&B, which records ``sys.argv`` when a run starts."""
    original = sys.argv
    sys.argv = mask_command(original)
    try:
        yield
    finally:
        sys.argv = original


@trackers.register("wandb")
class WandB(Tracker):
    """Weights & Biases: logs offline for `wandb sync`, unless WANDB_MODE is set."""

    package: ClassVar[str] = "wandb"

    @_redact_argv()
    def begin(self, run: RunMetadata) -> None:
        import wandb

        self._run = wandb.init(
            project=os.environ.get("WANDB_PROJECT", PROJECT),
            group=run.group or None,
            name=run.name,
            config=dict(run.scenario),
            mode=None if "WANDB_MODE" in os.environ else "offline",
            reinit="create_new",  # Leave any W&B run that the user started untouched.
            # This machine's system metrics do not describe the emulated workers.
            settings=wandb.Settings(console="off", silent=True, x_disable_stats=True),
        )

    def log(self, step: int, seconds: float, numbers: Mapping[str, float]) -> None:
        self._run.log(dict(numbers), step=step)

    def end(self, summary: Mapping[str, Any]) -> None:
        self._run.summary.update(dict(summary))
        self._run.finish(exit_code=0 if is_successful(summary) else 1)
