"""What a command answers: tables for people or JSON for programs; and when something is wrong one message on stderr."""

from __future__ import annotations

import functools
import io
import traceback
from collections.abc import Callable
from contextlib import redirect_stdout
from typing import Any, TypeVar, cast

import typer

from simdist.credentials import redact, redact_data
from simdist.errors import InputError, RunError, SimdistError, contained
from simdist.machine.safe_stdio import check_answer

F = TypeVar("F", bound=Callable[..., Any])

#: characters of a message's line that are shown from its beginning and from its end, where it is very long
_QUOTED = 1000
#: what the options before the command's name say; set anew by every call
options = {"debug": False}


def answers(command: F) -> F:
    """Turn what a command raises into one message on stderr and an exit status.

    A command prints for people and returns the same as plain data. With ``--json`` (its argument ``as_json``) that data
    is all that stands on stdout.
    """

    @functools.wraps(command)
    def wrapped(*args: Any, **kwargs: Any) -> None:
        try:
            with contained(InputError):
                if not kwargs.get("as_json"):
                    command(*args, **kwargs)
                    return
                with redirect_stdout(io.StringIO()):
                    found = command(*args, **kwargs)
            typer.echo(as_json(found))
            check_answer()
        except (KeyboardInterrupt, Exception) as error:
            if isinstance(error, (typer.Exit, typer.Abort, typer.BadParameter)):
                raise
            raise typer.Exit(report_error(error)) from None

    return cast(F, wrapped)


def as_json(data: Any) -> str:
    """Write plain data, numpy's numbers and paths as JSON; a number that is none becomes null.

    >>> as_json({"loss": float("inf")})
    '{\\n  "loss": null\\n}'
    """
    from pydantic_core import to_json

    return to_json(redact_data(data), indent=2, inf_nan_mode="null", fallback=_plain).decode()


def _plain(value: Any) -> Any:
    return value.item() if hasattr(value, "item") else redact(str(value))


def report_error(error: BaseException) -> int:
    """Print one message on stderr and return the exit status."""
    debug = options["debug"]
    if debug and not isinstance(error, KeyboardInterrupt):
        typer.echo(redact("".join(traceback.format_exception(error))), err=True, nl=False)
    if isinstance(error, KeyboardInterrupt):
        text = redact(str(error)) or "interrupted"
        typer.echo(f"{text[:1].upper()}{text[1:]}", err=True)
        return 130
    if isinstance(error, SimdistError):
        typer.echo(f"Error: {_shortened(str(error))}", err=True)
        return error.exit_status
    from pydantic import ValidationError

    if isinstance(error, ValidationError):
        from simdist.scenario.validation_errors import explain

        typer.echo(f"Error: {_shortened(explain(error))}", err=True)
        return InputError.exit_status
    from simdist.machine.out_of_memory import is_out_of_memory, wanted

    if is_out_of_memory(error):  # a run that has begun tells it by itself
        typer.echo(
            f"Error: got a scenario for which this machine has not enough memory{wanted(error)}; expected a smaller "
            "workload, fewer workers, or `simdist plan`, which needs shapes only",
            err=True,
        )
        return InputError.exit_status
    hint = "" if debug else " Run 'simdist --debug ...' to see where."
    typer.echo(f"Error: simdist itself failed: {type(error).__name__}: {_shortened(str(error))}.{hint}", err=True)
    return RunError.exit_status


def _shortened(text: str) -> str:
    """Return a redacted message without the middle of lines that quote a file's worth of text."""
    return "\n".join(
        line if len(line) <= 2 * _QUOTED else f"{line[:_QUOTED]} [...] {line[-_QUOTED:]}"
        for line in redact(text).split("\n")
    )
