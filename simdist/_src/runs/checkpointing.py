"""Saving and restoring the checkpoints of a run."""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING, Any, Protocol

from simdist._src.base.errors import InputError, ProgramError, RunError, format_command
from simdist._src.base.settings.registry import hash_loaded_files
from simdist._src.clock.communication.event_log import EventLog
from simdist._src.engines.checkpoint_state import META, SerializedBlock, load_plain_data
from simdist._src.engines.event.step_boundary import is_finished_at, list_completed_steps
from simdist._src.runs.mesh_history import describe_mesh_change
from simdist._src.runs.resume_validation import TIMING_SECTIONS, find_incompatible_changes
from simdist._src.runs.storage.atomic import is_disk_full
from simdist._src.runs.storage.checkpoints import Checkpoint, CheckpointManager, RunHistory
from simdist._src.runs.storage.config_diff import diff_configs
from simdist._src.runs.storage.migration.added_keys import adopt_added_keys
from simdist._src.runs.storage.numerics import TIMING_REVISION

if TYPE_CHECKING:
    from pathlib import Path

    from simdist._src.base.files.block_files import StoredBlock
    from simdist._src.engines.engine import BaseEngine, Engine, StepGate
    from simdist._src.runs.final_model import FinalModel
    from simdist._src.runs.scenario import Scenario
    from simdist._src.runs.session import Session
    from simdist._src.runs.storage.operation_log import Recording
    from simdist._src.runs.storage.schemas import MeshChange
    from simdist._src.training.schedules import Job


class RunRecord(Protocol):
    """Protocol for a run in progress, through which the training loop runs steps, saves state and collects results."""

    @property
    def engine(self) -> BaseEngine: ...

    @property
    def session(self) -> Session: ...

    @property
    def step(self) -> int:
        """The number of the last training step whose results are recorded."""

    @property
    def program(self) -> Recording: ...

    @property
    def clock_state(self) -> dict[str, Any]: ...

    def start(self, checkpoint: Checkpoint | None, saver: RunCheckpointer) -> None:
        """Restore the workers and metrics from ``checkpoint``, or prepare to train from step 1 if it is None."""

    def advance(self, may_begin: StepGate) -> bool:
        """Run training steps up to the next point at which a checkpoint can be saved.

        ``may_begin(step)`` says whether a step may start. Returns False if the run had already finished, else True.
        """

    def is_intact(self) -> bool:
        """Return whether the last completed step can still be checkpointed after an exception."""

    def write_states(self, folder: Path) -> list[tuple[range, StoredBlock]]:
        """Write all workers' training states to ``folder``; return ``(range of ranks, file description)`` pairs."""

    def finish(self) -> dict[str, Any]:
        """Finalize the communication log and trace after the last step; return extra entries for ``summary.json``."""

    def collect_results(self) -> tuple[FinalModel | None, int]:
        """Return (the final model or None if unavailable, the peak host memory in bytes)."""


class RunCheckpointer:
    """Checkpoint manager that saves a run periodically and finds the checkpoint to resume from."""

    def __init__(self, session: Session) -> None:
        scenario = session.scenario
        run = session.recorder.folder
        self._settings = scenario.checkpoint
        self._scenario = scenario
        self._host = session.host
        self._run = run
        self._code = hash_loaded_files()
        self._checkpoints = CheckpointManager(
            run,
            scenario.to_dict(),
            self._code,
            scenario.checkpoint.keep,
            lambda block: load_plain_data(block, META),
            padded=session.host.outline.pads_stacks,
            pinned=scenario.checkpoint.at,
        )
        self._log = session.log
        self._on_saved = partial(session.hooks.publish, run)
        #: Step of the last checkpoint, or 0 if there is none.
        self.step = 0
        #: User source files that have changed since that checkpoint.
        self.changed_files: list[str] = []
        self._due_at = self._next_deadline()
        self._enabled = scenario.schedule.resumable

    def load_latest(self) -> Checkpoint | None:
        """Return the newest checkpoint from which the run can resume, or None. Corrupt ones are skipped.

        Raises:
            InputError: if the checkpoint was saved with incompatible settings. The message lists the differences.
        """
        checkpoint = self._checkpoints.latest(self._log)
        self.changed_files = []
        if checkpoint is not None:
            checkpoint = self._rewind_decay(checkpoint)
            if differences := self._find_differences(checkpoint):
                raise InputError(
                    f"got {str(self._run)!r}, whose {checkpoint.step} completed steps used different settings: "
                    f"{'; '.join(differences)}. Nothing was changed; expected the original settings (in "
                    f"{checkpoint.folder / 'manifest.json'}), or a new run: `{format_command('run', self._run)}`"
                )
            checkpoint = self._rewind_ending(checkpoint)
        if checkpoint is not None:
            self.changed_files = [
                path for path, digest in checkpoint.code.items() if self._code.get(path, digest) != digest
            ]
            for path in self.changed_files:
                self._log(f"warning: {path} has changed since the first {checkpoint.step} steps were run")
        self.step = checkpoint.step if checkpoint else 0
        return checkpoint

    def _find_differences(self, checkpoint: Checkpoint, step: int | None = None) -> list[str]:
        saved = adopt_added_keys(checkpoint.scenario, self._scenario.to_dict())
        lockstep = not isinstance(checkpoint.recorded.program, EventLog)
        saved = saved | {"engine": saved["engine"] | {"lockstep": lockstep}}
        return find_incompatible_changes(saved, self._scenario, step or checkpoint.step, checkpoint.code, self._code)

    def _rewind_decay(self, latest: Checkpoint) -> Checkpoint:
        """Return a checkpoint that matches the learning rate schedule after the total step count has changed.

        For example, with a decay over the last 20% of steps, extending a run from 100 to 200 steps needs a checkpoint
        from before the old decay began. Returns the newest matching checkpoint, or ``latest`` if none matches.
        """
        scenario = self._scenario
        moved = scenario.lr_schedule.decay_fraction is not None and latest.scenario["steps"] != scenario.steps
        if not (moved and latest.step < scenario.steps and self._find_differences(latest)):
            return latest
        for checkpoint in self._checkpoints.iter_earlier(latest.step):
            if not self._find_differences(checkpoint):
                self._log(f"steps: {scenario.steps} moves the decay, so the steps after {checkpoint.step} are repeated")
                return checkpoint
        return latest

    def _rewind_ending(self, latest: Checkpoint) -> Checkpoint | None:
        """Return the newest checkpoint, ``latest`` or older, that is valid for the run's total steps, or None.

        A run's final step does extra work, such as evaluation, so a checkpoint can be invalid once ``steps`` changes.
        """
        total = self._scenario.steps

        def can_continue(checkpoint: Checkpoint) -> bool:
            steps = checkpoint.scenario["steps"]
            log = checkpoint.recorded.program
            begun = checkpoint.step
            if steps != total and isinstance(log, EventLog):
                begun = min(steps, max(list_completed_steps(log)) + 1)
                # A run's last step also evaluates, so a step that was begun as the last cannot become an ordinary one.
                if (begun == steps or log.ended) and not is_finished_at(log, steps):
                    return False
            differs = begun == steps < total and self._host.call(_differs_if_last, steps)
            return not (differs or self._find_differences(checkpoint, begun))

        found = next(filter(can_continue, chain([latest], self._checkpoints.iter_earlier(latest.step))), None)
        if found is not latest:
            self._log(
                f"steps: {total} changes a step that workers had begun in {latest.folder.name}, so the run is "
                f"repeated from step {found.step + 1 if found else 1}"
            )
        return found

    def is_due(self, step: int) -> bool:
        """Return whether the checkpoint settings call for one after ``step``."""
        if step in (0, self.step) or not self._enabled:
            return False
        if self._settings.every is not None and step // self._settings.every > self.step // self._settings.every:
            return True
        if any(self.step < asked <= step for asked in self._settings.at):
            return True
        # Skip a time-based checkpoint after the last step, when there is no work left to lose.
        return time.monotonic() >= self._due_at and step < self._scenario.steps

    def save(self, record: RunRecord) -> None:
        """Write a checkpoint of the run in progress, ``record``, as of its last completed step.

        Raises:
            RunError: if the disk is full, or if ``checkpoint.every`` is set and a worker's state cannot be serialized
                as plain data.
        """
        step = record.step
        seconds = record.session.wall_seconds
        recorder = record.session.recorder
        recorder.check_not_moved()
        recorded = RunHistory(recorder.steps, recorder.diagnostic_rows, record.program)
        # A run can be extended only from before its final decay.
        rates = self._scenario.lr_schedule
        stable = 0 if rates.decay_fraction is None else rates.count_steps_before_decay(self._scenario.steps)
        try:
            self._checkpoints.write(
                step, record.clock_state, seconds, record.write_states, recorded, stable, self._on_saved
            )
        except ProgramError as error:
            if self._settings.every is not None:
                raise ProgramError(f"the state of step {step} cannot be saved: {error}") from error
            self._enabled = False
            self._log(f"checkpointing is disabled because the state of this run cannot be saved: {error}")
            return
        except OSError as error:
            if is_disk_full(error):
                raise RunError(f"the disk is full ({error}): the checkpoint of step {step} was not written") from error
            raise RunError(f"the checkpoint of step {step} could not be written: {error}") from error
        self.step = step
        self._due_at = self._next_deadline()
        self._on_saved()

    def is_only_at_url(self) -> bool:
        """Return whether the last checkpoint is complete only in the run's remote storage, and not locally."""
        return self.step > 0 and not self._checkpoints.is_local(self.step)

    def _next_deadline(self) -> float:
        seconds = self._settings.every_seconds
        return float("inf") if seconds is None else time.monotonic() + seconds

    def restore(
        self,
        checkpoint: Checkpoint,
        engine: Engine,
        record: RunRecord,
        replay: Callable[[RunHistory, MeshChange | None], None],
    ) -> None:
        """Resume a run from ``checkpoint``, resharding the workers' state if the device mesh has changed.

        Args:
            engine: the executor of the workers, which receives their model and optimizer states.
            record: the run in progress, which receives the completed steps' metrics and simulated time.
            replay: called with the checkpoint's history and the mesh change, if any, to fill ``record``.

        Raises:
            InputError: if the replayed times differ from the saved ones, or the engine cannot load the states.
        """
        settings = self._scenario.to_dict()
        states = self._host.convert_states(checkpoint, engine)
        change = describe_mesh_change(checkpoint.scenario, settings, checkpoint.step, [*states.mesh_notes])
        replay(checkpoint.recorded, change)
        if change is not None:
            listed = ", ".join(f"{key} from {old} to {new}" for key, (old, new) in change.settings.items())
            self._log("; ".join([f"after step {checkpoint.step}, changing {listed}", *change.notes]))
        engine.restore(states.parts, checkpoint.step)
        for note in states.format_notes:
            self._log(f"warning: checkpoint format {checkpoint.format}: {note}")
        self.check_times(checkpoint, record)

    def check_times(self, checkpoint: Checkpoint, record: RunRecord) -> None:
        """Raise InputError if the simulated clock of the restored run, ``record``, differs from that in ``checkpoint``.

        The check is skipped if the network, compute or overlap settings were changed. If the timing model has changed,
        the completed steps keep their new times, and a note says so.
        """
        if checkpoint.timing_revision != TIMING_REVISION:
            rows = (checkpoint.recorded.steps, record.session.recorder.steps)
            before, after = (history[-1]["simulated_seconds"] if history else 0.0 for history in rows)
            if not math.isclose(before, after):
                self._log(
                    f"note: the current timing model retimes the completed steps from {before:.6g} to {after:.6g} "
                    "simulated seconds"
                )
            return
        now = self._scenario.to_dict()
        is_equal = all(now[key] == checkpoint.scenario.get(key) for key in TIMING_SECTIONS)
        is_reordered = "network.regions" in diff_configs(checkpoint.scenario, now)
        tolerance = 1e-9 * record.clock_state["now"]  # releases may add the same times in another order
        if is_equal and not is_reordered and not _are_close(record.clock_state, checkpoint.clock, tolerance):
            raise InputError(
                f"checkpoint {checkpoint.folder}: the simulated times of its {checkpoint.step} steps have changed "
                "since it was written; expected unchanged network and compute files (traces, profiles)"
            )


def _differs_if_last(scenario: Scenario, job: Job, step: int) -> bool:
    return scenario.schedule.differs_if_last(job, step)


def _are_close(one: Any, other: Any, tolerance: float) -> bool:
    """Return whether plain data is equal, except for floats that differ by at most ``tolerance``."""
    if isinstance(one, dict) and isinstance(other, dict):
        return one.keys() == other.keys() and all(_are_close(one[key], other[key], tolerance) for key in one)
    if isinstance(one, list) and isinstance(other, list):
        return _are_close(dict(enumerate(one)), dict(enumerate(other)), tolerance)
    if isinstance(one, float) and isinstance(other, float):
        return abs(one - other) <= tolerance
    return bool(one == other)


def get_saved_parts(checkpoint: Checkpoint) -> list[SerializedBlock]:
    """Return a checkpoint's saved training state as ``(range of worker ranks, serialized state)`` pairs."""
    return [SerializedBlock(workers, data) for workers, data in checkpoint.blocks]
