"""``simdist run``: execution of one scenario into a run folder.

A run validates the scenario and builds its job (:mod:`simdist._src.runs.host_choice`), and hands it to
:mod:`simdist._src.runs.driver`. ``simdist resume`` uses the same code.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from simdist._src.base.errors import (
    Diverged,
    InputError,
    ProgramError,
    RunError,
    SimdistError,
    format_command,
    trap_exit,
)
from simdist._src.base.files.named_files import hash_run_inputs
from simdist._src.base.machine.numerics_fingerprint import get_fingerprint
from simdist._src.base.machine.out_of_memory import format_failed_allocation, format_memory_advice, is_out_of_memory
from simdist._src.base.machine.signals import defer_signals, handle_signals, raise_if_interrupted
from simdist._src.base.settings.registry import get_import_path
from simdist._src.base.user_frames import add_location, is_from_user_code
from simdist._src.clock.timing.step_time import StepSimulator
from simdist._src.engines.engine import peak_rss_bytes
from simdist._src.engines.ray.address import reject_client_address
from simdist._src.engines.ray.embedded import preload_workers
from simdist._src.models.paging import StreamingError
from simdist._src.runs.callbacks import NO_CALLBACKS, RunCallbacks
from simdist._src.runs.driver import complete_run
from simdist._src.runs.folder import create_run_folder
from simdist._src.runs.host_choice import open_job
from simdist._src.runs.job_host import JobHost
from simdist._src.runs.observers import RunObserver
from simdist._src.runs.progress import Progress, print_summary, show_loading
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.scenario.stacking import find_custom_methods
from simdist._src.runs.session import Session
from simdist._src.runs.start_state import pin_commits
from simdist._src.runs.storage.atomic import is_disk_full
from simdist._src.runs.storage.output_folder import detect_folder_kind
from simdist._src.runs.storage.recorder import Recorder
from simdist._src.runs.storage.schemas import read_summary
from simdist._src.runs.tracking import chosen
from simdist._src.runs.tracking.async_logger import AsyncLogger
from simdist._src.runs.tracking.tracker import build_run_metadata
from simdist._src.runs.user_code import describe_user_code, pin_user_code, watch_user_code
from simdist._src.runs.user_state import preserve_user_state


@handle_signals()
@watch_user_code()
@preserve_user_state()
def run(
    scenario: Scenario,
    out: Path | None = None,
    progress: bool | RunObserver = True,
    ray_address: str | None = None,
    hooks: RunCallbacks = NO_CALLBACKS,
) -> Path:
    """Run a scenario and return its run folder.

    Args:
        out: the folder to create. Defaults to ``runs/<name>``, with a numeric suffix if that exists.
        progress: whether to show a progress bar and a final summary, or an observer to receive progress instead.
        ray_address: address of a running Ray cluster, for the ``ray`` engine.
        hooks: callbacks and trackers. A callback may stop the run.

    Raises:
        InputError: if the input is invalid. No step has run in that case.
        RunError: if the run fails. The folder contains everything recorded up to the failure.
        KeyboardInterrupt: if a signal arrives, even after the last step. The folder contains all finished steps.
    """
    if ray_address is not None:
        reject_client_address(ray_address)
    elif scenario.engine.name == "ray":
        preload_workers()
    with ExitStack() as resources:
        with show_loading(progress is True):
            pin_user_code(scenario.to_dict())
            # Hashing reads all examples, so inconsistent data is also rejected before the folder is created.
            host, simulator = resources.enter_context(open_job(pin_commits(scenario), ray_address))
            environment = _describe_environment(host)
        with defer_signals(), create_run_folder(host.scenario, out, environment) as (recorder, roll_back):
            return execute_run(host, simulator, recorder, progress, ray_address, hooks, roll_back)


def execute_run(
    host: JobHost,
    simulator: StepSimulator,
    recorder: Recorder,
    progress: bool | RunObserver,
    ray_address: str | None,
    hooks: RunCallbacks,
    release_folder: Callable[[], None] = lambda: None,
    changes: Mapping[str, Any] = {},
) -> Path:
    """Execute a run from its latest checkpoint and return its folder, whose lock the caller must hold.

    Args:
        progress, ray_address, hooks: see :func:`run`.
        release_folder: called if the run fails validation or is interrupted before its first step.
        changes: the overrides with which the run is resumed.

    Raises:
        InputError: if the input is invalid. No step has run in that case.
        RunError: if the run fails. The folder contains everything recorded up to the failure.
    """
    scenario = host.scenario
    starting = "starting Ray and its actors" if scenario.engine.name == "ray" else "first step"
    with Progress(scenario.name, scenario.steps, progress is True, starting) as bar:
        observer = bar if isinstance(progress, bool) else progress
        session = Session(host, simulator, recorder, observer, ray_address, hooks, changes)
        for note in host.outline.notes:
            session.log(note)
        if ray_address is not None and scenario.engine.name != "ray":
            session.log(f"ray_address: has no effect with engine {scenario.engine.name!r}; set engine.name to 'ray'")
            session.ray_address = None
        stopping = "finishing the current step, then saving; interrupt again to stop at once"
        with (
            defer_signals(lambda name: session.log(f"{name}: {stopping}")),
            _build_tracker_logger(session) as session.tracker_logger,
            save_on_failure(session, release_folder),
            trap_exit(ProgramError),  # user code, such as a custom topology, also runs in this process
        ):
            summary = complete_run(session)
    raise_if_interrupted(_describe_late_interruption(session))
    if progress is True:
        print_summary(recorder.folder, summary, free=scenario.compute.compresses_free, stages=scenario.mesh.stages)
        if "saved_model" in summary:
            bar.log(f"the model is saved in {hooks.display_name(recorder.folder / summary['saved_model'])}")
        bar.log(f"`{format_command('report', hooks.display_name(recorder.folder))}` plots the results")
    return recorder.folder


def _describe_environment(host: JobHost) -> dict[str, Any]:
    """Return the run-specific entries of ``environment.json``."""
    outline = host.outline
    return {
        "seed": host.scenario.seed,
        "data_sha256": outline.data_hash,
        **({"files_sha256": files} if (files := hash_run_inputs(host.scenario.to_dict())) else {}),
        **describe_user_code(host.scenario.to_dict()),
        "arithmetic": get_fingerprint(),
        "notes": list(outline.notes),
        **outline.partition,
        **outline.model,
        **outline.start.to_environment(),
    }


def _build_tracker_logger(session: Session) -> AsyncLogger:
    """Return the logger that forwards the run to its trackers. A failing tracker only causes a warning."""
    folder = session.recorder.folder

    def failed(tracker: str, reason: str) -> None:
        shown = session.hooks.display_name(folder)
        export = format_command("export", folder if shown == str(folder) else shown, "--to", tracker)
        session.log(f"warning: {tracker} failed ({reason}); the run is not affected, and `{export}` exports it later")

    return AsyncLogger(
        chosen(session.hooks.track), lambda: build_run_metadata(folder, session.scenario.to_dict()), failed
    )


@contextmanager
def save_on_failure(session: Session, release_folder: Callable[[], None]) -> Iterator[None]:
    """Save partial results if the run ends early, and re-raise the error with instructions for resuming.

    Args:
        release_folder: called instead of saving if the run fails validation or is interrupted before its first step, so
            that a newly created folder is free for the next attempt.
    """
    try:
        yield
    except (Exception, KeyboardInterrupt) as error:
        rows = session.recorder.steps
        folder = session.recorder.folder
        if isinstance(error, KeyboardInterrupt) and session.is_complete:
            raise KeyboardInterrupt(_describe_late_interruption(session)) from None
        if isinstance(error, (InputError, KeyboardInterrupt)) and not session.has_stepped:
            release_folder()
            if isinstance(error, KeyboardInterrupt) and detect_folder_kind(folder) == "run":
                raise KeyboardInterrupt(f"interrupted; `{_format_resume(session)}` resumes the run") from None
            raise
        if not rows and (step := read_summary(folder).get("steps") or session.last_saved()):
            details = f"the run did not start again, so {folder} is unchanged"
        else:
            step = rows[-1]["step"] if rows else 0
            details = _save_partial_results(session, error, step)
        if isinstance(error, StreamingError):
            session.changes = {**session.changes, "engine.streaming": False}
            details = f"engine.streaming=false gathers the whole model, which may avoid this error\n{details}"
        if isinstance(error, Diverged) and session.streams_module:
            details += "\na streamed module that reads an unloaded parameter gets NaN; try engine.streaming=false"
        if not isinstance(error, Diverged):  # resuming would diverge again
            details += f"\n{_describe_resume(session)}"
        if isinstance(error, KeyboardInterrupt):
            raise KeyboardInterrupt(f"interrupted; {details}") from None
        raise _wrap_error(session, error, step, details) from error


def _save_partial_results(session: Session, error: BaseException, step: int) -> str:
    """Save the results up to ``step`` and return a message that says where they are, or why saving failed."""
    statuses = {KeyboardInterrupt: "interrupted", Diverged: "diverged"}
    status = next((name for kind, name in statuses.items() if isinstance(error, kind)), "failed")
    folder = session.recorder.folder
    session.extra["error"] = add_location(str(error), error) if status == "failed" else str(error)
    try:
        session.save(status, None, peak_rss_bytes())
    except OSError as save_error:  # must not hide the original error
        reason = "the disk is full" if is_disk_full(save_error) else str(save_error)
        return f"results up to step {step} could not be written to {folder}: {reason}"
    return f"results up to step {step} are saved in {folder}"


def _describe_late_interruption(session: Session) -> str:
    return f"interrupted after the run had finished; its results are saved in {session.recorder.folder}"


def _format_resume(session: Session) -> str:
    """Return the resume command, with the run's URL if the last checkpoint exists only there, else its folder."""
    return session.format_resume_command(session.hooks.display_name if session.is_saved_only_at_url() else str)


def _describe_resume(session: Session) -> str:
    resume = f"`{_format_resume(session)}`"
    step = session.last_saved()
    if step == 0:
        return f"{resume} restarts from step 1 because there is no checkpoint"
    return f"{resume} resumes after step {step}"


def _wrap_error(session: Session, error: Exception, step: int, details: str) -> SimdistError:
    """Return the user-facing error for ``error``, with ``details`` appended to its message."""
    if isinstance(error, SimdistError):
        return error.with_message(f"{add_location(str(error), error)}\n{details}")
    if is_out_of_memory(error):
        engine = session.scenario.engine
        remedy = format_memory_advice(engine.stacked, engine.chunk, 1)
        return RunError(f"out of memory after step {step}{format_failed_allocation(error)}; {remedy}\n{details}")
    if is_disk_full(error):
        return RunError(f"the disk is full after step {step}: {error}\n{details}")
    message = add_location(f"{type(error).__name__} after step {step}: {error}", error)
    if not is_from_user_code(error) and (classes := find_custom_methods(session.scenario)):
        message += f"\n  check the signatures, awaits and returned shapes of {', '.join(map(get_import_path, classes))}"
    return RunError(f"{message}\n{details}; `simdist --debug run ...` shows the traceback")
