"""The run folder of a launched script, which is kept up to date so that killing the command loses few steps.

Besides a run's fields, the summary has ``step_seconds``, ``steady_means``, ``communication`` and
``eager_calls_per_step``, which are means over ``steady_steps``. ``has_steps`` is false if no update was seen.
``isolated_groups`` appears if ``--max-steps`` came before all ranks synchronized, ``idle_wrappers`` if DDP or FSDP
reduced no gradient, and ``background_bytes`` is a rank's input to the collectives of other threads.
"""

from __future__ import annotations

import copy
import math
import time
from contextlib import suppress
from typing import Any

from simdist._src.base.errors import InputError, RunError
from simdist._src.extras.launcher.driver.caveats import review_first_step, summarize_caveats
from simdist._src.extras.launcher.driver.host_limit import count_eager_calls
from simdist._src.extras.launcher.driver.record import LaunchRecord
from simdist._src.extras.launcher.protocol import StepRecord
from simdist._src.runs.folder import summarize_run
from simdist._src.runs.retime.launch_headline import count_isolated_groups, summarize_steps
from simdist._src.runs.scenario.launch_settings import LaunchSettings
from simdist._src.runs.storage.atomic import is_disk_full
from simdist._src.runs.storage.operation_log import write_program
from simdist._src.runs.storage.perfetto import PerfettoTrace
from simdist._src.runs.storage.recorder import Recorder
from simdist._src.runs.storage.steady_steps import SteadySteps, count_warmup_steps
from simdist._src.runs.timing_builders import build_link_traffic

#: The least number of seconds between saves, and the largest fraction of the time that they may take.
SAVE_SECONDS, SAVE_SHARE = 2.0, 0.03
#: A save of a run with at most this many waves simulates it again, to include the two steps that are not final.
MAX_REPLAYED_WAVES = 5000
_RUNNING_NOTE = "these steps were saved during the launch, which is still running or was killed"


class LaunchFolder:
    """Records a launch's steps and writes them to the folder of ``recorder``.

    Attributes:
        has_steps: Whether any rank has had an update or has ended a step itself.
    """

    def __init__(self, recorder: Recorder, record: LaunchRecord, settings: LaunchSettings) -> None:
        self.recorder, self.record, self.settings, self.has_steps = recorder, record, settings, False
        self._history: list[StepRecord] | None = []
        self._saved_steps, self._due, self._interval = 0, math.inf, SAVE_SECONDS

    def add(self, step: StepRecord) -> None:
        """Record one rank's step."""
        self.has_steps |= step.trains
        self.record.add(step)
        if self._history is not None:
            self._history.append(step)
            if sum(map(len, self.record.log.wave_indices)) > MAX_REPLAYED_WAVES:
                self._history = None
        self._due = min(self._due, time.monotonic() + self._interval)

    def save_if_due(self) -> None:
        """Save the steps so far as those of an interrupted run, if enough time has passed since the last save."""
        if time.monotonic() < self._due:
            return
        started, is_first = time.thread_time(), not self._saved_steps
        with suppress(OSError, InputError, RunError):  # the script goes on, and the last save reports the problem
            recorder, record = self.recorder, self.record
            if self._history is not None:
                recorder = copy.copy(recorder)
                recorder.replace_rows([], [])
                record = LaunchRecord(self.settings, recorder.step)
                for step in self._history:
                    record.add(step)
                record.finish(complete=False)
                recorder.steps[: len(self.recorder.steps)] = self.recorder.steps
                for row in recorder.steps[len(self.recorder.steps) :]:
                    row["wall_seconds"] = self.record.wall_seconds
            if len(recorder.steps) > self._saved_steps:
                self._write(recorder, record, {"status": "interrupted", "notes": [_RUNNING_NOTE]}, running=True)
        self._due = math.inf
        if not is_first:  # the first save also imports libraries
            self._interval = max(SAVE_SECONDS, (time.thread_time() - started) / SAVE_SHARE)

    def save(self, entries: dict[str, Any]) -> dict[str, Any]:
        """Write all results, and return the summary, which starts with ``entries``.

        Raises:
            RunError: If the folder cannot be written.
        """
        try:
            return self._write(self.recorder, self.record, entries, running=False)
        except OSError as error:
            reason = "the disk is full" if is_disk_full(error) else str(error)
            kept = f"; it has the first {self._saved_steps} steps" if self._saved_steps else ""
            raise RunError(
                f"{reason}: results up to step {len(self.recorder.steps)} could not be written to "
                f"{self.recorder.folder}{kept}"
            ) from error

    def _write(
        self, recorder: Recorder, record: LaunchRecord, entries: dict[str, Any], running: bool
    ) -> dict[str, Any]:
        settings = self.settings
        rows, ledger, trace = recorder.steps, record.ledger, PerfettoTrace(settings.workers, by_step=True)
        sent = record.accounting.finish(None if running else trace)
        slow_links = build_link_traffic(settings, record.simulator.network)
        summary = {
            **entries,
            **summarize_run(settings, recorder, ledger, slow_links),
            "has_steps": self.has_steps,
            "final_train_loss": _find_last(rows, "train_loss"),
            "final_train_loss_is": "the last that the script reported",
            "final_val_loss": _find_last(rows, "val_loss"),
            "final_val_loss_is": "the last that the script reported",
            "loss_unit": "loss",
            **summarize_steps(rows, ledger),
            "wall_seconds": self.record.wall_seconds,
            **sent,
            "params_sha256": None,
        }
        if summary["status"] == "done" and (note := summary.get("steady_steps", {}).get("note")):
            summary["notes"] = [*summary["notes"], note]
        if summary["status"] == "done" and rows:
            summary["notes"] = [*summary["notes"], *review_first_step(summary, [x["compute_seconds"] for x in rows])]
        counts = len(rows), len(rows) - count_warmup_steps(rows)
        was_cut = summary["status"] == "done" and settings.launch.max_steps in counts
        if was_cut and (groups := count_isolated_groups(ledger, SteadySteps(**summary["steady_steps"]))) > 1:
            note = f"{groups} groups of ranks never synchronized, so the step time is a lower bound; raise --max-steps"
            summary |= {"isolated_groups": groups, "notes": [*summary["notes"], note]}
        if summary["status"] == "done" and rows and settings.launch.compute == "flops":
            summary["eager_calls_per_step"] = count_eager_calls(record.log, SteadySteps(**summary["steady_steps"]))
        summary |= summarize_caveats(record.caveats, summary, settings)
        recorder.check_not_moved()
        write_program(recorder.folder / "program.json", record.log, by_step=True)
        recorder.write(ledger, summary, None if running else trace, running=running)
        self._saved_steps = len(rows)
        return summary


def _find_last(rows: list[dict[str, Any]], column: str) -> float | None:
    """Return the last value of a column if it is finite, because JSON has no NaN or infinity."""
    value: float = next((row[column] for row in reversed(rows) if row[column] is not None), math.nan)
    return value if math.isfinite(value) else None
