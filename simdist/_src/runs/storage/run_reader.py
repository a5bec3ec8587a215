"""Discovery and loading of run folders, including their re-simulations on other networks (retimings).

Columns are NumPy arrays with one value per recorded step, and NaN where a value was not measured. Simulated time is
always kept separate from wall-clock time.
"""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property, reduce
from itertools import groupby
from pathlib import Path
from typing import Any, Literal, TypeAlias

import numpy as np
import pyarrow

from simdist._src.base.errors import InputError
from simdist._src.base.files.folder_format import check_folder
from simdist._src.base.settings.units import parse_rate
from simdist._src.runs.storage.config_diff import flatten_config
from simdist._src.runs.storage.launched_scripts import add_script_version, is_launched, merge_groups
from simdist._src.runs.storage.migration.added_keys import adopt_added_keys
from simdist._src.runs.storage.migration.steps import find_recording_gaps
from simdist._src.runs.storage.repetition import get_repetition
from simdist._src.runs.storage.schemas import (
    Column,
    Environment,
    Summary,
    damaged_file_error,
    expand_section_names,
    has_former_times,
    is_numeric_type,
    is_scenario_edited,
    read_json,
    read_numeric_column,
    read_steps,
    read_summary,
    read_table,
    read_yaml,
)
from simdist._src.runs.storage.steady_steps import TRAFFIC_COLUMNS, SteadySteps, find_steady_steps
from simdist._src.runs.storage.sweep_order import sweep_sort_key
from simdist._src.runs.storage.taken_buckets import select_buckets

StepColumns: TypeAlias = "Mapping[str, Column]"

#: marks a folder of tuning trials (:mod:`simdist._src.runs.storage.tuning_file`)
TUNING_FILE = "tuning.json"


@dataclass(frozen=True, eq=False)
class Retiming:
    """The simulated times of a run under another network.

    Attributes:
        path: the folder ``RUN/retimed/<label>``.
        bandwidth: the network's bandwidth in bit/s.
        conditions: the resolved network, compute and overlap settings.
        steps: the run's ``steps.parquet`` columns with the new times.
        bottleneck_bytes_per_step: bytes of all workers on the links whose rate is ``bandwidth``; None if unknown.
        estimated_from_steps: the size of the sample from which the times are estimated; None if they are exact.
        buckets: the entries of its summary for ``overlap.buckets: auto``.
    """

    path: Path
    bandwidth: float
    conditions: Mapping[str, Any]
    steps: StepColumns
    bottleneck_bytes_per_step: float | None = None
    estimated_from_steps: int | None = None
    buckets: Mapping[str, Any] = field(default_factory=dict)


@dataclass(frozen=True, eq=False)
class Run:
    """The stored results of a run that finished or stopped early.

    Attributes:
        path: the run folder.
        scenario: the resolved scenario, as it is compared with other runs.
        summary: the contents of ``summary.json``.
        steps: the columns of ``steps.parquet``, each of shape [recorded steps].
        retimed: re-simulations on other single-bandwidth networks, sorted by bandwidth, then by folder name.
        outdated: folders of re-simulations that were made before the run was resumed.
        label: a display name that distinguishes the run from those it was loaded with.
        original: the scenario as stored; None if it equals ``scenario``.
        budgets: the runs merged into this one, shortest first (see :mod:`simdist._src.reports.compare.budgets`).
        final_budget: the one of ``budgets`` at which final losses are compared, if that need not be the longest.
        changes: the overrides of timing settings under which the run is shown. ``scenario``, ``summary`` and ``steps``
            include their effect (see :mod:`simdist._src.reports.compare.assumptions`).
        retimed_folder: the folder of the retiming with those overrides, if it is stored.
        connections: the ``network.parallel_connections`` that a comparison gives the run, which its times include.
    """

    path: Path
    scenario: Mapping[str, Any]
    summary: Mapping[str, Any]
    steps: StepColumns
    retimed: tuple[Retiming, ...] = ()
    outdated: tuple[Path, ...] = ()
    label: str = ""
    original: Mapping[str, Any] | None = None
    budgets: tuple[Run, ...] = ()
    changes: Mapping[str, Any] = field(default_factory=dict)
    retimed_folder: Path | None = None
    connections: float | None = None
    final_budget: Run | None = None

    @property
    def final_row(self) -> int:
        """The row of ``steps`` that has the run's final loss."""
        return len((self.final_budget or self).steps["step"]) - 1

    @property
    def timed_path(self) -> Path:
        """The folder of the ledger and the trace."""
        return self.retimed_folder or self.path

    @property
    def recorded_path(self) -> Path:
        """The folder of the recording, which for one of a run's stored retimings is that of the run."""
        return self.path.parent.parent if self.path.parent.name == "retimed" else self.path

    @property
    def saved(self) -> Mapping[str, Any]:
        """The scenario as it is stored, without what is added for comparisons."""
        return self.original or self.scenario

    @property
    def launched(self) -> bool:
        """Whether ``simdist launch`` recorded the run, so that its model, data and optimizer are unknown."""
        return is_launched(self.scenario)

    @property
    def imported(self) -> bool:
        """Whether the run's losses come from a file, and its bytes and times from a plan."""
        return bool(self.summary.get("imported_losses"))

    @property
    def lists_operators(self) -> bool:
        """Whether the recording can be timed by ``compute.software``."""
        return "operators" not in find_recording_gaps(self.training_environment)

    @property
    def conditions(self) -> Mapping[str, Any]:
        """The network, compute and overlap settings of ``steps``; see :func:`get_conditions`."""
        return get_conditions(self.scenario)

    @property
    def bandwidth(self) -> float | None:
        """The bandwidth of ``steps`` in bit/s; see :func:`get_bandwidth`."""
        return get_bandwidth(self.conditions)

    @cached_property
    def bottleneck_bytes_per_step(self) -> float | None:
        """Mean bytes per step of all workers on the links whose rate is ``network.bandwidth``; None if unknown."""
        if "bottleneck_bytes_per_step" in self.summary:
            return self.summary.get("bottleneck_bytes_per_step")
        return None if self._recovered_bytes is None else float(self._recovered_bytes.mean())

    @cached_property
    def cumulative_bottleneck_bytes(self) -> Column | None:
        """Cumulative bytes of all workers on links whose rate is ``network.bandwidth``, per step; None if unknown.

        If ``program.json`` cannot supply exact counts, the same fraction of every step's bytes is assumed to use them.
        """
        slow, sent = self.bottleneck_bytes_per_step, self.steps["sent_bytes_total"]
        if slow is None:
            return None
        share = slow / (self.total_bytes_per_step or 1.0)
        if 0 < share < 1 and self._recovered_bytes is not None:
            return np.cumsum(self._recovered_bytes)
        return sent * share

    @cached_property
    def _recovered_bytes(self) -> Column | None:
        from simdist._src.runs.storage.slow_link_bytes import (
            recover_slow_link_bytes,  # loads networkx, which most readers never need
        )

        retimed = {} if self.retimed_folder is None else read_yaml(self.retimed_folder / "network.yaml")
        scenario = {**self.saved, **retimed}
        if buckets := self.summary.get("buckets"):
            scenario = {**scenario, "overlap": {**scenario["overlap"], "buckets": buckets}}
        return recover_slow_link_bytes(self.timed_path, scenario, len(self.steps["step"]), get_repetition(self.summary))

    @property
    def total_bytes_per_step(self) -> float:
        """Bytes that all workers together send in an average step, over any link."""
        total = self.summary.get("sent_bytes_total", self.steps["sent_bytes_total"][-1])
        return float(total / max(1, self.steps["step"][-1]))

    @property
    def compresses_free(self) -> bool:
        """Whether encoding, decoding and compression were simulated as taking no time."""
        return bool((self.scenario.get("compute") or {}).get("codec") == "free")

    @property
    def status(self) -> str:
        """``done``, or why and where the run ended early: ``interrupted at step 20 of 60``."""
        steps, planned = self.summary.get("steps"), self.scenario.get("steps")
        # older folders have no status, so infer it from the step count
        status = self.summary.get("status") or ("done" if steps is None or steps == planned else "stopped")
        return "done" if status == "done" else f"{status} at step {steps}{'' if self.launched else f' of {planned}'}"

    @property
    def finished(self) -> bool:
        """Whether the run completed all its steps, so that its last losses, times and bytes are final."""
        return self.status == "done"

    @property
    def diverged(self) -> bool:
        """Whether the run was stopped for failing to learn or for a non-finite loss; this counts as a result."""
        if self.launched:  # a script goes on after a non-finite loss, and need not report any
            reported = not np.isnan(self.steps["train_loss"]).all()
            return reported and self.summary.get("final_train_loss") is None
        status = self.summary.get("status")  # older versions reported divergence as "failed"
        return status == "diverged" or (status == "failed" and not np.isfinite(self.steps["train_loss"][-1]))

    @property
    def seed(self) -> int:
        """The seed that determines the initialization, the data and its order."""
        return int(self.scenario.get("seed") or 0)

    @cached_property
    def environment(self) -> dict[str, Any]:
        """``environment.json``, or an empty dictionary where there is none."""
        path = self.path / "environment.json"
        return read_json(path, Environment) if path.exists() else {}

    @cached_property
    def training_environment(self) -> dict[str, Any]:
        """``environment.json`` of the run that did the training, even if this one only re-simulates its times."""
        path = self.path.parent.parent / "environment.json"
        retimed = (self.path / "network.yaml").is_file() and path.exists()
        return read_json(path, Environment) if retimed else self.environment

    @property
    def has_former_times(self) -> bool:
        """Whether the stored times come from another timing model than that of new simulations."""
        return has_former_times(self.path, self.environment)

    @property
    def scenario_edited(self) -> bool:
        """Whether ``scenario.yaml`` was edited after the run."""
        return is_scenario_edited(self.path, self.environment)

    @cached_property
    def diagnostics(self) -> dict[str, Column]:
        """The numeric columns of ``diagnostics.parquet``, one value per (step, matrix); empty without that file."""
        path = self.path / "diagnostics.parquet"
        table = read_table(path) if path.exists() else pyarrow.table({})
        columns = {
            name: read_numeric_column(path, table, name, whole=name == "step")
            for name in table.column_names
            if is_numeric_type(table.schema.field(name).type)
        }
        if columns and "step" not in columns:
            raise damaged_file_error(path, "step: got no numeric column; expected the step of each row")
        return columns

    def mean_seconds(self, column: str) -> float:
        """Return the mean of a time column over all steps; NaN if it was not measured."""
        return float(np.mean(self.steps[column]))

    def ledger(self, columns: Sequence[str] | None = None) -> Any:
        """Read all or the given columns of the transfer log ``ledger.parquet`` as a pyarrow table, without caching."""
        return read_table(self.timed_path / "ledger.parquet", columns)

    @cached_property
    def steady_steps(self) -> SteadySteps:
        """The steps that give a launched script's step time."""
        if self.imported:
            return SteadySteps(1, len(self.steps["step"]))
        # The launch could tell its process groups apart, which the stored ledger cannot.
        stored = self.summary.get("steady_steps")
        if stored and stored["first"] <= stored["last"] <= len(self.steps["step"]):
            return SteadySteps(stored["first"], stored["last"], stored["period"], stored.get("note"))
        table, path = self.ledger([*TRAFFIC_COLUMNS]), self.path / "ledger.parquet"
        numbers = {name: read_numeric_column(path, table, name, whole=True) for name in ("step", "payload_bytes")}
        columns = table.to_pydict() | {name: column.astype(int).tolist() for name, column in numbers.items()}
        return find_steady_steps(columns, len(self.steps["step"]))

    @cached_property
    def bytes_by_purpose(self) -> dict[tuple[str, ...], float]:
        """Mean bytes per worker per step, by purpose (such as gradient reduction) and mesh axis."""
        return self.bytes_by("purpose", "axis")

    def bytes_by(self, *columns: str, per_worker: bool = True, steady: bool = False) -> dict[tuple[str, ...], float]:
        """Return the mean bytes per worker per step, grouped by the given ``ledger.parquet`` columns, largest first.

        Totals are divided by the worker count if ``per_worker`` is set, even for a message from a single worker.
        With ``steady``, the mean covers only :attr:`steady_steps`.
        """
        varies = per_worker and self.summary.get("mesh_changes")  # then each row has its own worker count
        table = self.ledger([*columns, column := "sent_bytes_per_worker" if varies else "sent_bytes_total"])
        sent = read_numeric_column(self.path / "ledger.parquet", table, column, whole=True)
        if steady:
            numbers = read_numeric_column(self.path / "ledger.parquet", self.ledger(["step"]), "step", whole=True)
            sent = sent * [self.steady_steps.weigh(int(step)) for step in numbers]
        share = pyarrow.array(sent / self.summary.get("workers", 1) if per_worker and not varies else sent)
        keys = pyarrow.table({**{name: table[name] for name in columns}, "sent": share})
        sums = keys.group_by([*columns]).aggregate([("sent", "sum")]).to_pylist()
        steps = self.steady_steps.length if steady else max(1, len(self.steps["step"]))
        sizes: dict[tuple[str, ...], float] = {}
        for row in sums:
            row |= {"axis": merge_groups(str(row["axis"] or ""))} if self.launched and "axis" in row else {}
            key = tuple(str(row[name] or "") for name in columns)
            sizes[key] = sizes.get(key, 0.0) + row["sent_sum"] / steps
        return dict(sorted(sizes.items(), key=lambda item: (-item[1], item[0])))


# --- reading -----------------------------------------------------------------------------------------------------


def find_runs(paths: Sequence[Path]) -> list[Run]:
    """Load and label every run at or below ``paths``, without duplicates.

    Runs follow the order of ``paths``. Within a folder they follow its sweep or study file, or else their names. The
    label of a run that stopped early includes its status.

    Raises:
        InputError: if a path is missing, has no run with a summary, or has a damaged run.
    """
    folders: dict[Path, tuple[int, Path]] = {}
    for at, path in enumerate(paths):
        found = [folder for folder, kind in find_result_folders(path) if kind == "finished"]
        if not found:
            raise InputError(explain_missing_run(path))
        for folder in found:
            folders.setdefault(folder.resolve(), (at, folder))
    runs: list[Run] = []
    for (_, parent), siblings in groupby(folders.values(), key=lambda entry: (entry[0], entry[1].parent)):
        sort_key = sweep_sort_key(parent)
        runs += sorted([read_run(folder) for _, folder in siblings], key=lambda run: sort_key(run.scenario))
    return label_found_runs(align_runs(runs))


def find_unfinished(paths: Sequence[Path]) -> list[Path]:
    """Return the run folders below ``paths`` that have no results: stopped, failed or still running."""
    return [folder for path in paths for folder, kind in find_result_folders(path) if kind == "unfinished"]


def find_result_folders(path: Path) -> list[tuple[Path, Literal["finished", "unfinished", "tuning"]]]:
    """Return (folder, kind) for each run folder and tuning folder at or below ``path``.

    The search does not descend into run folders. It descends into a tuning folder only if that is ``path`` itself,
    because tuning trials are not results of a study.
    """
    found: list[tuple[Path, Literal["finished", "unfinished", "tuning"]]] = []
    for name, subfolders, files in os.walk(path):
        folder = Path(name)
        subfolders[:] = sorted(name for name in subfolders if not name.startswith("."))  # skip hidden temporary folders
        if "scenario.yaml" in files:
            # An unreadable summary counts as finished, so that loading reports the error.
            finished = "summary.json" in files and read_summary(folder).get("steps", True)
            found.append((folder, "finished" if finished else "unfinished"))
            subfolders.clear()
        elif TUNING_FILE in files:
            found.append((folder, "tuning"))
            if folder != path:
                subfolders.clear()
    return found


def explain_missing_run(path: Path) -> str:
    """Return the error message for a path without a finished run."""
    expected = "expected a run folder (with scenario.yaml and summary.json) or a folder of runs"
    if not path.exists():
        return f"{path} does not exist; {expected}, as written by `simdist run` and `simdist sweep`"
    if not path.is_dir():
        return f"{path} is a file; {expected}" + (
            f": use {str(path.parent)!r}" if (path.parent / "summary.json").exists() else ""
        )
    if open_runs := find_unfinished([path]):
        return f"{path} holds no finished run: {open_runs[0]} has no summary.json with a step yet; {expected}"
    if trials := [folder for folder, kind in find_result_folders(path) if kind == "tuning"]:
        return f"{path} holds only tuning trials; to compare them, use {str(trials[0])!r}"
    if path.parent.name == "retimed":
        return f"{path} is a retiming of a run; {expected}: use {str(path.parent.parent)!r}"
    return f"{path} holds no run; {expected}"


def label_found_runs(runs: Sequence[Run]) -> list[Run]:
    """Label each run by what tells it from the others, and by its status if it stopped early."""
    from simdist._src.runs.storage.grouping import label_runs

    names = label_runs([run.scenario for run in runs], [run.path.resolve().name for run in runs])
    return [
        replace(run, label=label if run.finished else f"{label} ({run.status})")
        for run, label in zip(runs, names, strict=True)
    ]


def align_runs(runs: Sequence[Run]) -> list[Run]:
    """Give all runs of a user's class the keys that it inherits from simdist, whichever release stored them."""
    aligned = [*runs]
    for key in ("workload", "optimizer", "schedule", "compression"):
        sections = {
            repr([item if path.endswith("name") else path for path, item in flatten_config(own).items()]): own
            for run in runs
            if isinstance(own := run.scenario.get(key), Mapping)
        }
        for at, run in enumerate(aligned):
            section = reduce(adopt_added_keys, sections.values(), run.scenario.get(key))
            if section != run.scenario.get(key):
                aligned[at] = replace(run, scenario={**run.scenario, key: section})
    return aligned


def read_retiming_conditions(folder: Path) -> dict[str, Any]:
    """Return the timing sections of one of a run's ``simdist retime`` results."""
    return get_conditions(read_yaml(folder / "network.yaml"))


def read_retimed_run(run: Run, folder: Path) -> Run:
    """Return a run with the network, times and summary of one of its ``simdist retime`` results."""
    conditions = read_yaml(folder / "network.yaml")
    return Run(
        folder,
        {**run.scenario, **conditions},
        read_json(folder / "summary.json", Summary),
        read_steps(folder / "steps.parquet", run.steps),
        label=run.label,
        original={**run.saved, **conditions},
    )


def read_run(folder: Path) -> Run:
    """Load a run folder and its ``simdist retime`` results; the transfer log and diagnostics are read on demand."""
    check_folder(folder)
    saved = read_yaml(folder / "scenario.yaml")
    scenario = expand_section_names(saved)
    if is_launched(saved) and (folder / "environment.json").exists():
        scenario = add_script_version(scenario, read_json(folder / "environment.json", Environment))
    summary = read_json(folder / "summary.json", Summary)
    steps = read_steps(folder / "steps.parquet")
    if summary.get("steps", steps["step"][-1]) != steps["step"][-1]:
        problem = f"steps: got {summary['steps']}, but the last row of steps.parquet is step {steps['step'][-1]:.0f}"
        raise damaged_file_error(folder / "summary.json", problem)
    found = [_read_retiming(path.parent, steps) for path in sorted(folder.glob("retimed/[!.]*/network.yaml"))]
    retimed = [retiming for retiming in found if retiming is not None]
    retimed.sort(key=lambda retiming: (retiming.bandwidth, retiming.path.name))
    current = tuple(result for result in retimed if _is_current(result, summary, steps))
    outdated = tuple(result.path for result in retimed if result not in current)
    return Run(folder, scenario, summary, steps, current, outdated, original=saved)


def _read_retiming(folder: Path, original: StepColumns) -> Retiming | None:
    """Load one ``simdist retime`` result; return None if its network has no single bandwidth."""
    saved = read_yaml(folder / "network.yaml")
    conditions = get_conditions(saved)
    bandwidth = get_bandwidth(conditions)
    if bandwidth is None and "bandwidth" in conditions["network"]:
        return None
    if bandwidth is None:
        raise InputError(
            f"{folder / 'network.yaml'} has no network.bandwidth; delete that folder and run `simdist retime` again"
        )
    summary = read_json(folder / "summary.json", Summary) if (folder / "summary.json").exists() else {}
    steps = read_steps(folder / "steps.parquet", original)
    slow_link_bytes, sample = summary.get("bottleneck_bytes_per_step"), summary.get("estimated_from_steps")
    return Retiming(folder, bandwidth, conditions, steps, slow_link_bytes, sample, select_buckets(summary))


def _is_current(retiming: Retiming, summary: Mapping[str, Any], steps: StepColumns) -> bool:
    """Return whether a ``simdist retime`` result still matches its run, which may have been resumed since."""
    if not np.array_equal(retiming.steps["step"], steps["step"]):
        return False
    summary_path = retiming.path / "summary.json"
    params_hash = read_json(summary_path, Summary).get("params_sha256") if summary_path.exists() else None
    return params_hash is None or params_hash == summary.get("params_sha256", params_hash)


def get_conditions(scenario: Mapping[str, Any]) -> dict[str, Any]:
    """Return the scenario sections that determine simulated time: network, compute and overlap."""
    sections = {key: scenario.get(key) or {} for key in ("network", "compute")}
    return {**sections, "overlap": scenario.get("overlap") or {"policy": "none"}}


def get_bandwidth(conditions: Mapping[str, Any]) -> float | None:
    """Return ``network.bandwidth`` in bit/s, or None if it is invalid or links have individual rates.

    Links have individual rates if the matrix ``network.bandwidths`` is set, or if the bandwidth is 1e30, which leaves
    the links of a topology file uncapped.
    """
    network = conditions.get("network", {})
    value = network.get("bandwidth") if network.get("bandwidths") is None else None
    try:
        rate = parse_rate(value)
    except ValueError, OverflowError:
        return None
    return rate if 0 < rate < 1e30 else None
