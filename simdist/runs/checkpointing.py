"""When a run is saved, and what it goes on from."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, Protocol

from simdist.compat.checkpoint_manifests import OLD_FORMATS, record_migration, upgrade_saved_scenario
from simdist.compat.checkpoint_states import upgrade_states
from simdist.engines.checkpoint_state import SavedPart, plain_data
from simdist.errors import InputError, ProgramError, RunError, command
from simdist.registry import loaded_files
from simdist.results.io.atomic import is_full
from simdist.results.io.checkpoints import Checkpoint, Checkpoints, Recorded
from simdist.runs.resume_validation import SECONDS, changed

if TYPE_CHECKING:
    from pathlib import Path

    from simdist.engines.engine import Engine
    from simdist.results.io.program_file import Recording
    from simdist.runs.lockstep.record import LockstepRecord
    from simdist.runs.session import Session
    from simdist.scenario import Scenario


class Record(Protocol):
    """What a run has done so far, as a checkpoint needs it."""

    @property
    def session(self) -> Session: ...

    @property
    def step(self) -> int:
        """The last one that is recorded."""

    @property
    def program(self) -> Recording: ...

    @property
    def clock_state(self) -> dict[str, Any]: ...


class Saver:
    """Writes the checkpoints of one run, and finds the one to go on from.

    Args:
        run: the run folder.
        tell: takes a line of news for the user.
        saved: called after each checkpoint that was written.
    """

    def __init__(
        self,
        run: Path,
        scenario: Scenario,
        tell: Callable[[str], None],
        saved: Callable[[], None],
    ) -> None:
        self._settings = scenario.checkpoint
        self._scenario = scenario
        self._run = run
        self._code = loaded_files()
        self._checkpoints = Checkpoints(run, scenario.to_dict(), self._code, scenario.checkpoint.keep, plain_data)
        self._tell = tell
        self._saved = saved
        #: the step of the last checkpoint (0: none yet)
        self.step = 0
        #: users' files that are not what they were for the steps up to there
        self.other_code: list[str] = []
        self._due_at = self._next()
        self._possible = True

    def latest(self) -> Checkpoint | None:
        """Return the checkpoint to go on from; torn ones are passed over with a message.

        Raises:
            InputError: when it is of another run than this scenario's, naming what differs.
        """
        found = self._checkpoints.latest(self._tell)
        self.other_code = []
        if found is not None:
            saved = upgrade_saved_scenario(found, self._scenario.to_dict())
            if other := changed(saved, self._scenario, found.step, found.code, self._code):
                raise InputError(
                    f"got {str(self._run)!r}, whose {found.step} steps so far are another run's: {'; '.join(other)}. "
                    f"Nothing was changed; expected it as it was (in {found.folder / 'manifest.json'}), or a new run: "
                    f"`{command('run', self._run)}`"
                )
            self.other_code = [path for path, was in found.code.items() if self._code.get(path, was) != was]
            for path in self.other_code:
                self._tell(f"warning: {path} is not what it was for the {found.step} steps so far")
        self.step = found.step if found else 0
        return found

    def due(self, step: int) -> bool:
        """Whether the states after ``step`` are to be saved."""
        if step in (0, self.step) or not self._possible:
            return False
        if self._settings.every is not None and step % self._settings.every == 0:
            return True
        # at the end by its time alone there is nothing left to lose
        return time.monotonic() >= self._due_at and step < self._scenario.steps

    def save(self, blocks: Iterable[SavedPart], record: Record) -> None:
        """Save where the workers are after the last step that is recorded.

        Args:
            blocks: taken one after the other.

        Raises:
            RunError: when the disk is full, or the states of a user's program are no plain data although
                ``checkpoint.every`` asks for them.
        """
        step, seconds = record.step, record.session.wall_seconds
        recorder = record.session.recorder
        recorder.check_place()
        recorded = Recorded(recorder.steps, recorder.diagnostic_rows, record.program)
        try:
            self._checkpoints.write(step, record.clock_state, seconds, blocks, recorded)
        except ProgramError as error:
            if self._settings.every is not None:
                raise ProgramError(f"the state of step {step} cannot be saved: {error}") from error
            self._possible = False
            self._tell(f"this run is never saved, as its state cannot be: {error}")
            return
        except OSError as error:
            if is_full(error):
                raise RunError(f"the disk is full ({error}): the checkpoint of step {step} was not written") from error
            raise RunError(f"the checkpoint of step {step} could not be written: {error}") from error
        self.step, self._due_at = step, self._next()
        self._saved()

    def _next(self) -> float:
        seconds = self._settings.every_seconds
        return float("inf") if seconds is None else time.monotonic() + seconds

    def restore(self, checkpoint: Checkpoint, engine: Engine, record: LockstepRecord) -> None:
        """Bring a fresh engine and a fresh record to where a checkpoint was written.

        Raises:
            InputError: when times come out otherwise than they were, or the engine cannot take the states.
        """
        record.refill(checkpoint.recorded)
        parts, notes = upgrade_states(checkpoint, engine, record.session.job)
        engine.restore(parts, checkpoint.step)
        if checkpoint.format not in OLD_FORMATS:
            self.check_times(checkpoint, record)
            return
        before, now = (
            rows[-1]["simulated_seconds"] for rows in (checkpoint.recorded.steps, record.session.recorder.steps)
        )
        if not math.isclose(before, now):
            notes.append(f"the completed steps were retimed from {before:.6g} to {now:.6g} simulated seconds")
        for note in record_migration(checkpoint, notes):
            self._tell(f"warning: checkpoint format {checkpoint.format}: {note}")

    def check_times(self, checkpoint: Checkpoint, record: Record) -> None:
        """Make sure that the steps so far take what they took, unless they are priced otherwise on purpose.

        Raises:
            InputError: when they do not.
        """
        now = self._scenario.to_dict()
        if all(now[key] == checkpoint.scenario.get(key) for key in SECONDS) and record.clock_state != checkpoint.clock:
            raise checkpoint.priced_otherwise()


def saved_parts(checkpoint: Checkpoint) -> list[SavedPart]:
    """Return the blocks of a checkpoint as engines take them."""
    return [SavedPart(workers, data) for workers, data in checkpoint.blocks]
