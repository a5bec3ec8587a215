"""Output and error handling for all commands: text or JSON on stdout, and a single error message on stderr."""

from __future__ import annotations

import errno
import functools
import io
import os
import traceback
from collections.abc import Callable
from contextlib import redirect_stdout
from typing import Any, cast

import typer

from simdist._src.base.errors import InputError, RunError, SimdistError, trap_exit
from simdist._src.base.machine.default_device import suspend_default_device
from simdist._src.base.machine.safe_stdio import check_stdout_complete
from simdist._src.base.url_redaction import redact, redact_data

#: Number of characters kept at each end of a very long line in an error message.
_KEPT_CHARACTERS = 1000
#: Global command-line options, reset on every invocation.
options = {"debug": False}


def set_debug(debug: bool) -> None:
    """Show tracebacks from now on if ``debug`` or ``SIMDIST_DEBUG`` is set."""
    options["debug"] = debug or os.environ.get("SIMDIST_DEBUG", "") not in ("", "0")


def handle_output[F: Callable[..., Any]](command: F) -> F:
    """Wrap a command with ``--json`` output and the conversion of exceptions to a message and an exit status.

    A command prints human-readable text and returns the same information as plain data. If its ``as_json`` argument is
    set, the text is suppressed and the data is the only output on stdout.
    """

    @functools.wraps(command)
    def wrapped(*args: Any, **kwargs: Any) -> None:
        try:
            with trap_exit(InputError), suspend_default_device(warn=True):
                if not kwargs.get("as_json"):
                    command(*args, **kwargs)
                    return
                with redirect_stdout(io.StringIO()):
                    result = command(*args, **kwargs)
            typer.echo(as_json(result))
            check_stdout_complete()
        except (KeyboardInterrupt, Exception) as error:
            if isinstance(error, (typer.Exit, typer.Abort, typer.BadParameter)):
                raise
            raise typer.Exit(report_error(error)) from None

    return cast(F, wrapped)


def format_optional(value: Any, formatter: Callable[[Any], str] = str) -> str:
    """Format a value for a table, or None as a dash."""
    return "-" if value is None else formatter(value)


def as_json(data: Any) -> str:
    """Serialize plain data, NumPy scalars and paths as JSON. NaN and infinity become null.

    >>> as_json({"loss": float("inf")})
    '{\\n  "loss": null\\n}'
    """
    from pydantic_core import to_json

    return to_json(redact_data(data), indent=2, inf_nan_mode="null", fallback=_json_fallback).decode()


def _json_fallback(value: Any) -> Any:
    return value.item() if hasattr(value, "item") else redact(str(value))


def report_error(error: BaseException) -> int:
    """Print one message on stderr and return the exit status."""
    if isinstance(error, KeyboardInterrupt):
        text = redact(str(error)) or "interrupted"
        typer.echo(f"{text[:1].upper()}{text[1:]}", err=True)
        return 130
    if options["debug"]:
        typer.echo(redact("".join(traceback.format_exception(error))), err=True, nl=False)
    message, status = _explain(error)
    typer.echo(f"Error: {message}", err=True)
    return status


def _explain(error: BaseException) -> tuple[str, int]:
    """Return the message and the exit status for an error."""
    from simdist._src.base.user_frames import describe_error, is_from_user_code  # imports pydantic

    if isinstance(error, SimdistError):
        return _shorten(describe_error(error)), error.exit_status
    if isinstance(error, OSError) and error.errno == errno.ENAMETOOLONG:
        return f"got the path {_shorten(repr(error.filename))}; expected a shorter file name", InputError.exit_status
    from pydantic import ValidationError

    if isinstance(error, ValidationError):
        from simdist._src.runs.scenario.validation_errors import format_validation_error

        return _shorten(format_validation_error(error)), InputError.exit_status
    from simdist._src.base.machine.out_of_memory import format_failed_allocation, is_out_of_memory

    if is_out_of_memory(error):  # A run that has already started reports this itself.
        problem = f"this machine does not have enough memory for the scenario{format_failed_allocation(error)}"
        advice = "use a smaller workload, fewer workers, or `simdist plan`, which needs only shapes"
        return f"{problem}; {advice}", InputError.exit_status
    if is_from_user_code(error):
        return _shorten(describe_error(error)), RunError.exit_status
    hint = "" if options["debug"] else " Run 'simdist --debug ...' for a traceback."
    return f"internal error in simdist: {type(error).__name__}: {_shorten(str(error))}.{hint}", RunError.exit_status


def _shorten(text: str) -> str:
    """Redact credentials from a message and cut the middle out of very long lines."""
    return "\n".join(
        line if len(line) <= 2 * _KEPT_CHARACTERS else f"{line[:_KEPT_CHARACTERS]} [...] {line[-_KEPT_CHARACTERS:]}"
        for line in redact(text).split("\n")
    )
