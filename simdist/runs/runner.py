"""``simdist run``: execution of one scenario into a run folder."""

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
        out: the folder to create. Defaults to ``runs/<name>``, with a numeric suffix if that exists.
        progress: whether to show a progress bar and a final summary, or an observer to receive progress instead.
        ray_address: address of a running Ray cluster, for the ``ray`` engine.
        publish: called with the run folder after each checkpoint and at the end, even if the run fails.
        shown: returns the display name of the run folder, such as the URL for which it is a local staging folder.
        hooks: callbacks and trackers. A callback may stop the run.

    Raises:
        InputError: if the input is invalid. No step has run in that case.
        RunError: if the run fails. The folder contains everything recorded up to the failure.
    """
    if ray_address is not None:
        refuse_client(ray_address)
    require_credentials(scenario.to_dict())
    task = build_task(scenario)
    job = build_job(scenario, task)
    pricer = build_pricer(scenario)  # rejects an invalid network before the folder is created
    data_sha256 = task.data_hash  # reads all examples, so inconsistent data is also rejected here
    environment = {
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
            recorder.begin(scenario.to_yaml(), environment)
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
    """Execute a run from its latest checkpoint and return its folder, whose lock the caller must hold.

    Args:
        give_back: called to release the folder if the run is rejected or interrupted before its first step.
        shown, hooks: see :func:`run`.

    Raises:
        InputError: if the input is invalid. No step has run in that case.
        RunError: if the run fails. The folder contains everything recorded up to the failure.
    """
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
        # User code, such as a custom topology, also runs in this process to simulate time.
        with _build_tracker_logger(session) as session.following, _kept(session, give_back), contained(ProgramError):
            train = run_lockstep if scenario.schedule.uniform else run_events
            params, peak = train(session, ray_address)
            summary = session.save("stopped" if session.stopped else "done", params, peak)
            if params is not None:
                hooks.on_end(params)
    if progress is True:
        print_summary(recorder.folder, summary, free=scenario.compute.compresses_free)
        bar.tell(f"`{command('report', shown(recorder.folder))}` plots the results")
    return recorder.folder


@contextmanager
def _kept(session: Session, give_back: Callable[[], None]) -> Iterator[None]:
    """Save partial results if the run ends early, and re-raise the error with instructions for resuming."""
    try:
        yield
    except (Exception, KeyboardInterrupt) as error:
        rows, folder = session.recorder.steps, session.recorder.folder
        if isinstance(error, (InputError, KeyboardInterrupt)) and not session.stepped:
            # No step has run, so release a newly created folder for the next attempt.
            give_back()
            if isinstance(error, KeyboardInterrupt) and kind_of(folder) == "run":
                raise KeyboardInterrupt(f"interrupted; `{command('resume', folder)}` resumes the run") from None
            raise
        done = rows[-1]["step"] if rows else 0
        statuses = {KeyboardInterrupt: "interrupted", Diverged: "diverged"}
        status = next((name for kind, name in statuses.items() if isinstance(error, kind)), "failed")
        session.extra["error"] = str(error)
        details = f"results up to step {done} are saved in {folder}"
        try:
            session.save(status, None, peak_rss_bytes())
        except OSError as second:
            # Report the original error, and append the failure to save.
            reason = "the disk is full" if is_full(second) else str(second)
            details = f"results up to step {done} could not be written to {folder}: {reason}"
        if not isinstance(error, Diverged):  # resuming would diverge again
            details += f"\n{_describe_resume(session)}"
        if isinstance(error, KeyboardInterrupt):
            raise KeyboardInterrupt(f"interrupted; {details}") from None
        if isinstance(error, SimdistError):
            raise type(error)(f"{error}\n{details}") from error
        if is_out_of_memory(error):
            engine = session.scenario.engine
            remedy = what_helps(engine.stacked, engine.chunk, 1)
            raise RunError(f"out of memory after step {done}{wanted(error)}; {remedy}\n{details}") from error
        if is_full(error):
            raise RunError(f"the disk is full after step {done}: {error}\n{details}") from error
        raise RunError(
            f"{type(error).__name__} after step {done}: {error}\n{details}; "
            "`simdist --debug run ...` shows the traceback"
        ) from error


def _build_tracker_logger(session: Session) -> Following:
    """Return the logger that forwards the run to its trackers. A failing tracker only causes a warning."""
    folder = session.recorder.folder

    def failed(tracker: str, reason: str) -> None:
        shown = session.shown(folder)
        export = command("export", folder if shown == str(folder) else shown, "--to", tracker)
        session.tell(f"warning: {tracker} failed ({reason}); the run is not affected, and `{export}` exports it later")

    return Following(chosen(session.hooks.track), lambda: about(folder, session.scenario.to_dict()), failed)


def _describe_resume(session: Session) -> str:
    resume = f"`{command('resume', session.recorder.folder)}`"
    step = session.last_saved()
    if step == 0:
        return f"{resume} restarts from step 1 because there is no checkpoint"
    return f"{resume} resumes after step {step}"
