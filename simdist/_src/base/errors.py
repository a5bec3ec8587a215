"""User-facing exceptions with their command-line exit statuses, warnings, and helpers for their messages."""

from __future__ import annotations

import difflib
import shlex
import sys
import warnings
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from simdist._src.base.url_redaction import redact, redact_data

#: The distribution name for pip. ``simdist`` on PyPI is an unrelated project.
DISTRIBUTION = "simdist-testbed"
#: Packages whose stack frames are skipped when a warning is attributed to the user's code.
_LIBRARIES = ("simdist", "pydantic", "importlib", "contextlib", "functools")


def format_install_command(extra: str) -> str:
    """Return the pip command that installs simdist with the optional dependencies ``extra``, for error messages.

    >>> format_install_command("kjv")
    "pip install 'simdist-testbed[kjv]'"
    """
    return f"pip install '{DISTRIBUTION}[{extra}]'"


class SimdistError(Exception):
    """Base class of simdist's errors. Messages give the offending value, the expected value and a remedy."""

    exit_status = 3

    def __init__(self, *args: object) -> None:
        super().__init__(*redact_data(args))

    def with_message(self, message: str) -> SimdistError:
        """Return an error of the same kind with another message."""
        return type(self)(message)


class InputError(SimdistError, ValueError):
    """An invalid scenario, command-line value or file, detected before anything runs (exit status 2)."""

    exit_status = 2


class RunError(SimdistError, RuntimeError):
    """A failure during a run (exit status 3). The message gives the cause, the step and the results that were saved."""

    exit_status = 3


class WorkersLost(RunError):
    """Raised when processes that run the workers were killed, ran out of memory or lost their node.

    The run restarts from its last checkpoint on new processes, at most ``engine.retries`` times per checkpoint.
    """


class Diverged(RunError):
    """Training diverged: the loss is not finite or far above its initial value. Retrying unchanged cannot help."""


class ProgramError(RunError):
    """A bug in the code that each worker runs, such as mismatched collectives or a tensor of the wrong shape."""


class DeadlockError(ProgramError):
    """A deadlock among workers. The message lists each blocked worker and the operation that it is waiting for."""


@contextmanager
def trap_exit(kind: type[SimdistError]) -> Iterator[None]:
    """Context manager that raises the error class ``kind`` if user code tries to exit the process.

    Otherwise ``sys.exit(0)`` in a scenario or an optimizer would look like success. ``Exception``,
    ``KeyboardInterrupt`` and ``GeneratorExit`` propagate unchanged. Pass InputError before training, RunError during
    it.
    """
    try:
        yield
    except Exception, KeyboardInterrupt, GeneratorExit:
        raise
    except BaseException as error:
        got = f"{type(error).__name__}({error})"
        converted = kind(
            f"user code raised {got}, which would exit the program; expected it to return or raise an Exception"
        )
        raise converted.with_traceback(error.__traceback__) from error


def suggest(got: str, known: Iterable[str]) -> str:
    """Return ``" Did you mean 'x'?"`` for a known word that begins with ``got`` or is close to it, or else ``""``.

    >>> suggest("sharts", ["shards", "replicas"])
    " Did you mean 'shards'?"
    >>> suggest("fp8", ["fp64", "fp8_e4m3"])
    " Did you mean 'fp8_e4m3'?"
    """
    words = list(known)
    completions = sorted((word for word in words if len(got) > 1 and word.startswith(got)), key=len)
    near = completions or difflib.get_close_matches(got, words, n=1, cutoff=0.5)
    return f" Did you mean {near[0]!r}?" if near else ""


def join_first(names: Sequence[str], limit: int) -> str:
    """Join the first ``limit`` names with commas and append the number omitted, as in ``a, b and 3 more``."""
    return ", ".join(names[:limit]) + (f" and {len(names) - limit} more" if len(names) > limit else "")


#: Suffix of the error message for an output folder that already holds a run.
RESUME_ADVICE = ". To continue that run, use `simdist resume`, or add --resume to `simdist run`"


def format_command(*words: str | Path) -> str:
    """Return a shell-quoted ``simdist`` command that users can copy from a message.

    >>> format_command("resume", Path("runs/my run")), format_command("report", Path("-x"))
    ("simdist resume 'runs/my run'", 'simdist report ./-x')
    """
    # A path that starts with "-" would be parsed as an option.
    arguments = [f"./{word}" if isinstance(word, Path) and str(word).startswith("-") else str(word) for word in words]
    return shlex.join(["simdist", *map(redact, arguments)])


def warn_caller(message: str, category: type[Warning] = UserWarning) -> None:
    """Issue a warning, attributed to the nearest caller outside simdist."""
    frame = sys._getframe()
    level = 1
    while frame.f_back is not None and str(frame.f_globals.get("__name__")).partition(".")[0] in _LIBRARIES:
        frame = frame.f_back
        level += 1
    warnings.warn(message, category, stacklevel=level)
