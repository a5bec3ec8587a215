"""The door for what a run folder holds: files are read, checked against what simdist writes, and else refused by name.

Folders are edited by hand, cut short by full disks, and come from strangers. What has passed here has the types that
the other modules rely on; keys that nobody here knows pass as they are.
"""

from __future__ import annotations

import copy
import hashlib
import json
from collections.abc import Mapping, Sequence
from functools import lru_cache
from pathlib import Path
from typing import Annotated, Any, TypeAlias

import numpy as np
import pyarrow
import pyarrow.compute
import pyarrow.parquet
from numpy.typing import NDArray
from pydantic import ConfigDict, Field, ValidationError

from simdist.compat.folder_format import check_format
from simdist.errors import InputError
from simdist.files.yaml_io import parse
from simdist.results.io.step_columns import COLUMNS
from simdist.settings import Settings

Column: TypeAlias = "NDArray[np.float64]"

#: what every step has; the others may not have been measured
WHOLE_COLUMNS = tuple(name for name, column in COLUMNS.items() if column.needed == "every row")

#: what a column of 64-bit integers holds
_MOST = 2**63 - 1
Count: TypeAlias = Annotated[int, Field(ge=0, le=_MOST)]
Amount: TypeAlias = Annotated[float, Field(ge=0, le=1e30)]


class Saved(Settings):
    """A file's known keys. Any may be missing, as folders of earlier versions lack some."""

    model_config = ConfigDict(extra="allow", strict=True)


class Summary(Saved):
    """``summary.json``."""

    status: str = ""
    engine: str = ""
    workers: Annotated[int, Field(ge=1, le=_MOST)] = 1
    steps: Count = 0
    final_train_loss: float | None = None
    final_val_loss: float | None = None
    simulated_seconds: Amount = 0.0
    sent_bytes_total: Count = 0
    sent_bytes_per_worker_per_step: Amount = 0.0
    bottleneck_bytes_per_step: Amount | None = None
    compute_seconds_per_step: Amount | None = None
    exposed_comm_seconds_per_step: Amount | None = None
    hidden_comm_seconds_per_step: Amount | None = None


class ArithmeticChange(Saved):
    """An item of ``arithmetic_changes``."""

    after_step: Count
    arithmetic: dict[str, Any]


class CodeChange(Saved):
    """An item of ``code_changes``."""

    after_step: Count
    files: list[str]


class NumericsChange(Saved):
    """An item of ``numerics_changes``."""

    after_step: Count
    revision: Count


class Environment(Saved):
    """``environment.json``."""

    format_version: Count = 0
    numerics_revision: Count = 0
    numerics_changes: list[NumericsChange] = Field(default_factory=list)
    data_sha256: str | None = None
    scenario_sha256: str = ""
    arithmetic: dict[str, Any] = Field(default_factory=dict)
    arithmetic_changes: list[ArithmeticChange] = Field(default_factory=list)
    own_code: dict[str, str] = Field(default_factory=dict)
    code_changes: list[CodeChange] = Field(default_factory=list)


class Section(Saved):
    """A section of ``scenario.yaml``, whatever it chooses."""

    name: str = ""


class SavedScenario(Saved):
    """``scenario.yaml`` and ``network.yaml`` as plain data: what they name is not loaded."""

    seed: Count = 0
    label: str | None = None
    steps: Count = 1
    accumulate: Count = 1
    optimizer: Section = Field(default_factory=Section)
    workload: Section = Field(default_factory=Section)
    network: dict[str, Any] = Field(default_factory=dict)
    compute: dict[str, Any] = Field(default_factory=dict)
    overlap: dict[str, Any] = Field(default_factory=dict)


def damaged(path: Path, why: object) -> InputError:
    """Return the refusal of a file."""
    return InputError(f"cannot read {path}: {why}; run it again, or leave this folder out")


def read_json(path: Path, model: type[Saved]) -> dict[str, Any]:
    """Return the object in a JSON file, as it stands there.

    Raises:
        InputError: naming the file, and the key that is wrong.
    """
    text = _text(path)
    try:
        found = json.loads(text)
    except (ValueError, RecursionError) as error:
        raise damaged(path, error) from error
    if isinstance(found, dict):
        check_format(path, found)
    return _checked(path, found, model)


def read_yaml(path: Path, model: type[Saved] = SavedScenario) -> dict[str, Any]:
    """Return the keys and values in a YAML file, as they stand there.

    Raises:
        InputError: naming the file, and the key that is wrong.
    """
    text = _text(path)
    try:
        found = copy.deepcopy(_parsed(text))
    except (ValueError, RecursionError) as error:
        raise damaged(path, error) from error
    return _checked(path, found, model)


@lru_cache(maxsize=64)
def _parsed(text: str) -> Any:
    """Parse YAML: the runs of a sweep were re-timed under the same networks, and parsing takes most of the reading."""
    return parse(text, "its text")


def _text(path: Path) -> str:
    if not path.is_file():  # a pipe would be waited for
        raise damaged(path, "there is no such file")
    try:
        return path.read_text(encoding="utf-8")
    except (OSError, UnicodeDecodeError) as error:
        raise damaged(path, error) from error


def _checked(path: Path, found: Any, model: type[Saved]) -> dict[str, Any]:
    if not isinstance(found, dict):
        raise damaged(path, f"expected keys and values, got {type(found).__name__}")
    try:
        model.model_validate(found)
    except ValidationError as error:
        problem = error.errors(include_url=False)[0]
        key, got = ".".join(map(str, problem["loc"])), repr(problem["input"])
        expected = problem["msg"].removeprefix("Input should be ")
        raise damaged(path, f"{key}: got {got[:60]}; expected {expected}") from error
    return found


def sha256_of(data: Any) -> str:
    """Return a hash of a scenario as plain data, which no order of keys and no way of writing them changes.

    Its ``label`` has no part in it: a method may be named after its runs are done.
    """
    if isinstance(data, Mapping):
        data = {key: value for key, value in data.items() if key != "label"}
    return hashlib.sha256(repr(_ordered(data)).encode()).hexdigest()


def _ordered(value: Any) -> Any:
    if isinstance(value, Mapping):
        return sorted((str(key), _ordered(item)) for key, item in value.items())
    return [_ordered(item) for item in value] if isinstance(value, list) else value


# --- tables -----------------------------------------------------------------------------------------------------------


def read_table(path: Path, columns: Sequence[str] | None = None) -> Any:
    """Return a Parquet file as a pyarrow table, all columns or the named ones.

    Raises:
        InputError: for a damaged file, or one without these columns.
    """
    if not path.is_file():
        raise damaged(path, "there is no such file")
    try:
        # One file, not a dataset: folder names such as ``lr=0.1`` must not turn into partition columns.
        with pyarrow.parquet.ParquetFile(path) as file:
            if missing := set(columns or ()) - set(file.schema_arrow.names):
                raise damaged(path, f"it lacks the columns {', '.join(sorted(missing))}")
            return file.read(columns=None if columns is None else list(columns))
    except (OSError, pyarrow.ArrowException) as error:
        raise damaged(path, error) from error


def numbers(path: Path, table: Any, name: str, whole: bool = False) -> Column:
    """Return a column of a table as float64; what is null is NaN.

    Args:
        path: of the table, for messages.
        whole: every row must have a finite number that is not negative.

    Raises:
        InputError: for a column of something else.
    """
    column = table[name]
    if not (is_number(column.type) or pyarrow.types.is_null(column.type)):
        raise damaged(path, f"{name}: got a column of {column.type}; expected numbers")
    values = np.asarray(
        pyarrow.compute.cast(column, pyarrow.float64(), safe=False).to_numpy(zero_copy_only=False), dtype=np.float64
    )
    if whole and not bool(np.all((values >= 0) & (values <= 1e30))):
        wrong = values[~((values >= 0) & (values <= 1e30))][0]
        raise damaged(path, f"{name}: got {wrong}; expected a finite number of zero or more in every row")
    return values


def is_number(kind: Any) -> bool:
    """Whether an Arrow type is one of numbers."""
    return bool(pyarrow.types.is_integer(kind) or pyarrow.types.is_floating(kind))


def read_steps(path: Path) -> dict[str, Column]:
    """Return the columns of ``steps.parquet``, each of shape [recorded steps]; what was not measured is NaN.

    Raises:
        InputError: for a table that no run writes.
    """
    table = read_table(path)
    if missing := {name for name, column in COLUMNS.items() if column.needed != "nothing"} - set(table.column_names):
        raise damaged(path, f"it lacks the columns {', '.join(sorted(missing))}")
    if table.num_rows == 0:
        raise damaged(path, "it has no steps")
    unmeasured = np.full(table.num_rows, np.nan)
    found = {
        name: numbers(path, table, name, whole=name in WHOLE_COLUMNS) if name in table.column_names else unmeasured
        for name in COLUMNS
    }
    for name in ("step", "simulated_seconds", "sent_bytes_total"):
        if np.any(np.diff(found[name]) < 0):
            raise damaged(path, f"{name}: got rows out of order; expected it to rise from step to step")
    return found
