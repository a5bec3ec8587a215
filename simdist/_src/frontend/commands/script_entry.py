"""``simdist.main``: the entry point that makes a scenario file runnable with ``python``."""

from __future__ import annotations

import itertools
import json
import os
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import redirect_stdout
from pathlib import Path
from typing import Any, Literal, NoReturn

from simdist._src.base.errors import InputError, suggest, trap_exit
from simdist._src.base.machine.limits import count_cores
from simdist._src.base.settings.named_config import to_plain_data
from simdist._src.base.settings.registry import reject_during_import
from simdist._src.frontend.commands.cli import app, run_and_exit
from simdist._src.frontend.commands.output import report_error, set_debug
from simdist._src.runs.scenario import KINDS
from simdist._src.runs.scenario.dotted_keys import check_disjoint_keys
from simdist._src.runs.scenario.loading import find_file_functions, parse_over, parse_set

#: Commands that take a scenario file.
COMMANDS = ("run", "sweep", "study", "plan", "tune", "check")
#: The command implied by each function that a script may define, in order of precedence.
_IMPLIED = {"study": "study", "sweep": "sweep", "scenario": "run"}

Grid = Mapping[str, Sequence[Any]]


def main(
    command: Literal["run", "sweep", "study", "plan"] | None = None,
    *,
    out: str | os.PathLike[str] | None = None,
    over: Grid | None = None,
    retime: Grid | None = None,
    report: bool = False,
    parallel: int | None = None,
    args: Sequence[str] | None = None,
    test: Callable[[], object] | None = None,
) -> NoReturn:
    """Run the calling script with the options of the ``simdist`` command, then exit.

    Call it last, under ``if __name__ == "__main__":``. ``python script.py [COMMAND] [OPTIONS]`` is then equivalent to
    ``simdist COMMAND script.py [OPTIONS]``. The keyword arguments are default options of the script's default command;
    the command line takes precedence.

    Args:
        command: the default command. If None, ``study`` when the script defines ``study()``, else ``sweep`` when it
            defines ``sweep()``, else ``run``. A ``run`` with values to vary becomes a ``sweep``.
        out: folder for the results (``--out``).
        over: dotted keys and the values to vary in a sweep or plan (``--over``).
        retime: dotted timing keys and the values at which to retime every run (``--retime``).
        report: whether a sweep also writes and summarizes its report (``--report``).
        parallel: how many runs of any sweep, study or tuning may train at a time on this machine (``--parallel``), up
            to its number of cores.
        args: command-line arguments; defaults to ``sys.argv[1:]``.
        test: a function to call before the default command, which does not run if it raises. It prints to stderr.

    Raises:
        InputError: if called from a notebook, or while simdist is importing the script.
    """
    reject_during_import("simdist.main()")
    caller = sys._getframe(1).f_globals
    file = Path(caller.get("__file__", ""))
    if not file.is_file():
        raise InputError("simdist.main() must be called from a script file; in a notebook, use simdist.run()")

    def dispatch() -> None:
        words = list(sys.argv[1:] if args is None else args)
        global_options = [word for word in words if word in ("--debug", "--version")]
        words = [word for word in words if word not in global_options]
        default = command or _infer_command(file)
        if default == "run" and (over or _find_values(words, "--over")):
            default = "sweep"
        name = words.pop(0) if words and not words[0].startswith("-") else default
        if name not in COMMANDS:
            raise InputError(f"unknown command {name!r}; expected {', '.join(COMMANDS)}.{suggest(name, COMMANDS)}")
        if name == default:
            if report and name != "sweep":
                raise InputError(f"simdist.main: report applies to sweeps, but the command is {name!r}")
            if retime and name == "plan":
                raise InputError("simdist.main: retime applies to runs, sweeps and studies; for a plan, use over")
            # Defaults come first because the last occurrence of an option wins.
            words = [
                *([] if out is None else [f"--out={os.fspath(out)}"]),
                *(["--report"] if report else []),
                *_format_grid("--over", over or {}, words, parse_set(_find_values(words, "--set"))),
                *_format_grid("--retime", retime or {}, words, {}),
                *words,
            ]
        if parallel is not None and name in ("sweep", "study", "tune") and not _find_values(words, "--ray-address"):
            words = [f"--parallel={min(parallel, count_cores())}", *words]
        if {"-h", "--help"} & {*words}:
            print(f"python {file.name} [{'|'.join(COMMANDS)}] [OPTIONS]")
            print(f"runs that simdist command on this script (default: {default}).\n")
        elif test is not None and name == default and "--version" not in global_options:
            _run_test(test, "--debug" in global_options)
        app([*global_options, name, str(file), *words], prog_name="simdist")

    run_and_exit(dispatch)


def _run_test(test: Callable[[], object], debug: bool) -> None:
    set_debug(debug)
    try:
        with redirect_stdout(sys.stderr), trap_exit(InputError):
            test()
    except Exception as error:  # User code can raise anything.
        sys.exit(report_error(error))


def _infer_command(file: Path) -> str:
    defined = find_file_functions(file, list(_IMPLIED))
    if not defined:
        raise InputError(f"{file}: expected a function scenario(), sweep() or study() above simdist.main()")
    return _IMPLIED[defined[0]]


def _find_values(words: Sequence[str], option: str) -> list[str]:
    """Return the values given as ``--option VALUE`` or ``--option=VALUE``."""
    separate = [value for word, value in itertools.pairwise(words) if word == option]
    return separate + [word.partition("=")[2] for word in words if word.startswith(f"{option}=")]


def _format_grid(option: str, grid: Grid, words: Sequence[str], fixed: Mapping[str, Any]) -> Iterator[str]:
    """Yield ``{option}=KEY=V1,V2,...`` for each key of a script's default ``grid`` not set on the command line."""
    varied = parse_over(_find_values(words, option), option)
    given = {**fixed, **{key: values[0] for key, values in varied.items()}}
    for key, values in grid.items():
        try:
            check_disjoint_keys(given, {key: values})
        except InputError:
            continue
        items = [values] if isinstance(values, str) else values
        yield f"{option}={key}=" + ",".join(
            json.dumps(to_plain_data(item, KINDS), ensure_ascii=False) for item in items
        )
