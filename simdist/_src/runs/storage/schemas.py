"""Schemas and validating readers for the files of a run folder.

Run folders may be edited by hand, truncated by a full disk, or come from untrusted sources. These readers check the
types that other modules rely on and name the file and key in their errors. Unknown keys are passed through unchanged.
"""

from __future__ import annotations

import copy
import hashlib
import json
from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache
from pathlib import Path
from typing import Annotated, Any, TypeAlias

import numpy as np
import pyarrow
import pyarrow.parquet
from numpy.typing import NDArray
from pydantic import ConfigDict, Field, ValidationError, model_validator

from simdist._src.base.errors import InputError
from simdist._src.base.files.folder_format import check_format
from simdist._src.base.files.yaml_io import parse_yaml
from simdist._src.base.settings import Settings
from simdist._src.runs.storage.arrow_arrays import to_float64
from simdist._src.runs.storage.migration.arguments import mask_former_arguments
from simdist._src.runs.storage.migration.records import infer_timing_revision
from simdist._src.runs.storage.migration.steps import upgrade_environment, upgrade_settings, upgrade_summary
from simdist._src.runs.storage.numerics import TIMING_REVISION
from simdist._src.runs.storage.step_columns import COLUMNS, is_metric_column

Column: TypeAlias = "NDArray[np.float64]"

#: columns with a value in every row; the others may be unmeasured
NON_NULL_COLUMNS = tuple(name for name, column in COLUMNS.items() if column.needed == "every row")

_INT64_MAX = 2**63 - 1
Count: TypeAlias = Annotated[int, Field(ge=0, le=_INT64_MAX)]
Amount: TypeAlias = Annotated[float, Field(ge=0, le=1e30)]


class FileSchema(Settings):
    """Base schema for stored files; unknown keys are allowed, and optional keys have defaults."""

    model_config = ConfigDict(extra="allow", strict=True)


class MeshChange(FileSchema):
    """Schema of the record that a run was resumed from a checkpoint with a different device mesh, such as more shards.

    Attributes:
        after_step: the last step on the former mesh.
        settings: ``[old, new]`` for each changed setting, such as ``{"mesh.shards": [2, 4]}``.
        sections: the former ``mesh`` section, and the former values of changed network, compute and overlap settings.
        notes: descriptions of the training state that was not carried over unchanged.
    """

    after_step: Count
    settings: dict[str, list[Any]]
    sections: dict[str, dict[str, Any]]
    notes: list[str]


class ImportedLosses(FileSchema):
    """Schema of the origin of a run's losses if they were read from a file: its name, its hash and the run in it."""

    file: str
    sha256: str
    run: str | None = None


class StoredRepetition(FileSchema):
    """Schema of the ``summary.json`` entry of a run whose files hold the records of a repeating cycle of steps once.

    After the first ``after`` steps, a cycle of ``period`` steps occurs ``repeats`` times. ``sampled`` means that the
    steps do not repeat exactly, so that the repetitions are an extrapolation from the stored cycle.
    """

    after: Count
    period: Annotated[Count, Field(ge=1)]
    repeats: Annotated[Count, Field(ge=1)]
    sampled: bool


class StoredSteadySteps(FileSchema):
    """Schema of the steps after warm-up, ``first`` to ``last``, over which a user script's step time is averaged."""

    first: Annotated[int, Field(ge=1)]
    last: Count
    period: Count | None
    note: str | None = None


class StoredMemory(FileSchema):
    """Schema of the estimated peak GPU memory, allocated and reserved, of a user's script in ``summary.json``."""

    in_use_bytes: Count
    reserved_bytes: Count
    device_bytes: Amount | None = None


class StoredPrivacy(FileSchema):
    """The ``summary.json`` entry for a run's differential privacy guarantee, or the reason why it has none."""

    epsilon: Amount | None = None
    delta: Amount = 0.0
    reason: str = ""


class Summary(FileSchema):
    """Schema of a run's ``summary.json``: its status, final losses, simulated time and bytes sent."""

    status: str = ""
    engine: str = ""
    workers: Annotated[int, Field(ge=1, le=_INT64_MAX)] = 1
    steps: Count = 0
    epochs: Amount | None = None
    final_train_loss: float | None = None
    final_val_loss: float | None = None
    simulated_seconds: Amount = 0.0
    sent_bytes_total: Annotated[int, Field(ge=0, le=10**30)] = 0
    sent_bytes_per_worker_per_step: Amount = 0.0
    padding_share: Amount = 0.0
    bottleneck_bytes_per_step: Amount | None = None
    compute_seconds_per_step: Amount | None = None
    exposed_comm_seconds_per_step: Amount | None = None
    hidden_comm_seconds_per_step: Amount | None = None
    step_seconds: Amount | None = None
    steady_steps: StoredSteadySteps | None = None
    peak_memory: StoredMemory | None = None
    imported_losses: ImportedLosses | None = None
    repetition: StoredRepetition | None = None
    privacy: StoredPrivacy | None = None
    estimated_from_steps: Count | None = None
    estimated_error: Amount | None = None
    buckets: Count | None = None
    other_buckets: list[Count] | None = None
    parameters: Count = 0
    global_batch: Count = 0
    batch_unit: str = ""
    notes: list[str] = Field(default_factory=list)
    mesh_changes: list[MeshChange] = Field(default_factory=list)


class ArithmeticChange(FileSchema):
    """Schema of the record that a run resumed after ``after_step`` on a machine that rounds floats differently."""

    after_step: Count
    arithmetic: dict[str, Any]


class CodeChange(FileSchema):
    """The ``environment.json`` record of the user's source files that had changed when a run was resumed."""

    after_step: Count
    files: list[str]


class NumericsChange(FileSchema):
    """The ``environment.json`` record that a run was resumed with a simdist version that computes different values."""

    after_step: Count
    revision: Count


class DataShard(FileSchema):
    """Schema of one shard of the training data: the workers that read it, its size, and its label or source mix."""

    first_worker: Count
    last_worker: Count
    size: Count
    shares: list[Amount]


class DataPartition(FileSchema):
    """The ``environment.json`` record of how training data is split among workers by label or source (``groups``)."""

    name: str
    seed: int
    unit: str
    by: str | None
    groups: list[str]
    shards: Annotated[list[DataShard], Field(min_length=1)]
    sha256: str


class MachineRecord(FileSchema):
    """The ``environment.json`` record of a process that resumed a run."""

    versions: dict[str, Any] = Field(default_factory=dict)


class Dependencies(FileSchema):
    """Schema of the hashes of the code and values that user-defined functions and classes read, to detect edits.

    ``hashes[definition][dependency]`` is one hash. ``versions`` names the Python, torch and simdist versions used.
    """

    versions: str = ""
    hashes: dict[str, dict[str, str]] = Field(default_factory=dict)


#: A checksum and two numbers; see :mod:`simdist._src.runs.start_state`.
_TensorSummary = Annotated[str, Field(pattern=r"^[0-9a-f]+( (nan|-?\d+(\.\d+)?(e[+-]\d+)?)){2}$")]


class Environment(FileSchema):
    """Schema of a run's ``environment.json``: versions, hashes of its data and code, and changes made on resuming."""

    format_version: Count = 0
    numerics_revision: Count = 0
    timing_revision: Count = 0
    versions: dict[str, Any] = Field(default_factory=dict)
    resumed: list[MachineRecord] = Field(default_factory=list)
    numerics_changes: list[NumericsChange] = Field(default_factory=list)
    data_sha256: str | None = None
    files_sha256: dict[str, str] = Field(default_factory=dict)
    data_partition: DataPartition | None = None
    libraries: dict[str, str] = Field(default_factory=dict)
    initial: dict[str, dict[str, _TensorSummary]] = Field(default_factory=dict)
    initial_arithmetic: dict[str, Any] = Field(default_factory=dict)
    scenario_sha256: str = ""
    arithmetic: dict[str, Any] = Field(default_factory=dict)
    arithmetic_changes: list[ArithmeticChange] = Field(default_factory=list)
    own_code: dict[str, str] = Field(default_factory=dict)
    dependencies: Dependencies = Field(default_factory=Dependencies)
    modified_by_run: list[str] = Field(default_factory=list)
    code_changes: list[CodeChange] = Field(default_factory=list)
    mesh_changes: list[MeshChange] = Field(default_factory=list)


class SavedSection(FileSchema):
    """Schema of a section of a run's saved settings, such as ``optimizer``, whose ``name`` key selects a class."""

    name: str = ""


class SavedLaunch(FileSchema):
    """Schema of the saved settings of ``simdist launch``: the user's script, its arguments and tensor encodings."""

    script: str
    args: list[str] = Field(default_factory=list)
    wire: dict[str, str] = Field(default_factory=dict)


class SavedLearningRate(FileSchema):
    """Schema of the ``lr_schedule`` section of ``scenario.yaml``."""

    warmup: Count = 0
    shape: str = "constant"
    final: Amount = 0.0
    decay_fraction: Amount | None = None


class SavedMesh(FileSchema):
    """Schema of the ``mesh`` section of ``scenario.yaml``."""

    replicas: Count = 1
    shards: Count = 1
    stages: Count = 1
    tensor: Count = 1
    experts: Count = 1


class SavedScenario(FileSchema):
    """Schema of a run's saved settings file, such as ``scenario.yaml``. Validating it imports no user code."""

    seed: Count = 0
    label: str | None = None
    steps: Count = 1
    accumulate: Count = 1
    launch: SavedLaunch | None = None
    mesh: SavedMesh = Field(default_factory=SavedMesh)
    optimizer: SavedSection = Field(default_factory=SavedSection)
    lr_schedule: SavedLearningRate | None = None
    workload: SavedSection = Field(default_factory=SavedSection)
    network: dict[str, Any] = Field(default_factory=dict)
    compute: dict[str, Any] = Field(default_factory=dict)
    overlap: dict[str, Any] = Field(default_factory=dict)
    schedule: SavedSection | None = None
    engine: SavedSection | None = None
    evaluation: dict[str, Any] | None = None
    privacy: dict[str, Any] | None = None
    wire: dict[str, Any] | None = None

    @model_validator(mode="before")
    @classmethod
    def _expand_names(cls, data: Mapping[str, Any]) -> dict[str, Any]:
        return expand_section_names(data)


def expand_section_names(saved: Mapping[str, Any]) -> dict[str, Any]:
    """Return saved settings with a section in place of each bare name, as in ``schedule: diloco``."""
    names = {key: saved[key] for key in ("schedule", "engine") if isinstance(saved.get(key), str)}
    return {**saved, **{key: {"name": name} for key, name in names.items()}}


class SavedSweep(FileSchema):
    """Schema of ``sweep.yaml``: the named variants to compare (``methods``) and the values swept per setting."""

    methods: dict[str, Any] = Field(default_factory=dict)
    over: dict[str, list[Any]] = Field(default_factory=dict)


def damaged_file_error(path: Path, why: object) -> InputError:
    """Return an InputError saying that the result file ``path`` cannot be read, for the reason ``why``."""
    return InputError(f"cannot read {path}: {why}; run it again, or leave this folder out")


def read_json(path: Path, model: type[FileSchema]) -> dict[str, Any]:
    """Return a JSON file's contents in the current format; raise InputError if it is unreadable or fails ``model``."""
    data = _validate(path, _parse_file(path, json.loads), model)
    if model is Environment:
        return upgrade_environment(data)
    return upgrade_summary(data) if model is Summary else data


def read_summary(folder: Path) -> dict[str, Any]:
    """Return a run folder's ``summary.json``, or an empty dict if the file is missing or corrupt."""
    try:
        return read_json(folder / "summary.json", Summary)
    except InputError:
        return {}


def read_yaml(path: Path, model: type[FileSchema] = SavedScenario) -> dict[str, Any]:
    """Return stored settings in the current format; raise InputError if the file is unreadable or fails ``model``."""
    return upgrade_settings(mask_former_arguments(read_unmigrated_yaml(path, model)))


def read_unmigrated_yaml(path: Path, model: type[FileSchema] = SavedScenario) -> dict[str, Any]:
    """Return stored settings as they are in the file, which is what :func:`hash_scenario` has covered."""
    return _validate(path, copy.deepcopy(_parse_file(path, parse_stored_yaml)), model)


def is_scenario_edited(run: Path, environment: Mapping[str, Any]) -> bool:
    """Return whether a run's ``scenario.yaml`` differs from the one whose hash is in its ``environment``, if any."""
    saved_hash = environment.get("scenario_sha256")
    return saved_hash is not None and saved_hash != hash_scenario(read_unmigrated_yaml(run / "scenario.yaml"))


def has_former_times(run: Path, environment: Mapping[str, Any]) -> bool:
    """Return whether the stored times of a run come from another timing model than that of new simulations."""
    if not environment:
        return False
    revision = environment.get("timing_revision") or infer_timing_revision(
        environment, read_unmigrated_yaml(run / "scenario.yaml")
    )
    return bool(revision != TIMING_REVISION)


@lru_cache(maxsize=64)
def parse_stored_yaml(text: str) -> Any:
    """Parse YAML text with an LRU cache. The result is shared between callers, so it must not be modified."""
    return parse_yaml(text, "its text")


def _parse_file(path: Path, parse: Callable[[str], Any]) -> Any:
    if not path.is_file():  # reading a named pipe would block
        raise damaged_file_error(path, "there is no such file")
    try:
        return parse(path.read_text(encoding="utf-8"))
    except (OSError, ValueError, RecursionError) as error:
        raise damaged_file_error(path, error) from error


def _validate(path: Path, found: Any, model: type[FileSchema]) -> dict[str, Any]:
    if not isinstance(found, dict):
        raise damaged_file_error(path, f"expected keys and values, got {type(found).__name__}")
    check_format(path, found)
    try:
        model.model_validate(found)
    except ValidationError as error:
        problem = error.errors(include_url=False)[0]
        key = ".".join(map(str, problem["loc"]))
        got = repr(problem["input"])
        expected = problem["msg"].removeprefix("Input should be ")
        raise damaged_file_error(path, f"{key}: got {got[:60]}; expected {expected}") from error
    return found


def hash_scenario(data: Any) -> str:
    """Hash a run's settings, given as nested dicts and lists, independently of key order and YAML formatting.

    ``label`` is excluded, so that a method can be renamed after its runs are done.
    """
    if isinstance(data, Mapping):
        data = {key: value for key, value in data.items() if key != "label"}
    return hashlib.sha256(repr(_sort_keys(data)).encode()).hexdigest()


def _sort_keys(value: Any) -> Any:
    if isinstance(value, Mapping):
        return sorted((str(key), _sort_keys(item)) for key, item in value.items())
    return [_sort_keys(item) for item in value] if isinstance(value, list) else value


# --- tables -----------------------------------------------------------------------------------------------------------


def read_table(path: Path, columns: Sequence[str] | None = None) -> Any:
    """Read all or the given columns of a Parquet file as a pyarrow table; raise InputError if that fails."""
    if not path.is_file():
        raise damaged_file_error(path, "there is no such file")
    try:
        # One file, not a dataset: folder names such as ``lr=0.1`` must not turn into partition columns.
        with pyarrow.parquet.ParquetFile(path) as file:
            if missing := set(columns or ()) - set(file.schema_arrow.names):
                raise damaged_file_error(path, f"it lacks the columns {', '.join(sorted(missing))}")
            return file.read(columns=None if columns is None else list(columns))
    except (OSError, pyarrow.ArrowException) as error:
        raise damaged_file_error(path, error) from error


def read_numeric_column(path: Path, table: Any, name: str, whole: bool = False) -> Column:
    """Return the column ``name`` of the pyarrow ``table`` as a float64 array, with NaN for nulls.

    Args:
        path: the table's file, for error messages.
        whole: require a finite, nonnegative value in every row.

    Raises:
        InputError: if the column is not numeric or violates ``whole``.
    """
    column = table[name]
    if not (is_numeric_type(column.type) or pyarrow.types.is_null(column.type)):
        raise damaged_file_error(path, f"{name}: got a column of {column.type}; expected numbers")
    values = to_float64(column)
    if whole and not bool(np.all((values >= 0) & (values <= 1e30))):
        wrong = values[~((values >= 0) & (values <= 1e30))][0]
        raise damaged_file_error(path, f"{name}: got {wrong}; expected a finite number of zero or more in every row")
    return values


def is_numeric_type(kind: Any) -> bool:
    """Return whether an Arrow type is an integer or floating-point type."""
    return bool(pyarrow.types.is_integer(kind) or pyarrow.types.is_floating(kind))


def read_steps(path: Path, like: Mapping[str, Column] | None = None) -> dict[str, Column]:
    """Read a run's per-step metrics from Parquet as one array per column, with NaN for unmeasured values.

    Args:
        like: another run's columns, by name, to share memory with. Each is returned in place of the file's column if
            the two are equal, or added if the result has no such column.

    Raises:
        InputError: if the table is empty, lacks required columns or has invalid values.
    """
    table = read_table(path)
    if missing := {name for name, column in COLUMNS.items() if column.needed != "nothing"} - set(table.column_names):
        raise damaged_file_error(path, f"it lacks the columns {', '.join(sorted(missing))}")
    if table.num_rows == 0:
        raise damaged_file_error(path, "it has no steps")
    unmeasured = np.full(table.num_rows, np.nan)
    columns = {
        name: read_numeric_column(path, table, name, whole=name in NON_NULL_COLUMNS)
        if name in table.column_names and (name in NON_NULL_COLUMNS or table[name].null_count < table.num_rows)
        else unmeasured
        for name in (*COLUMNS, *filter(is_metric_column, table.column_names))
    }
    for name in ("step", "simulated_seconds", "sent_bytes_total"):
        if np.any(columns[name][1:] < columns[name][:-1]):
            raise damaged_file_error(path, f"{name}: got rows out of order; expected values that never decrease")
    for name, known in (like or {}).items():
        # Compare the bits, so that NaNs are equal.
        if name not in columns or np.array_equal(known.view(np.int64), columns[name].view(np.int64)):
            columns[name] = known
    return columns
