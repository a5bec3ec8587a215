"""Loading of a study from a Python file that defines ``study()``, a YAML file, or an existing study folder."""

from __future__ import annotations

from pathlib import Path

from simdist._src.base.errors import InputError
from simdist._src.base.settings.named_config import to_plain_data
from simdist._src.extras.studies.settings import StudySettings
from simdist._src.runs.scenario import KINDS, Scenario, Sweep
from simdist._src.runs.scenario.loading import (
    call_file_function,
    find_file_functions,
    is_study,
    load,
    override,
    read_data,
)
from simdist._src.runs.scenario.validation_errors import validate_settings
from simdist._src.runs.storage.tuning_file import QUICK_SUFFIX

STUDY_FILE = "study.yaml"


def load_study(path: str, *, quick: bool = False) -> StudySettings:
    """Load and validate a study.

    Args:
        quick: whether to apply the study's ``quick`` overrides.

    Raises:
        InputError: if the file is missing or invalid.
    """
    file = Path(path) / STUDY_FILE if Path(path).is_dir() else Path(path)
    if not file.exists() or (file.suffix != ".py" and file.suffix.lower() not in (".yaml", ".yml")):
        raise InputError(
            f"got the study {path!r}; expected a Python file with study(), a YAML file, or a study's folder"
        )
    if file.suffix == ".py":
        name, study = call_file_function(file, ["study"], "a simdist.StudySettings")
        if not isinstance(study, StudySettings):
            raise InputError(
                f"got {type(study).__name__} from {name}() of {str(file)!r}; expected a simdist.StudySettings"
            )
    else:
        study = validate_settings(StudySettings, read_data(str(file)), str(file))
    return apply_quick_overrides(study) if quick else study


def load_definitions(path: str) -> dict[str, Scenario | Sweep | StudySettings]:
    """Load every scenario, sweep and study that a file or folder defines, keyed by the defining function's name.

    Raises:
        InputError: if the path is invalid or defines none of them.
    """
    file = Path(path)
    if file.suffix == ".py" and file.is_file():
        loaded: dict[str, Scenario | Sweep | StudySettings] = {}
        for name in find_file_functions(file, ["scenario", "sweep", "study"]):
            loaded[name] = (
                load_study(path) if name == "study" else load(path, prefer="sweep" if name == "sweep" else "scenario")
            )
        if loaded:
            return loaded
    elif file.exists() and is_study(read_data(path)):
        return {"study": load_study(path)}
    return {"scenario": load(path)}


def find_study_folder(path: str, *, quick: bool = False) -> Path | None:
    """Return ``path`` if it is a folder in which to resume a study; None if it is not a folder or ``quick`` is set."""
    return Path(path) if Path(path).is_dir() and not quick else None


def apply_quick_overrides(study: StudySettings) -> StudySettings:
    """Return the reduced version of a study by applying its ``quick`` overrides.

    Keys prefixed with ``base.`` apply to the base scenario, as with ``--set``.

    Raises:
        InputError: if the study has no ``quick`` overrides, or one of them is invalid.
    """
    if not study.quick:
        raise InputError("got --quick, but the study has no quick version; add one such as quick={'base.steps': 20}")
    data = {**to_plain_data(study, KINDS), "name": f"{study.name}{QUICK_SUFFIX}", "quick": {}}
    base_overrides = {}
    for name, value in study.quick.items():
        section, _, key = name.partition(".")
        if section == "base":
            base_overrides[key] = value
        else:
            data[section] = {**(data.get(section) or {}), key: value} if key else value
    data["base"] = override(study.base, base_overrides)
    return validate_settings(StudySettings, data, "quick")
