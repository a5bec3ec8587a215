"""Writes run folders: steps, ledger, diagnostics, summary, environment, and the program that ``retime`` prices."""

from __future__ import annotations

import hashlib
import json
import math
import os
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pyarrow as pa
import pyarrow.parquet as pq

from simdist.communication.ledger import Ledger
from simdist.compat.folder_format import FORMAT_VERSION
from simdist.compat.numerics import NUMERICS_REVISION, record_revision
from simdist.credentials import redact_data
from simdist.errors import InputError, RunError
from simdist.files.yaml_io import parse
from simdist.machine.numerics_fingerprint import Node
from simdist.results import live_status
from simdist.results.io.atomic import aside, together
from simdist.results.io.environment import computing, describe_machine
from simdist.results.io.schemas import sha256_of
from simdist.results.io.step_columns import COLUMNS, SPLIT

if TYPE_CHECKING:
    import torch

    from simdist.results.io.perfetto import PerfettoTrace

STEPS = pa.schema([(name, column.type) for name, column in COLUMNS.items()])
LEDGER = pa.schema(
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
_OURS = frozenset(STEPS.names)


class Recorder:
    """Collects the rows of one run and writes its folder.

    Args:
        folder: belongs to the run.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._scenario = ""
        self._further = False
        self._environment: dict[str, Any] = {}
        self._steps: list[dict[str, Any]] = []
        self._diagnostics: list[dict[str, Any]] = []
        #: wall seconds of the run at which onlookers get news
        self._due_at = live_status.EVERY

    def begin(self, scenario_yaml: str, environment: Mapping[str, Any]) -> None:
        """Write the files that say what is run, and where.

        Args:
            scenario_yaml: the resolved scenario, as ``scenario.yaml`` stores it.
            environment: seed, data hash, arithmetic; versions and host are added here.
        """
        self._environment = {
            "format_version": FORMAT_VERSION,
            "numerics_revision": NUMERICS_REVISION,
            **environment,
            **describe_machine(),
        }
        self._scenario = scenario_yaml
        self._place = self.folder.stat()
        self._write_beginning()

    def write_scenario(self, scenario_yaml: str) -> None:
        """Put another scenario in place of a finished run's.

        Args:
            scenario_yaml: the resolved scenario, which leads to the same files from here.
        """
        self._environment = json.loads((self.folder / "environment.json").read_text(encoding="utf-8"))
        self._scenario = scenario_yaml
        self._write_beginning()

    def begin_again(self, scenario_yaml: str, environment: Mapping[str, Any], *, further: bool = False) -> None:
        """Note that a run goes on, as an item of ``resumed``; nothing is written before it really does.

        Args:
            scenario_yaml: the resolved scenario from here on.
            environment: what ``environment.json`` holds.
            further: the run was finished, which it no longer is once it goes on.
        """
        self._further = further
        self._environment = {**environment, "resumed": [*environment.get("resumed", []), describe_machine()]}
        self._scenario = scenario_yaml
        self._place = self.folder.stat()

    def computing(self, nodes: Sequence[Node], after_step: int, *, refuse: bool) -> list[str]:
        """Write down on which nodes the steps after one are computed, and return warnings for the user.

        Args:
            nodes, after_step: see :func:`simdist.results.io.environment.computing`.
            refuse: raise the warnings instead.

        Raises:
            InputError: with the warnings, if any; nothing is written then.
        """
        environment, news = computing(self._environment, nodes, after_step)
        if news and refuse:
            raise InputError(
                f"engine.other_arithmetic: got 'refuse', and {'; '.join(news)}. Expected nodes of one kind, or "
                "engine.other_arithmetic=warn"
            )
        if self._further:
            (self.folder / "summary.json").unlink(missing_ok=True)
        environment, revised = record_revision(environment, _parse_scenario(self._scenario), after_step)
        self._environment = environment | {"format_version": FORMAT_VERSION}
        self._write_beginning()
        return revised + news

    def code_changed(self, after_step: int, files: Sequence[str]) -> None:
        """Note which of the user's files are others for the steps after one; :meth:`computing` writes it down."""
        changes = [one for one in self._environment.get("code_changes", []) if one["after_step"] < after_step]
        changes += [{"after_step": after_step, "files": list(files)}] if files else []
        self._environment.pop("code_changes", None)
        self._environment |= {"code_changes": changes} if changes else {}

    def check_place(self) -> None:
        """Make sure that the folder is still the one in which the run began.

        Raises:
            RunError: when it was moved or deleted; another run may be at its old place.
        """
        if self.folder.is_dir() and os.path.samestat(self.folder.stat(), self._place):
            return
        raise RunError(
            f"{self.folder} was moved or deleted while the run went on, so that nothing more is written there; "
            "expected it to stay until the run ends: `simdist resume` goes on in the folder at its new place"
        )

    @property
    def arithmetic(self) -> dict[str, Any]:
        """The entries of ``environment.json`` on arithmetic, for ``summary.json``."""
        return {key: self._environment[key] for key in ("arithmetic", "arithmetic_changes") if key in self._environment}

    @property
    def revisions(self) -> dict[str, Any]:
        """Format version and numerics revisions, for ``summary.json``, from which retimings inherit them."""
        keys = ("format_version", "numerics_revision", "numerics_changes")
        return {key: self._environment[key] for key in keys if key in self._environment}

    def _write_beginning(self) -> None:
        """Write the scenario, and the environment with its hash: whoever reads the run sees if it was changed."""
        with aside(self.folder / "scenario.yaml") as draft:
            draft.write_text(self._scenario, encoding="utf-8")
        self._environment["scenario_sha256"] = sha256_of(_parse_scenario(self._scenario))
        write_json(self.folder / "environment.json", self._environment)

    @property
    def steps(self) -> list[dict[str, Any]]:
        return self._steps

    @property
    def diagnostic_rows(self) -> list[dict[str, Any]]:
        return self._diagnostics

    def refill(self, steps: Iterable[Mapping[str, Any]], diagnostics: Iterable[Mapping[str, Any]]) -> None:
        """Put other rows in place of those so far."""
        self._steps = [dict(row) for row in steps]
        self._diagnostics = [dict(row) for row in diagnostics]

    def step(self, row: Mapping[str, Any]) -> None:
        """Note one row of ``steps.parquet``; missing columns are null, and other numbers get columns of their own."""
        own = {name: float(x) for name, x in row.items() if name not in _OURS and isinstance(x, int | float)}
        self._steps.append({name: row.get(name) for name in STEPS.names} | own)
        wall = self._steps[-1]["wall_seconds"]
        if wall is not None and wall >= self._due_at:
            self._due_at = wall + live_status.EVERY
            with suppress(OSError, RunError):  # who looks on is no reason for a run to end
                self.check_place()
                live_status.note(self.folder, self._steps)

    def add_columns(self, numbers: Mapping[str, float]) -> None:
        """Add to the latest row of ``steps.parquet``, in columns of their own."""
        if numbers:
            self._steps[-1] |= numbers

    def diagnostics(self, step: int, rows: list[dict[str, Any]]) -> None:
        """Note rows of ``diagnostics.parquet``; columns are whatever the rules offer."""
        self._diagnostics.extend({"step": step, **row} for row in rows)

    def write(self, ledger: Ledger, summary: Mapping[str, Any], trace: PerfettoTrace | None = None) -> None:
        """Write all rows so far, the trace where there is one, and the summary: all of them, or none.

        Raises:
            RunError: as :meth:`check_place`.
        """
        self.check_place()
        with together(self.folder, last="summary.json") as draft:
            write_steps(draft / "steps.parquet", self._steps)
            write_ledger(draft / "ledger.parquet", ledger)
            write_diagnostics(draft / "diagnostics.parquet", self._diagnostics)
            if trace is not None:
                trace.write(draft / "trace.json")
            write_json(draft / "summary.json", summary)
        live_status.end_notes(self.folder)


@lru_cache(maxsize=1)
def _parse_scenario(scenario_yaml: str) -> Any:
    """Cached, as a run writes its beginning twice."""
    return parse(scenario_yaml, "the scenario")


def write_steps(path: Path, rows: list[dict[str, Any]]) -> None:
    """Write ``steps.parquet``; columns that users have added come last."""
    added = dict.fromkeys(name for row in rows for name in row if name not in _OURS)
    schema = pa.schema([*STEPS, *((name, pa.float64()) for name in added)])
    pq.write_table(pa.Table.from_pylist(rows, schema=schema), path)


def write_diagnostics(path: Path, rows: list[dict[str, Any]]) -> None:
    """Write ``diagnostics.parquet``; its columns are all that any row has."""
    columns = dict.fromkeys(name for row in rows for name in row)
    table = {name: [row.get(name) for row in rows] for name in columns} or {"step": []}
    pq.write_table(pa.table(table), path)


def read_rows(path: Path) -> list[dict[str, Any]]:
    """Read the rows of a Parquet file; what a row lacks is None.

    Raises:
        InputError: when it is no Parquet file.
    """
    try:
        rows: list[dict[str, Any]] = pq.read_table(path).to_pylist()
    except pa.ArrowInvalid as error:
        raise InputError(f"{path} is damaged ({error})") from error
    return rows


def write_ledger(path: Path, ledger: Ledger) -> None:
    """Write ``ledger.parquet``."""
    pq.write_table(pa.table(ledger.columns(), schema=LEDGER), path)


def mean_times(columns: Mapping[str, Sequence[float | None]]) -> dict[str, float | None]:
    """Return how a step's seconds are spent, on average over the columns of ``steps.parquet``, for ``summary.json``.

    None where a column was not measured in every step.
    """
    return {f"{name}_per_step": _mean(columns[name]) for name in SPLIT}


def _mean(values: Sequence[float | None]) -> float | None:
    measured = [value for value in values if value is not None]
    if not values or len(measured) < len(values):
        return None
    return math.fsum(measured) / len(measured)


def write_json(path: Path, data: Mapping[str, Any]) -> None:
    """Write a JSON file whole or not at all."""
    with aside(path) as draft:
        draft.write_text(json.dumps(redact_data(data), indent=1) + "\n", encoding="utf-8")


def params_sha256(params: Mapping[str, torch.Tensor]) -> str:
    """Hash parameters in name order, as float32 little-endian bytes."""
    import torch

    digest = hashlib.sha256()
    for name in sorted(params):
        array = params[name].detach().to("cpu", torch.float32).contiguous().numpy()
        digest.update(array.astype("<f4", copy=False).tobytes())
    return digest.hexdigest()
