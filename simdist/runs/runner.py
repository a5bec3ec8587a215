"""``simdist run``: carry out one scenario and write its run folder."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from simdist.engines.engine import peak_rss_bytes
from simdist.errors import Diverged, InputError, ProgramError, RunError, SimdistError, command, contained
from simdist.files.remote import require_credentials
from simdist.machine.numerics_fingerprint import arithmetic
from simdist.machine.out_of_memory import is_out_of_memory, wanted, what_helps
from simdist.ray.address import refuse_client
from simdist.results.io.atomic import is_full
from simdist.results.io.output_folder import claimed, kind_of, new_folder
from simdist.results.io.recorder import Recorder
from simdist.results.progress import Progress, print_summary
from simdist.runs.builders import build_job, build_task
from simdist.runs.callbacks import NOBODY, Hooks
from simdist.runs.clock_builders import build_pricer
from simdist.runs.code_hash import own_code
from simdist.runs.observers import Watch
from simdist.runs.session import Publish, Session
from simdist.tracking import chosen
from simdist.tracking.async_logger import Following
from simdist.tracking.tracker import about

if TYPE_CHECKING:
    from simdist.scenario import Scenario
    from simdist.schedules import Job
    from simdist.timing.step_time import StepPricer


def run(
    scenario: Scenario,
    out: Path | None = None,
    progress: bool | Watch = True,
    ray_address: str | None = None,
    publish: Publish = lambda folder: None,
    shown: Callable[[Path], str] = str,
    hooks: Hooks = NOBODY,
) -> Path:
    """Run a scenario and return its run folder.

    Args:
        out: the folder to make; default ``runs/<name>``, with a number where that exists.
        progress: show a progress bar and a closing table; or who hears how the run goes instead.
        ray_address: of a running Ray cluster, for engine ``ray``.
        publish: called with the run folder after each checkpoint and at the end, also of a run that failed.
        shown: gives the folder's name for people: another one where it only stands in front of a URL.
        hooks: functions that hear how the run goes, and may end it.

    Raises:
        InputError: before anything has been run.
        RunError: when the run failed; what was recorded so far is in the folder.
    """
    if ray_address is not None:
        refuse_client(ray_address)  # what can be told before a folder is made
    require_credentials(scenario.to_dict())
    task = build_task(scenario)
    job = build_job(scenario, task)
    pricer = build_pricer(scenario)  # a network that does not fit is refused before a folder is made
    data_sha256 = task.data_hash  # likewise examples that do not go together: for this all of them are looked at
    known = {
        "seed": scenario.seed,
        "data_sha256": data_sha256,
        "own_code": own_code(scenario.to_dict()),
        "arithmetic": arithmetic(),
        "notes": list(job.notes),
    }
    folder = out if out is not None else new_folder(Path("runs") / scenario.name)
    with claimed(folder, "run", made=out is None) as claim:
        recorder = Recorder(folder)
        with claim.beginning():
            recorder.begin(scenario.to_yaml(), known)
        return drive(scenario, job, pricer, recorder, progress, ray_address, publish, claim.give_back, shown, hooks)


def drive(
    scenario: Scenario,
    job: Job,
    pricer: StepPricer,
    recorder: Recorder,
    progress: bool | Watch,
    ray_address: str | None,
    publish: Publish,
    give_back: Callable[[], None] = lambda: None,
    shown: Callable[[Path], str] = str,
    hooks: Hooks = NOBODY,
) -> Path:
    """Carry out a run whose folder is held, from its latest checkpoint on, and return the folder.

    Args:
        give_back: called where nothing could be run: the folder is free again for a better try.
        shown, hooks: see :func:`run`.

    Raises:
        InputError: before anything has been run.
        RunError: when the run failed; what was recorded so far is in the folder.
    """
    # here, as both need a Session
    from simdist.runs.event.driver import run_events
    from simdist.runs.lockstep.driver import run_lockstep

    starting = "starting Ray and its actors" if scenario.engine.name == "ray" else "first step"
    with Progress(scenario.name, scenario.steps, progress is True, starting) as bar:
        session = Session(scenario, job, pricer, recorder, bar if isinstance(progress, bool) else progress)
        session.publish = partial(publish, recorder.folder)
        session.shown = shown
        session.hooks = hooks
        for note in job.notes:
            session.tell(note)
        # what users bring also decides times, in this process
        with _followed(session) as session.following, _kept(session, give_back), contained(ProgramError):
            carry_out = run_lockstep if scenario.schedule.uniform else run_events
            params, peak = carry_out(session, ray_address)
            summary = session.save("stopped" if session.stopped else "done", params, peak)
            if params is not None:
                hooks.on_end(params)
    if progress is True:
        print_summary(recorder.folder, summary, free=scenario.compute.compresses_free)
        bar.tell(f"`{command('report', shown(recorder.folder))}` draws it")
    return recorder.folder


@contextmanager
def _kept(session: Session, give_back: Callable[[], None]) -> Iterator[None]:
    """Save what there is when a run ends early, and say where, and how to go on."""
    try:
        yield
    except (Exception, KeyboardInterrupt) as error:
        rows, folder = session.recorder.steps, session.recorder.folder
        if isinstance(error, (InputError, KeyboardInterrupt)) and not session.stepped:
            # nothing has been run: a new folder is free again for a better try
            give_back()
            if isinstance(error, KeyboardInterrupt) and kind_of(folder) == "run":
                raise KeyboardInterrupt(f"interrupted; `{command('resume', folder)}` goes on") from None
            raise
        done = rows[-1]["step"] if rows else 0
        named = {KeyboardInterrupt: "interrupted", Diverged: "diverged"}
        status = next((name for kind, name in named.items() if isinstance(error, kind)), "failed")
        session.extra["error"] = str(error)
        kept = f"everything up to step {done} is in {folder}"
        try:
            session.save(status, None, peak_rss_bytes())
        except OSError as second:
            # the first error is the news; that its record could not be written is added to it
            why = "the disk is full" if is_full(second) else str(second)
            kept = f"the record up to step {done} could not be written to {folder}: {why}"
        if not isinstance(error, Diverged):  # which would come to the same again
            kept += f"\n{_how_to_go_on(session)}"
        if isinstance(error, KeyboardInterrupt):
            raise KeyboardInterrupt(f"interrupted; {kept}") from None
        if isinstance(error, SimdistError):
            raise type(error)(f"{error}\n{kept}") from error
        if is_out_of_memory(error):
            engine = session.scenario.engine
            helps = what_helps(engine.stacked, engine.chunk, 1)
            raise RunError(f"out of memory after step {done}{wanted(error)}; {helps}\n{kept}") from error
        if is_full(error):
            raise RunError(f"the disk is full after step {done}: {error}\n{kept}") from error
        raise RunError(
            f"{type(error).__name__} after step {done}: {error}\n{kept}; "
            "`simdist --debug run ...` shows where it was raised"
        ) from error


def _followed(session: Session) -> Following:
    """Return what brings the run to the tools that it is to be watched in; who fails is told, and how to do without."""
    folder = session.recorder.folder

    def failed(tracker: str, why: str) -> None:
        shown = session.shown(folder)
        again = command("export", folder if shown == str(folder) else shown, "--to", tracker)
        session.tell(f"warning: {tracker} failed ({why}); the run is not affected, and `{again}` brings it there later")

    return Following(chosen(session.hooks.track), lambda: about(folder, session.scenario.to_dict()), failed)


def _how_to_go_on(session: Session) -> str:
    again = f"`{command('resume', session.recorder.folder)}`"
    step = session.last_saved()
    if step == 0:
        return f"{again} starts again from step 1, as there is no checkpoint"
    return f"{again} goes on after step {step}"
