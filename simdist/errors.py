"""The exceptions that a user may meet, each with the exit status that the command line gives it."""

from __future__ import annotations

import difflib
import shlex
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

from simdist.credentials import redact, redact_data

#: what pip calls this project: ``simdist`` on PyPI is another one
DISTRIBUTION = "simdist-testbed"


def installing(extra: str) -> str:
    """Return the command that installs an extra, for messages.

    >>> installing("kjv")
    "pip install 'simdist-testbed[kjv]'"
    """
    return f"pip install '{DISTRIBUTION}[{extra}]'"


class SimdistError(Exception):
    """Base class: a message for people (what was got, what was expected, what to write instead)."""

    exit_status = 3

    def __init__(self, *args: object) -> None:
        super().__init__(*redact_data(args))


class InputError(SimdistError, ValueError):
    """The scenario, a command-line value or a file is wrong; nothing has been run (exit status 2)."""

    exit_status = 2


class RunError(SimdistError, RuntimeError):
    """The run itself failed (exit status 3): what failed, at which step, what was saved."""

    exit_status = 3


class WorkersLost(RunError):
    """Processes that held workers are gone (killed, their node lost, out of memory): a fresh set may go on.

    A run goes on by itself from its last checkpoint, ``engine.retries`` times at most.
    """


class Diverged(RunError):
    """The loss is no number any more, or far above where it began: with these settings it always comes to that."""


class ProgramError(RunError):
    """A worker program broke a rule of the engine (workers disagree on a collective, bad shape, ...)."""


class DeadlockError(ProgramError):
    """No worker can wake any more; the message lists every waiting worker and what it waits for."""


@contextmanager
def contained(kind: type[SimdistError]) -> Iterator[None]:
    """Run code that users bring: it may fail, but not end the program.

    ``sys.exit(0)`` in a scenario or an optimizer would look like success. It becomes an error, as does whatever else is
    no ``Exception``, but for Ctrl-C.

    Args:
        kind: what such an end is: bad input before a run, a failure of the run later.
    """
    try:
        yield
    except (Exception, KeyboardInterrupt, GeneratorExit):
        raise
    except BaseException as error:
        got = f"{type(error).__name__}({error})"
        told = kind(
            f"got {got} from a user's code, which would end the program; expected it to return, or an Exception"
        )
        raise told.with_traceback(error.__traceback__) from error


def suggest(got: str, known: Iterable[str]) -> str:
    """Return ``" Did you mean 'x'?"`` for the nearest known word, or an empty string.

    >>> suggest("sharts", ["shards", "replicas"])
    " Did you mean 'shards'?"
    """
    near = difflib.get_close_matches(got, list(known), n=1, cutoff=0.5)
    return f" Did you mean {near[0]!r}?" if near else ""


def command(*words: str | Path) -> str:
    """Return a ``simdist`` command for people to copy: a shell reads each word as it is, whatever is in it.

    >>> command("resume", Path("runs/my run")), command("report", Path("-x"))
    ("simdist resume 'runs/my run'", 'simdist report ./-x')
    """
    # a path that begins like an option would be taken for one
    plain = [f"./{word}" if isinstance(word, Path) and str(word).startswith("-") else str(word) for word in words]
    return shlex.join(["simdist", *map(redact, plain)])
