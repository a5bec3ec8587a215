"""Saving partial results and reporting the error when a run fails, diverges or is interrupted."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from simdist.engines.engine import peak_rss_bytes
from simdist.errors import Diverged, InputError, RunError, SimdistError, format_command
from simdist.machine.out_of_memory import format_failed_allocation, format_memory_advice, is_out_of_memory
from simdist.registry import get_import_path
from simdist.results.io.atomic import is_disk_full
from simdist.results.io.output_folder import detect_folder_kind
from simdist.runs.session import Session
from simdist.scenario.stacking import find_custom_methods
from simdist.user_frames import add_location, is_from_user_code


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
        rows, folder = session.recorder.steps, session.recorder.folder
        if isinstance(error, (InputError, KeyboardInterrupt)) and not session.has_stepped:
            release_folder()
            if isinstance(error, KeyboardInterrupt) and detect_folder_kind(folder) == "run":
                raise KeyboardInterrupt(f"interrupted; `{format_command('resume', folder)}` resumes the run") from None
            raise
        step = rows[-1]["step"] if rows else 0
        details = _save_partial_results(session, error, step)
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


def _describe_resume(session: Session) -> str:
    resume = f"`{format_command('resume', session.recorder.folder)}`"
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
