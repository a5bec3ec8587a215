"""The ``simdist`` command: global options, command registration and exit status.

Exit status: 0 success, 2 bad input, 3 the run failed, 130 interrupted.
"""

from __future__ import annotations

import os
import sys
import warnings
from collections.abc import Callable
from typing import Annotated, Any, NoReturn

import typer
from typer.core import TyperGroup

from simdist._src.base.errors import InputError
from simdist._src.base.machine.parent_death import end_forks_with_this_thread
from simdist._src.base.machine.safe_stdio import install_safe_streams
from simdist._src.base.machine.signals import exit_immediately, ignore_signals, install_signal_handlers
from simdist._src.base.machine.tempdirs import remove_abandoned
from simdist._src.frontend.commands.declarations import analysis, launching, setup, training
from simdist._src.frontend.commands.options import COMPLETION, VERSION, example
from simdist._src.frontend.commands.output import handle_output, report_error, set_debug


class _RootGroup(TyperGroup):
    """Leaves ``--help`` out of its own output, so that all commands fit on one screen."""

    def get_help_option(self, ctx: Any) -> Any:
        option: Any = super().get_help_option(ctx)
        option.hidden = True
        return option


app = typer.Typer(
    cls=_RootGroup,
    name="simdist",
    help="Distributed training without a cluster: counted bytes and simulated time.",
    epilog=example("simdist init && simdist run scenario.py"),
    no_args_is_help=True,
    add_completion=False,
    pretty_exceptions_enable=False,
    rich_markup_mode=None,  # plain help fits on one screen
    context_settings={"help_option_names": ["-h", "--help"]},
)
for group in (training, launching, analysis, setup):
    app.registered_commands += group.app.registered_commands


def _check_names() -> None:
    """Check up front that the arguments and the working directory's path are valid text for recording in results.

    Raises:
        InputError: if the working directory was deleted or a name is not valid Unicode.
    """
    try:
        here = os.getcwd()
    except OSError as error:
        raise InputError(
            f"the working directory no longer exists ({error.strerror}); change to another folder"
        ) from None
    for name in (*sys.argv[1:], here):
        try:
            name.encode()
        except UnicodeEncodeError:
            raise InputError(
                f"got the name {name!a}, which is not valid {sys.getfilesystemencoding()}; expected UTF-8 names: "
                "rename the file or folder, or set LC_ALL=C.UTF-8 if the name is already UTF-8"
            ) from None


@app.callback()
@handle_output
def common(
    version: VERSION = False,
    completion: COMPLETION = None,
    debug: Annotated[bool, typer.Option("--debug", help="Show tracebacks (also: SIMDIST_DEBUG=1).")] = False,
) -> None:
    """Train, time and compare distributed methods without a cluster."""
    set_debug(debug)
    _check_names()
    remove_abandoned()


def main() -> None:
    """Entry point of the ``simdist`` command."""
    run_and_exit(app)


def _format_warning(
    message: Warning | str, category: type[Warning], filename: str, lineno: int, line: str | None = None
) -> str:
    """Format a warning as one line. The location is left out if the cause is a command-line option or a YAML file."""
    from_command = not {"typer", "click"}.isdisjoint(filename.split(os.sep))
    where = "" if from_command else f" ({filename}:{lineno})"
    return f"simdist: {category.__name__}: {message}{where}\n"


def run_and_exit(command: Callable[[], object]) -> NoReturn:
    """Run a command with signal handlers installed, then exit with its status."""
    install_safe_streams()
    warnings.formatwarning = _format_warning
    install_signal_handlers()
    end_forks_with_this_thread()
    try:
        command()
        status: Any = 0
    except (KeyboardInterrupt, InputError) as error:
        status = report_error(error)
    except SystemExit as end:
        status = end.code
        if isinstance(interrupted := getattr(end.__context__, "__cause__", None), KeyboardInterrupt):
            report_error(interrupted)  # typer exits silently if interrupted before the command starts
    ignore_signals()
    if embedded := sys.modules.get("simdist._src.engines.ray.embedded"):
        embedded.stop_embedded()  # exit_immediately skips exit handlers
    if "ray" in sys.modules or status == 130:
        exit_immediately(status if isinstance(status, int) else int(status is not None))
    sys.exit(status)


if __name__ == "__main__":
    main()
