"""Writers for the files of a run folder: step metrics, transfer log (ledger), diagnostics, summary, environment."""

from __future__ import annotations

import hashlib
import json
import math
import os
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

from simdist._src.base.errors import InputError, RunError
from simdist._src.base.files.folder_format import FORMAT_VERSION
from simdist._src.base.machine.numerics_fingerprint import NodeInfo
from simdist._src.base.url_redaction import redact_data
from simdist._src.clock.communication.ledger import Ledger
from simdist._src.runs.storage import live_status
from simdist._src.runs.storage.arrow_arrays import to_arrow_table
from simdist._src.runs.storage.atomic import atomic_file_set, write_text_atomically
from simdist._src.runs.storage.environment import describe_machine, record_nodes
from simdist._src.runs.storage.migration.checkpoint_manifests import keep_original_scenario
from simdist._src.runs.storage.numerics import NUMERICS_REVISION, TIMING_REVISION, record_revision
from simdist._src.runs.storage.schemas import Column, MeshChange, hash_scenario, parse_stored_yaml
from simdist._src.runs.storage.step_columns import COLUMNS, STEP_TIME_COLUMNS

if TYPE_CHECKING:
    import torch

    from simdist._src.runs.storage.perfetto import PerfettoTrace

STEPS_SCHEMA = pa.schema([(name, column.type) for name, column in COLUMNS.items()])
LEDGER_SCHEMA = pa.schema(
    [
        ("step", pa.int64()),
        ("op", pa.string()),
        ("purpose", pa.string()),
        ("tensor", pa.string()),
        ("axis", pa.string()),
        ("group_size", pa.int64()),
        ("groups", pa.int64()),
        ("payload_bytes", pa.int64()),
        ("sent_bytes_per_worker", pa.float64()),
        ("sent_bytes_total", pa.int64()),
        ("codec", pa.string()),
        ("plan", pa.string()),
        ("start_seconds", pa.float64()),
        ("end_seconds", pa.float64()),
    ]
)
_BUILTIN_COLUMNS = frozenset(STEPS_SCHEMA.names)


class Recorder:
    """Collects the metrics of one run and writes them to the run folder ``folder``."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._scenario = ""
        self._extending = False
        self._changed_code: Sequence[str] = ()
        self._environment: dict[str, Any] = {}
        self.steps: list[dict[str, Any]] = []
        self.diagnostic_rows: list[dict[str, Any]] = []
        #: wall-clock time of the run at which the progress file is next updated
        self._next_progress_at = live_status.UPDATE_INTERVAL

    @property
    def branch_step(self) -> int | None:
        """The step after which the run continued another token budget's checkpoint; None if it trained all steps."""
        step: int | None = self._environment.get("branched_from", {}).get("step")
        return step

    def begin(self, scenario_yaml: str, environment: Mapping[str, Any]) -> None:
        """Write a new run's settings to ``scenario.yaml``, and its machine and versions to ``environment.json``.

        ``environment`` gives further entries for the latter file, such as the seed and the hash of the training data.
        """
        self._environment = {
            "format_version": FORMAT_VERSION,
            "numerics_revision": NUMERICS_REVISION,
            "timing_revision": TIMING_REVISION,
            **describe_machine(),
            **environment,
        }
        self._scenario = scenario_yaml
        self._folder_stat = self.folder.stat()
        self._write_metadata()

    def write_scenario(self, scenario_yaml: str) -> None:
        """Overwrite a finished run's settings file, ``scenario.yaml``, and update its hash in ``environment.json``."""
        self._environment = json.loads((self.folder / "environment.json").read_text(encoding="utf-8"))
        self._scenario = scenario_yaml
        self._write_metadata()

    def prepare_resume(
        self,
        scenario_yaml: str,
        environment: Mapping[str, Any],
        *,
        further: bool = False,
        changed_code: Sequence[str] = (),
    ) -> None:
        """Prepare to resume a run in the existing folder. Files change only once the machines have been checked.

        Args:
            scenario_yaml: the run's settings for the remaining steps, as YAML text.
            environment: the contents of the folder's ``environment.json``.
            further: whether ``summary.json`` becomes outdated, because the step count grows or the device mesh changes.
            changed_code: names of the user's functions and classes that have changed since the completed steps ran.
        """
        self._extending = further
        self._changed_code = changed_code
        self._environment = {**environment, "resumed": [*environment.get("resumed", []), describe_machine()]}
        self._scenario = scenario_yaml
        self._folder_stat = self.folder.stat()

    def record_nodes(self, nodes: Sequence[NodeInfo], after_step: int, *, refuse: bool) -> list[str]:
        """Record in ``environment.json`` which machines run the steps after ``after_step``; return any warnings.

        Args:
            nodes: a description of the machine of each process that runs workers.
            refuse: treat machines that round floats differently as an error instead of a warning.

        Raises:
            InputError: if ``refuse`` is set and the machines differ in that way. Nothing is written in that case.
        """
        environment, warnings = record_nodes(self._environment, nodes, after_step)
        if warnings and refuse:
            raise InputError(
                f"engine.other_arithmetic: got 'refuse', and {'; '.join(warnings)}. Expected nodes with equal "
                "numerics, or engine.other_arithmetic=warn"
            )
        if self._extending:
            (self.folder / "summary.json").unlink(missing_ok=True)
        environment, revised = record_revision(environment, after_step)
        self._environment = environment | {"format_version": FORMAT_VERSION}
        keep_original_scenario(self.folder)
        self._write_metadata()
        return revised + warnings

    def record_code_changes(self, after_step: int, files: Sequence[str]) -> None:
        """Record that the steps after ``after_step`` run with edited versions of the user's source ``files``."""
        files = [*files, *self._changed_code] if after_step else []
        changes = [change for change in self._environment.get("code_changes", []) if change["after_step"] < after_step]
        changes += [{"after_step": after_step, "files": list(files)}] if files else []
        self._environment.pop("code_changes", None)
        self._environment |= {"code_changes": changes} if changes else {}

    def record_modified(self, names: Sequence[str]) -> None:
        """Record in ``environment.json`` which variables of the user's code, such as globals, training has mutated."""
        known = self._environment.get("modified_by_run", [])
        if added := [name for name in names if name not in known]:
            self.check_not_moved()
            self._environment["modified_by_run"] = [*known, *added]
            write_json(self.folder / "environment.json", self._environment)

    def record_mesh_changes(self, changes: Sequence[MeshChange]) -> None:
        """Store the run's history of device mesh changes (one per resharded resume), for ``environment.json``."""
        self._environment.pop("mesh_changes", None)
        self._environment |= {"mesh_changes": [change.model_dump() for change in changes]} if changes else {}

    def check_not_moved(self) -> None:
        """Raise RunError if the run folder has been moved, deleted or replaced since the run started."""
        if self.folder.is_dir() and os.path.samestat(self.folder.stat(), self._folder_stat):
            return
        raise RunError(
            f"{self.folder} was moved or deleted during the run, so nothing more is written there; expected it to "
            "stay in place until the run ends: to continue, use `simdist resume` on the new location"
        )

    @property
    def arithmetic(self) -> dict[str, Any]:
        """The machine properties that affect rounding, such as the CPU model, and how they changed on each resume."""
        return {key: self._environment[key] for key in ("arithmetic", "arithmetic_changes") if key in self._environment}

    @property
    def revisions(self) -> dict[str, Any]:
        """The versions of the run's file format and of simdist's numerical behavior, by name.

        If the run resumed under a release that computes different values, the key ``numerics_changes`` says when.
        """
        keys = ("format_version", "numerics_revision", "numerics_changes")
        return {key: self._environment[key] for key in keys if key in self._environment}

    def _write_metadata(self) -> None:
        """Write ``scenario.yaml``, then ``environment.json`` with the scenario's hash so that edits can be detected."""
        write_text_atomically(self.folder / "scenario.yaml", self._scenario)
        self._environment["scenario_sha256"] = hash_scenario(parse_stored_yaml(self._scenario))
        write_json(self.folder / "environment.json", self._environment)

    def replace_rows(self, steps: Iterable[Mapping[str, Any]], diagnostics: Iterable[Mapping[str, Any]]) -> None:
        """Replace the per-step metrics and the optimizer diagnostics that have been collected in memory."""
        self.steps = [dict(row) for row in steps]
        self.diagnostic_rows = [dict(row) for row in diagnostics]

    def step(self, row: Mapping[str, Any]) -> None:
        """Append one step's metrics, by column name, to the in-memory table that is saved as ``steps.parquet``."""
        extra = {
            name: float(x) for name, x in row.items() if name not in _BUILTIN_COLUMNS and isinstance(x, int | float)
        }
        self.steps.append({name: row.get(name) for name in STEPS_SCHEMA.names} | extra)
        wall = self.steps[-1]["wall_seconds"]
        if wall is not None and wall >= self._next_progress_at:
            self._next_progress_at = wall + live_status.UPDATE_INTERVAL
            with suppress(OSError, RunError):  # a failed progress update must not stop the run
                self.check_not_moved()
                live_status.write_progress(self.folder, self.steps)

    def add_columns(self, numbers: Mapping[str, float]) -> None:
        """Add extra named metrics to those of the latest step, as further columns of ``steps.parquet``."""
        if numbers:
            self.steps[-1] |= numbers

    def diagnostics(self, step: int, rows: list[dict[str, Any]]) -> None:
        """Add the statistics that optimizers logged in ``step``, as rows of ``diagnostics.parquet``."""
        self.diagnostic_rows.extend({"step": step, **row} for row in rows)

    def write(
        self, ledger: Ledger, summary: Mapping[str, Any], trace: PerfettoTrace | None = None, *, running: bool = False
    ) -> None:
        """Write the collected metrics and diagnostics, ``ledger``, ``summary`` and ``trace``: all the files or none.

        Args:
            ledger: the table of all collectives and messages, with their bytes.
            running: whether the run is still in progress. If so, the progress file is updated instead of deleted.

        Raises:
            RunError: if the folder was moved or deleted.
        """
        self.check_not_moved()
        if running:
            live_status.write_progress(self.folder, self.steps)
        with atomic_file_set(self.folder, last="summary.json") as draft:
            write_steps(draft / "steps.parquet", self.steps)
            write_ledger(draft / "ledger.parquet", ledger)
            write_diagnostics(draft / "diagnostics.parquet", self.diagnostic_rows)
            if trace is not None:
                trace.write(draft / "trace.json")
            write_json(draft / "summary.json", summary)
        if not running:
            live_status.delete_progress(self.folder)


def write_steps(path: Path, rows: list[dict[str, Any]]) -> None:
    """Write per-step metrics to a Parquet file, one row per step, with user-added columns last."""
    added = dict.fromkeys(name for row in rows for name in row if name not in _BUILTIN_COLUMNS)
    schema = pa.schema([*STEPS_SCHEMA, *((name, pa.float64()) for name in added)])
    columns = {name: [row.get(name) for row in rows] for name in schema.names}
    pq.write_table(to_arrow_table(columns, schema), path)


def write_diagnostics(path: Path, rows: list[dict[str, Any]]) -> None:
    """Write the statistics that optimizers logged to a Parquet file, with the union of all rows' columns."""
    columns = dict.fromkeys(name for row in rows for name in row)
    table = {name: [row.get(name) for row in rows] for name in columns}
    pq.write_table(pa.table(table) if table else pa.Table.from_arrays([pa.nulls(0)], names=["step"]), path)


def read_rows(path: Path) -> list[dict[str, Any]]:
    """Read a Parquet file as one dict per row, with None for missing values; raise InputError if it is damaged."""
    try:
        rows: list[dict[str, Any]] = pq.read_table(path).to_pylist()
    except pa.ArrowInvalid as error:
        raise InputError(f"{path} is damaged ({error})") from error
    return rows


def write_ledger(path: Path, ledger: Ledger) -> None:
    """Write ``ledger``, the table of all collectives and messages with their bytes and times, to a Parquet file."""
    pq.write_table(to_arrow_table(ledger.columns(), LEDGER_SCHEMA), path)


def mean_times(columns: Mapping[str, Sequence[float | None]]) -> dict[str, float | None]:
    """Average the compute, exposed communication and overlapped communication times over a run's steps.

    ``columns`` maps names such as ``compute_seconds`` to one value per step. The result has keys such as
    ``compute_seconds_per_step``, with None if any step lacks a value.
    """
    return {f"{name}_per_step": _mean(columns[name]) for name in STEP_TIME_COLUMNS}


def _mean(values: Sequence[float | None] | Column) -> float | None:
    if isinstance(values, np.ndarray):
        return float(values.mean())
    measured = [value for value in values if value is not None]
    if not values or len(measured) < len(values):
        return None
    return math.fsum(measured) / len(measured)


def write_json(path: Path, data: Mapping[str, Any]) -> None:
    """Write a JSON file atomically, with credentials redacted."""
    write_text_atomically(path, json.dumps(redact_data(data), indent=1) + "\n")


def params_sha256(params: Mapping[str, torch.Tensor]) -> str:
    """Return the SHA-256 hex digest of the parameters' values, taken in name order as little-endian float32 bytes."""
    import torch

    digest = hashlib.sha256()
    for name in sorted(params):
        array = params[name].detach().to("cpu", torch.float32).contiguous().numpy()
        digest.update(array.astype("<f4", copy=False).tobytes())
    return digest.hexdigest()
