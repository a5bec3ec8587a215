"""Loading of validated scenarios and sweeps from a path and ``--set KEY=VALUE`` overrides.

The path is a Python file that defines ``scenario()`` or ``sweep()``, a YAML file, or a run folder with a
``scenario.yaml``.
"""

from __future__ import annotations

import os
import traceback
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path
from typing import Any, Literal

from pydantic import ValidationError

from simdist._src.base.errors import InputError, SimdistError, format_command, trap_exit
from simdist._src.base.files.folder_format import check_folder, check_format
from simdist._src.base.files.text_reader import read_text
from simdist._src.base.files.yaml_io import parse_yaml
from simdist._src.base.machine.default_device import preserve_default_device
from simdist._src.base.settings.registry import load_file
from simdist._src.base.url_redaction import restore_data
from simdist._src.runs.scenario.dotted_keys import check_disjoint_keys, check_method_keys, merge_overrides
from simdist._src.runs.scenario.overrides import override, parse_over, parse_set
from simdist._src.runs.scenario.scenario import Scenario, Sweep
from simdist._src.runs.scenario.stored_models import restore_model
from simdist._src.runs.scenario.validation_errors import format_validation_error, prefix_location, validate_settings
from simdist._src.runs.storage.migration.steps import upgrade_settings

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
    """Load a scenario or sweep and apply overrides. For a sweep, the overrides apply to every run.

    Args:
        path: a Python file, a YAML file, or a run or sweep folder.
        overrides: ``KEY=VALUE`` strings.
        prefer: which to call if a Python file defines both ``scenario()`` and ``sweep()``.

    Raises:
        InputError: if the file or an override is invalid.
    """
    loaded = _read(path, prefer)
    changes = parse_set(overrides)
    return extend_sweep(loaded, changes, {}) if isinstance(loaded, Sweep) else override(loaded, changes)


def load_sweep(
    path: str,
    overrides: Sequence[str],
    over: Sequence[str],
    extend: Callable[..., Sweep] | None = None,
    global_batch: int | None = None,
) -> Sweep:
    """Load a sweep, or build one from a single scenario, and apply the command line's ``--set`` and ``--over``.

    Args:
        path: a Python file, a YAML file, or a run or sweep folder.
        overrides: ``KEY=VALUE`` strings that apply to every run of the sweep.
        over: ``KEY=V1,V2,...`` strings with the values to sweep. They replace the values of a key that the sweep
            already varies.
        extend: applies both in place of :func:`extend_sweep`.
        global_batch: replaces that of the sweep.

    Raises:
        InputError: if the file or an option is invalid, or nothing is varied.
    """
    loaded = _read(path, "sweep")
    changes = parse_set(overrides)
    if isinstance(loaded, Scenario):
        loaded = Sweep(base=loaded, name=f"{changes.get('name', loaded.name)}-sweep")
    if global_batch is not None:
        loaded = validate_settings(Sweep, {**dict(loaded), "global_batch": global_batch})
    sweep = (extend or extend_sweep)(loaded, changes, parse_over(over))
    if not sweep.over and not sweep.methods:
        raise InputError(f"got the scenario {path!r} without --over; expected --over KEY=V1,V2,... or a sweep()")
    return sweep


def load_scenario(path: str, overrides: Sequence[str] = ()) -> Scenario:
    """Load a single scenario as :func:`load` does, rejecting sweeps."""
    loaded = load(path, overrides)
    if isinstance(loaded, Sweep):
        instead = format_command("sweep", Path(path))
        raise InputError(f"got {path!r}, which describes a sweep; expected a scenario: use `{instead}`")
    return loaded


def extend_sweep(sweep: Sweep, fixed: Mapping[str, Any], over: Mapping[str, list[Any]]) -> Sweep:
    """Return a copy of a sweep with more overrides for all runs (``fixed``) and more keys to vary (``over``).

    A fixed key in a section that the sweep varies or fixes is applied to each run with those values, because the
    keys can depend on each other: an optimizer is invalid without its learning rate. Other fixed keys are applied to
    the base scenario immediately. The key ``budgets`` sets those of the sweep.

    Raises:
        InputError: if a key is both fixed and varied, there are too many runs, or a fixed value is invalid.
    """
    budgets = fixed.get("budgets", sweep.budgets)
    fixed = {key: value for key, value in fixed.items() if key != "budgets"}
    over = {**sweep.over, **over}
    check_disjoint_keys(fixed, over)
    methods = {label: _drop_engine_options(keys, {*fixed, *over}) for label, keys in sweep.methods.items()}
    check_method_keys(methods, fixed, over)
    sections = {key.partition(".")[0] for keys in (over, sweep.fixed, *sweep.methods.values()) for key in keys}
    if sweep.global_batch is not None and "workload.batch" in fixed:
        raise InputError(
            f"workload.batch: got {fixed['workload.batch']}, but the global batch of {sweep.global_batch} determines "
            "it; expected only --global-batch"
        )
    per_point = {key: value for key, value in fixed.items() if key.partition(".")[0] in sections}
    for_base = {key: value for key, value in fixed.items() if key not in per_point}
    data = {"base": override(sweep.base, for_base), "over": over, "fixed": merge_overrides(sweep.fixed, per_point)}
    return validate_settings(Sweep, {**dict(sweep), **data, "methods": methods, "budgets": budgets})


def _drop_engine_options(method: Mapping[str, Any], given: Collection[str]) -> dict[str, Any]:
    """Return a method without those options of its engine that keys ``given`` for all runs replace."""
    options = {key for key in method if key.startswith("engine.") and key != "engine.name"}
    replaced = options if "engine" in given or "engine.name" in given else options.intersection(given)
    return {key: value for key, value in method.items() if key not in replaced}


def _read(path: str, prefer: str) -> Scenario | Sweep:
    file = _resolve_file(path)
    if file.suffix.lower() == ".py":
        return _from_python(file, prefer)
    data = read_data(path)
    if is_study(data):
        raise InputError(
            f"got {path!r}, which describes a study; expected a scenario: use `{format_command('study', Path(path))}`"
        )
    if is_launch(data):
        raise InputError(
            f"got {path!r}, which describes a launched script; expected a scenario. To repeat the launch with other "
            f"arguments or settings, use `{format_command('run', Path(path))} --set KEY=VALUE` once for each; to "
            "change only the network or device, use `simdist retime`"
        )
    if "base" in data:
        return validate_settings(Sweep, data, str(file))
    scenario = validate_settings(Scenario, data, str(file))
    return restore_model(scenario, file.parent) if file.name == "scenario.yaml" else scenario


def _resolve_file(path: str) -> Path:
    file = Path(path)
    if file.is_dir():
        candidates = [file / name for name in ("scenario.yaml", "sweep.yaml", "study.yaml") if (file / name).is_file()]
        if not candidates:
            raise InputError(f"got the folder {path!r} without scenario.yaml; expected a run folder or a scenario file")
        file = candidates[0]
    if not file.exists():
        hint = " (`simdist init examples` creates the scenarios used in the documentation)"
        raise InputError(
            f"got the scenario {path!r}, which does not exist; expected a .py or .yaml file or a run folder"
            + (hint if file.parent.name == "scenarios" else "")
        )
    if file.suffix.lower() not in (".py", ".yaml", ".yml"):
        raise InputError(f"got the scenario {path!r}; expected a Python file (.py) or a YAML file (.yaml)")
    return file


def read_data(path: str) -> dict[str, Any]:
    """Read a scenario or sweep from a YAML file or folder as plain data in the current format, without validating it.

    Raises:
        InputError: if the file is missing or does not contain a mapping.
    """
    file = _resolve_file(path)
    if file.name in ("scenario.yaml", "sweep.yaml", "study.yaml"):
        check_folder(file.parent)
    data = restore_data(parse_yaml(read_text(file, "the scenario", "YAML text"), str(file)))
    if not isinstance(data, dict):
        raise InputError(f"{file}: got {data!r}; expected the sections of a scenario, such as 'optimizer:'")
    check_format(file, data)
    return upgrade_settings(data)


def is_study(data: Mapping[str, Any]) -> bool:
    """Return whether parsed YAML describes a study (tuning followed by a comparison) and not a sweep or scenario."""
    return "base" in data and bool({"tuning", "seeds", "networks", "target", "quick"} & data.keys())


def is_launch(data: Mapping[str, Any]) -> bool:
    """Return whether parsed YAML describes a script for ``simdist launch`` and not a scenario."""
    return "launch" in data and "workload" not in data


def _from_python(file: Path, prefer: str) -> Scenario | Sweep:
    if find_file_functions(file, ["scenario", "sweep", "study"]) == ["study"]:
        raise InputError(
            f"got {str(file)!r}, which defines only study(); expected scenario() or sweep(): use "
            f"`{format_command('study', file)}`"
        )
    name, result = call_file_function(file, [prefer, "sweep" if prefer == "scenario" else "scenario"], "a Scenario")
    if not isinstance(result, (Scenario, Sweep)):
        raise InputError(
            f"got {type(result).__name__} from {name}() of {str(file)!r}; expected a simdist.Scenario or Sweep"
        )
    return result


def call_file_function(file: Path, names: Sequence[str], wanted: str) -> tuple[str, Any]:
    """Call the first of the functions ``names`` that a Python file defines, and return its name and result.

    Args:
        wanted: description of the expected result, for error messages.

    Raises:
        InputError: if the file defines none of the functions, or if importing it or calling the function raises.
    """
    module = _import_file(file, wanted)
    name = next((name for name in names if _is_user_function(getattr(module, name, None))), None)
    if name is None:
        missing = " nor ".join(f"{name}()" for name in sorted(names))
        raise InputError(
            f"{file}: got {'neither ' if len(names) > 1 else 'no '}{missing}; expected a function that returns {wanted}"
        )
    try:
        with trap_exit(InputError), preserve_default_device():
            return name, getattr(module, name)()
    except Exception as error:  # User code can raise anything.
        raise InputError(_format_file_error(file, error, wanted)) from error


def find_file_functions(file: Path, names: Sequence[str]) -> list[str]:
    """Return the subset of ``names`` that a Python file defines as functions."""
    module = _import_file(file, "a Scenario")
    return [name for name in names if _is_user_function(getattr(module, name, None))]


def _import_file(file: Path, wanted: str) -> Any:
    try:
        return load_file(file)
    except InputError as error:
        cause = error.__cause__
        if cause is None:
            raise
        raise InputError(_format_file_error(file, cause, wanted)) from cause


def _is_user_function(obj: Any) -> bool:
    """Return whether an object is callable and not an imported API function such as ``simdist.sweep``."""
    return callable(obj) and not str(getattr(obj, "__module__", "")).startswith("simdist._src.frontend.api.")


def _format_file_error(file: Path, error: BaseException, wanted: str) -> str:
    """Format an error from a scenario file with its line number and without a traceback."""
    if isinstance(error, SyntaxError):
        return f"{file}, line {error.lineno}: got a syntax error ({error.msg}); expected valid Python"
    frames = traceback.extract_tb(error.__traceback__)
    lines = [frame.lineno for frame in frames if os.path.abspath(frame.filename) == os.path.abspath(file)]
    where = f"{file}, line {lines[-1]}" if lines else str(file)
    if isinstance(error, ValidationError):
        return prefix_location(where, format_validation_error(error))
    if isinstance(error, SimdistError):
        return prefix_location(where, str(error))
    return f"{where}: got {type(error).__name__} ({error}) from the file; expected it to return {wanted}"
