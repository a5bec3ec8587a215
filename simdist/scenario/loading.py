"""From a path and ``--set KEY=VALUE`` texts to a checked scenario or sweep.

A path is a Python file with ``scenario()`` or ``sweep()``, a YAML file, or a run folder (its ``scenario.yaml``).
"""

from __future__ import annotations

import os
import traceback
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Literal

from pydantic import ValidationError

from simdist.compat.folder_format import check_folder
from simdist.credentials import restore_data
from simdist.errors import InputError, SimdistError, command, contained
from simdist.files.text_reader import read_text
from simdist.files.yaml_io import parse
from simdist.registry import load_file
from simdist.scenario.dotted_keys import check_apart, check_methods
from simdist.scenario.overrides import override, parse_over, parse_set
from simdist.scenario.scenario import Scenario, Sweep
from simdist.scenario.validation_errors import checked, explain, prefixed

__all__ = [
    "load",
    "load_scenario",
    "load_sweep",
    "override",
    "parse_over",
    "parse_set",
]


def load(
    path: str, overrides: Sequence[str] = (), prefer: Literal["scenario", "sweep"] = "scenario"
) -> Scenario | Sweep:
    """Read a scenario or sweep and put overrides in (into a sweep's base).

    Args:
        path: a Python file, a YAML file, or a run or sweep folder.
        overrides: ``KEY=VALUE`` texts.
        prefer: which function of a Python file to call when it has both.

    Raises:
        InputError: for whatever is wrong with the file or the overrides.
    """
    found = _read(path, prefer)
    changes = parse_set(overrides)
    return varied(found, changes, {}) if isinstance(found, Sweep) else override(found, changes)


def load_sweep(path: str, overrides: Sequence[str], over: Sequence[str]) -> Sweep:
    """Read a sweep, or a scenario to be varied, and put in what is fixed and what is varied.

    Args:
        path: a Python file, a YAML file, or a run or sweep folder.
        overrides: ``KEY=VALUE`` texts, for every point.
        over: ``KEY=V1,V2,...`` texts; a key that the sweep varies already gets these values instead.

    Raises:
        InputError: for whatever is wrong with them, and when nothing is varied.
    """
    found = _read(path, "sweep")
    changes = parse_set(overrides)
    if isinstance(found, Scenario):
        found = Sweep(base=found, name=f"{changes.get('name', found.name)}-sweep")
    wanted = varied(found, changes, parse_over(over))
    if not wanted.over and not wanted.methods:
        raise InputError(f"got the scenario {path!r} without --over; expected --over KEY=V1,V2,... or a sweep()")
    return wanted


def load_scenario(path: str, overrides: Sequence[str] = ()) -> Scenario:
    """Read what must be a single scenario (see :func:`load`)."""
    found = load(path, overrides)
    if isinstance(found, Sweep):
        instead = command("sweep", Path(path))
        raise InputError(f"got {path!r}, which describes a sweep; expected a scenario: write `{instead}`")
    return found


def varied(sweep: Sweep, fixed: Mapping[str, Any], over: Mapping[str, list[Any]]) -> Sweep:
    """Return a sweep with more keys fixed and varied.

    Keys of sections in which something is varied are put in with every point, as they may need each other: an optimizer
    is no optimizer without its learning rate. All others are put into the base at once.

    Raises:
        InputError: when the same key is fixed and varied, there are too many points, or a fixed key does not fit.
    """
    over = {**sweep.over, **over}
    check_apart(fixed, over)
    check_methods(sweep.methods, fixed, over)
    sections = {key.partition(".")[0] for keys in (over, *sweep.methods.values()) for key in keys}
    later = {key: value for key, value in fixed.items() if key.partition(".")[0] in sections}
    now = {key: value for key, value in fixed.items() if key not in later}
    data = {"base": override(sweep.base, now), "over": over, "fixed": {**sweep.fixed, **later}}
    return checked(Sweep, {**data, "name": sweep.name, "methods": sweep.methods})


def _read(path: str, prefer: str) -> Scenario | Sweep:
    file = _file_of(path)
    if file.suffix.lower() == ".py":
        return _from_python(file, prefer)
    data = read_data(path)
    if is_study(data):
        raise InputError(
            f"got {path!r}, which describes a study; expected a scenario: write `{command('study', Path(path))}`"
        )
    return checked(Sweep, data, str(file)) if "base" in data else checked(Scenario, data, str(file))


def _file_of(path: str) -> Path:
    file = Path(path)
    if file.is_dir():
        inside = [file / name for name in ("scenario.yaml", "sweep.yaml", "study.yaml") if (file / name).is_file()]
        if not inside:
            raise InputError(f"got the folder {path!r} without scenario.yaml; expected a run folder or a scenario file")
        file = inside[0]
    if not file.exists():
        raise InputError(
            f"got the scenario {path!r}, which does not exist; expected a .py or .yaml file or a run folder"
            + (
                " (`simdist init examples` writes those of the documentation)"
                if file.parent.name == "scenarios"
                else ""
            )
        )
    if file.suffix.lower() not in (".py", ".yaml", ".yml"):
        raise InputError(f"got the scenario {path!r}; expected a Python file (.py) or a YAML file (.yaml)")
    return file


def read_data(path: str) -> dict[str, Any]:
    """Return a scenario or sweep from a YAML file or a folder as plain data, as it stands there.

    Raises:
        InputError: for a file that is missing, or holds something else.
    """
    file = _file_of(path)
    if file.name in ("scenario.yaml", "sweep.yaml", "study.yaml"):
        check_folder(file.parent)
    data = restore_data(parse(read_text(file, "the scenario", "YAML text"), str(file)))
    if not isinstance(data, dict):
        raise InputError(f"{file}: got {data!r}; expected the sections of a scenario, such as 'optimizer:'")
    return data


def is_study(data: Mapping[str, Any]) -> bool:
    """Whether plain data are those of a study, and not of a sweep: it says how methods are tuned and compared."""
    return "base" in data and bool({"tuning", "seeds", "networks", "target", "quick"} & data.keys())


def _from_python(file: Path, prefer: str) -> Scenario | Sweep:
    if defined_in(file, ["scenario", "sweep", "study"]) == ["study"]:
        raise InputError(
            f"got {str(file)!r}, which has a study() alone; expected scenario() or sweep(): write "
            f"`{command('study', file)}`"
        )
    name, found = called_in(file, [prefer, "sweep" if prefer == "scenario" else "scenario"], "a Scenario")
    if not isinstance(found, (Scenario, Sweep)):
        raise InputError(
            f"got {type(found).__name__} from {name}() of {str(file)!r}; expected a simdist.Scenario or Sweep"
        )
    return found


def called_in(file: Path, names: Sequence[str], wanted: str) -> tuple[str, Any]:
    """Call the first function of some names that a Python file has, and return its name and what it returns.

    Args:
        wanted: what that should be, for messages.

    Raises:
        InputError: when there is none, or the file or the function raises anything, with the line.
    """
    module = _imported(file, wanted)
    name = next((name for name in names if _is_own(getattr(module, name, None))), None)
    if name is None:
        none = " nor ".join(f"{name}()" for name in sorted(names))
        raise InputError(
            f"{file}: got {'neither ' if len(names) > 1 else 'no '}{none}; expected a function that returns {wanted}"
        )
    try:
        with contained(InputError):
            return name, getattr(module, name)()
    except Exception as error:  # whatever a user's function raises
        raise InputError(_blame(file, error, wanted)) from error


def defined_in(file: Path, names: Sequence[str]) -> list[str]:
    """Return which functions of some names a Python file has; see :func:`called_in` for errors."""
    module = _imported(file, "a Scenario")
    return [name for name in names if _is_own(getattr(module, name, None))]


def _imported(file: Path, wanted: str) -> Any:
    try:
        return load_file(file)
    except InputError as error:
        cause = error.__cause__
        if cause is None:
            raise
        raise InputError(_blame(file, cause, wanted)) from cause


def _is_own(thing: Any) -> bool:
    """Whether something is a function, and not simdist's own of that name, imported to be called."""
    return callable(thing) and not str(getattr(thing, "__module__", "")).startswith("simdist.api.")


def _blame(file: Path, error: BaseException, wanted: str) -> str:
    """Say where a scenario file raised, and what: without a traceback."""
    if isinstance(error, SyntaxError):
        return f"{file}, line {error.lineno}: got a syntax error ({error.msg}); expected valid Python"
    frames = traceback.extract_tb(error.__traceback__)
    own = [frame.lineno for frame in frames if os.path.abspath(frame.filename) == os.path.abspath(file)]
    where = f"{file}, line {own[-1]}" if own else str(file)
    if isinstance(error, ValidationError):
        return prefixed(where, explain(error))
    if isinstance(error, SimdistError):
        return prefixed(where, str(error))
    return f"{where}: got {type(error).__name__} ({error}) from the file; expected it to return {wanted}"
