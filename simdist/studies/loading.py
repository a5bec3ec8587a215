"""From a path to a study: a Python file with ``study()``, a YAML file, or the folder of an earlier one."""

from __future__ import annotations

from pathlib import Path

from simdist.credentials import restore_data
from simdist.errors import InputError
from simdist.files.text_reader import read_text
from simdist.files.yaml_io import parse
from simdist.named_config import plain
from simdist.results.io.tuning_file import SMALL
from simdist.scenario import KINDS, Scenario, Sweep
from simdist.scenario.loading import called_in, defined_in, is_study, load, override, read_data
from simdist.scenario.validation_errors import checked
from simdist.studies.settings import StudySettings

FILE = "study.yaml"


def load_study(path: str, *, quick: bool = False) -> StudySettings:
    """Read a study.

    Args:
        quick: in its small form.

    Raises:
        InputError: for whatever is wrong with the file.
    """
    file = Path(path) / FILE if Path(path).is_dir() else Path(path)
    if not file.exists() or (file.suffix != ".py" and file.suffix.lower() not in (".yaml", ".yml")):
        raise InputError(
            f"got the study {path!r}; expected a Python file with study(), a YAML file, or a study's folder"
        )
    if file.suffix == ".py":
        name, study = called_in(file, ["study"], "a simdist.StudySettings")
        if not isinstance(study, StudySettings):
            raise InputError(
                f"got {type(study).__name__} from {name}() of {str(file)!r}; expected a simdist.StudySettings"
            )
    else:
        study = checked(
            StudySettings, restore_data(parse(read_text(file, "the study", "YAML text"), str(file))), str(file)
        )
    return in_small(study) if quick else study


def described(path: str) -> dict[str, Scenario | Sweep | StudySettings]:
    """Return all that a file or folder describes: what each function of a Python file returns, by its name.

    Raises:
        InputError: for whatever is wrong with it, or if it describes nothing.
    """
    file = Path(path)
    if file.suffix == ".py" and file.is_file():
        found: dict[str, Scenario | Sweep | StudySettings] = {}
        for name in defined_in(file, ["scenario", "sweep", "study"]):
            found[name] = (
                load_study(path) if name == "study" else load(path, prefer="sweep" if name == "sweep" else "scenario")
            )
        if found:
            return found
    elif file.exists() and is_study(read_data(path)):
        return {"study": load_study(path)}
    return {"scenario": load(path)}


def home_of(path: str, *, quick: bool = False) -> Path | None:
    """Return where a study goes on that is named by its folder; None for a file, and for the small form of another."""
    return Path(path) if Path(path).is_dir() and not quick else None


def in_small(study: StudySettings) -> StudySettings:
    """Return a study as its ``quick`` says; a key of ``base`` is one of its scenario, which ``--set`` would take.

    Raises:
        InputError: where it says nothing, or a key or value is wrong.
    """
    if not study.quick:
        raise InputError("got --quick, but the study has no quick form; expected quick={'base.steps': 20, ...} there")
    data = {**plain(study, KINDS), "name": f"{study.name}{SMALL}", "quick": {}}
    of_base = {}
    for name, value in study.quick.items():
        section, _, key = name.partition(".")
        if section == "base":
            of_base[key] = value
        else:
            data[section] = {**(data.get(section) or {}), key: value} if key else value
    data["base"] = override(study.base, of_base)
    return checked(StudySettings, data, "quick")
