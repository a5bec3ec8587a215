"""Reads run folders back, and computes the numbers that figures and tables show.

Columns arrive as numpy arrays with one value per recorded step; a value that was not measured is NaN. Simulated
seconds and bytes are never mixed with wall time.
"""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import groupby
from pathlib import Path
from typing import Any, Literal, TypeAlias

import numpy as np
import pyarrow

from simdist.compat.folder_format import check_folder
from simdist.compat.scenarios import upgrade_stored_scenario
from simdist.compat.stored_scenarios import align_conditions, align_scenario, upgrade_scenario
from simdist.errors import InputError
from simdist.results.compare.grouping import labels
from simdist.results.compare.ordering import asked_order
from simdist.results.io.schemas import (
    Column,
    Environment,
    Summary,
    damaged,
    is_number,
    numbers,
    read_json,
    read_steps,
    read_table,
    read_yaml,
    sha256_of,
)
from simdist.units import parse_rate

Steps: TypeAlias = "Mapping[str, Column]"
#: in a folder of tuning trials (:mod:`simdist.results.io.tuning_file`)
TUNING = "tuning.json"


@dataclass(frozen=True, eq=False)
class Retiming:
    """The same run priced under another network.

    Attributes:
        path: the folder ``RUN/retimed/<label>``.
        bandwidth: of its network, in bit/s.
        conditions: its resolved settings of all that decides seconds.
        steps: the run's columns with the new times.
        bottleneck_bytes_per_step: as :attr:`Run.bottleneck_bytes_per_step`, on this network; None if not recorded.
    """

    path: Path
    bandwidth: float
    conditions: Mapping[str, Any]
    steps: Steps
    bottleneck_bytes_per_step: float | None = None


@dataclass(frozen=True, eq=False)
class Run:
    """One run folder with a summary: of a run that came to its end, or ended early.

    Attributes:
        path: the folder.
        scenario: the resolved scenario in current keys, for comparison with other runs.
        summary: ``summary.json``.
        steps: columns of ``steps.parquet``, each of shape [recorded steps].
        retimed: under networks of one bandwidth, by that, then by folder name.
        outdated: folders of re-timings of what the run was before it went further.
        label: short name among the runs it was read with, for people.
        original: the scenario as stored; None: the same as ``scenario``.
    """

    path: Path
    scenario: Mapping[str, Any]
    summary: Mapping[str, Any]
    steps: Steps
    retimed: tuple[Retiming, ...] = ()
    outdated: tuple[Path, ...] = ()
    label: str = ""
    original: Mapping[str, Any] | None = None

    @property
    def saved(self) -> Mapping[str, Any]:
        """The scenario as stored."""
        return self.original or self.scenario

    @property
    def conditions(self) -> Mapping[str, Any]:
        """The settings that the run itself was timed under: see :func:`conditions_of`."""
        return conditions_of(self.scenario)

    @cached_property
    def bottleneck_bytes_per_step(self) -> float | None:
        """Bytes that all workers together send over the slow links in an average step; None if unknown."""
        if "bottleneck_bytes_per_step" in self.summary:
            return self.summary.get("bottleneck_bytes_per_step")
        return None if self._recovered_bytes is None else float(self._recovered_bytes.mean())

    @cached_property
    def cumulative_bottleneck_bytes(self) -> Column | None:
        """Slow-link bytes of all workers up to each step, shape [recorded steps]; None if unknown.

        Where the steps cannot be recovered from ``program.json``, each has the run's average share of slow-link bytes.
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
        from simdist.results.io.slow_link_bytes import (
            recover_slow_link_bytes,  # loads networkx, which most readers never need
        )

        return recover_slow_link_bytes(self.path, upgrade_stored_scenario(self.saved), len(self.steps["step"]))

    @property
    def total_bytes_per_step(self) -> float:
        """Bytes that all workers together send in an average step, over any link."""
        total = self.summary.get("sent_bytes_total", self.steps["sent_bytes_total"][-1])
        return float(total / max(1, self.steps["step"][-1]))

    @property
    def compresses_free(self) -> bool:
        """Whether encoding, decoding and compressing were taken to need no time."""
        return bool((self.scenario.get("compute") or {}).get("codec") == "free")

    @property
    def status(self) -> str:
        """``done``, or why and where the run ended early: ``interrupted at step 20 of 60``."""
        steps, wanted = self.summary.get("steps"), self.scenario.get("steps")
        # folders without a status are told by their steps
        status = self.summary.get("status") or ("done" if steps is None or steps == wanted else "stopped")
        return "done" if status == "done" else f"{status} at step {steps} of {wanted}"

    @property
    def finished(self) -> bool:
        """Whether the run came to its end, so that its last losses, seconds and bytes are final ones."""
        return self.status == "done"

    @property
    def diverged(self) -> bool:
        """Whether the run ended as it learned nothing, or its loss was no number any more: a result, no missing one."""
        status = self.summary.get("status")  # which was "failed" in earlier versions
        return status == "diverged" or (status == "failed" and not np.isfinite(self.steps["train_loss"][-1]))

    @property
    def seed(self) -> int:
        """What start, data and order follow from."""
        return int(self.scenario.get("seed") or 0)

    @cached_property
    def environment(self) -> dict[str, Any]:
        """``environment.json``, or an empty dictionary where there is none."""
        path = self.path / "environment.json"
        return read_json(path, Environment) if path.exists() else {}

    @cached_property
    def training_environment(self) -> dict[str, Any]:
        """:attr:`environment` of the run that computed the losses, also if this is one of its retimings."""
        path = self.path.parent.parent / "environment.json"
        retimed = (self.path / "network.yaml").is_file() and path.exists()
        return read_json(path, Environment) if retimed else self.environment

    @property
    def changed_since(self) -> bool:
        """Whether ``scenario.yaml`` is another than the run was written with; earlier versions did not note it."""
        return self.environment.get("scenario_sha256") not in (None, sha256_of(self.saved))

    @cached_property
    def diagnostics(self) -> dict[str, Column]:
        """Numeric columns of ``diagnostics.parquet``, a value per (step, matrix); empty where there are none."""
        path = self.path / "diagnostics.parquet"
        table = read_table(path) if path.exists() else pyarrow.table({})
        found = {
            name: numbers(path, table, name, whole=name == "step")
            for name in table.column_names
            if is_number(table.schema.field(name).type)
        }
        if found and "step" not in found:
            raise damaged(path, "step: got no numbers; expected the step of each row")
        return found

    def mean_seconds(self, column: str) -> float:
        """Return the mean of a column of seconds over the steps; NaN where it was not measured."""
        return float(np.mean(self.steps[column]))

    def ledger(self, columns: Sequence[str] | None = None) -> Any:
        """Read ``ledger.parquet`` (now, not earlier) as a pyarrow table, all columns or the named ones."""
        return read_table(self.path / "ledger.parquet", columns)

    @cached_property
    def bytes_by_purpose(self) -> dict[tuple[str, ...], float]:
        """:meth:`bytes_by` purpose and axis."""
        return self.bytes_by("purpose", "axis")

    def bytes_by(self, *columns: str) -> dict[tuple[str, ...], float]:
        """Return the bytes that a worker sends in an average step, by some columns of the ledger, largest first.

        The ledger's totals are used, so a message that one worker sends is averaged over all workers too.
        """
        table = self.ledger([*columns, "sent_bytes_total"])
        sent = numbers(self.path / "ledger.parquet", table, "sent_bytes_total", whole=True)
        share = pyarrow.array(sent / self.summary.get("workers", 1))
        keys = pyarrow.table({**{name: table[name] for name in columns}, "sent": share})
        sums = keys.group_by([*columns]).aggregate([("sent", "sum")]).to_pylist()
        steps = max(1, len(self.steps["step"]))
        found = {tuple(str(row[name] or "") for name in columns): row["sent_sum"] / steps for row in sums}
        return dict(sorted(found.items(), key=lambda item: (-item[1], item[0])))


# --- reading -----------------------------------------------------------------------------------------------------


def find_runs(paths: Sequence[Path]) -> list[Run]:
    """Read every run at or below the paths, each once, and label them.

    They come in the order given; below a folder as its sweep or study asks for them, else by name.

    The label of a run that ended early says so, wherever it is shown.

    Raises:
        InputError: for a path that is missing, holds no run with a summary, or holds a damaged one.
    """
    folders: dict[Path, tuple[int, Path]] = {}
    for at, path in enumerate(paths):
        found = [folder for folder, kind in folders_below(path) if kind == "finished"]
        if not found:
            raise InputError(_no_run(path))
        for folder in found:
            folders.setdefault(folder.resolve(), (at, folder))
    runs: list[Run] = []
    for (_, above), alike in groupby(folders.values(), key=lambda one: (one[0], one[1].parent)):
        place = asked_order(above)
        runs += sorted([read_run(folder) for _, folder in alike], key=lambda run: place(run.scenario))
    runs = align_runs(runs)
    names = labels([run.scenario for run in runs], [run.path.resolve().name for run in runs])
    return [
        replace(run, label=label if run.finished else f"{label} ({run.status})")
        for run, label in zip(runs, names, strict=True)
    ]


def align_runs(runs: Sequence[Run]) -> list[Run]:
    """Return the runs without those differences in their settings that only reflect which release stored them."""
    current = [run.scenario for run in runs if run.scenario == run.saved]
    aligned = list(runs)
    for at, run in enumerate(runs):
        if current and run.scenario != run.saved:
            scenario = align_scenario(run.saved, *current)
            aligned[at] = replace(run, scenario=scenario, retimed=_align_retimings(run.retimed, run.saved, scenario))
    return aligned


def _align_retimings(
    retimed: Sequence[Retiming], saved: Mapping[str, Any], scenario: Mapping[str, Any]
) -> tuple[Retiming, ...]:
    return tuple(replace(one, conditions=align_conditions(one.conditions, saved, scenario)) for one in retimed)


def read_retimed_run(run: Run, folder: Path) -> Run:
    """Return a run with the network, times and summary of one of its retimings."""
    conditions = read_yaml(folder / "network.yaml")
    return Run(
        folder,
        {**run.scenario, **align_conditions(conditions, run.saved, run.scenario)},
        read_json(folder / "summary.json", Summary),
        read_steps(folder / "steps.parquet"),
        label=run.label,
        original={**run.saved, **conditions},
    )


def unfinished(paths: Sequence[Path]) -> list[Path]:
    """Return the run folders below the paths that hold a scenario but no summary: stopped, failed, or still going."""
    return [folder for path in paths for folder, kind in folders_below(path) if kind == "unfinished"]


def read_run(folder: Path) -> Run:
    """Read one run folder and its re-timings (the ledger and the diagnostics wait until somebody asks)."""
    check_folder(folder)
    saved = read_yaml(folder / "scenario.yaml")
    scenario = upgrade_scenario(saved)
    summary = read_json(folder / "summary.json", Summary)
    steps = read_steps(folder / "steps.parquet")
    if summary.get("steps", steps["step"][-1]) != steps["step"][-1]:
        told = f"steps: got {summary['steps']}, but the last row of steps.parquet is step {steps['step'][-1]:.0f}"
        raise damaged(folder / "summary.json", told)
    found = [_read_retiming(path.parent) for path in sorted(folder.glob("retimed/[!.]*/network.yaml"))]
    retimed = [retiming for retiming in found if retiming is not None]
    retimed.sort(key=lambda retiming: (retiming.bandwidth, retiming.path.name))
    fitting = tuple(one for one in retimed if _is_of(one, summary, steps))
    outdated = tuple(one.path for one in retimed if one not in fitting)
    return Run(folder, scenario, summary, steps, _align_retimings(fitting, saved, scenario), outdated, original=saved)


def _read_retiming(folder: Path) -> Retiming | None:
    """Read a re-timing; None where its links have no one bandwidth to show it at."""
    saved = read_yaml(folder / "network.yaml")
    conditions = conditions_of(saved)
    bandwidth = bandwidth_of(conditions)
    if bandwidth is None and "bandwidth" in conditions["network"]:
        return None
    if bandwidth is None:
        raise InputError(
            f"{folder / 'network.yaml'} has no network.bandwidth; delete that folder and run `simdist retime` again"
        )
    summary = read_json(folder / "summary.json", Summary) if (folder / "summary.json").exists() else {}
    steps = read_steps(folder / "steps.parquet")
    return Retiming(folder, bandwidth, conditions, steps, summary.get("bottleneck_bytes_per_step"))


def _is_of(retiming: Retiming, summary: Mapping[str, Any], steps: Steps) -> bool:
    """Whether a re-timing is of a run as it is now: it may have gone further since."""
    if not np.array_equal(retiming.steps["step"], steps["step"]):
        return False
    told = retiming.path / "summary.json"
    then = read_json(told, Summary).get("params_sha256") if told.exists() else None
    return then is None or then == summary.get("params_sha256", then)


def conditions_of(scenario: Mapping[str, Any]) -> dict[str, Any]:
    """Return the sections of a resolved scenario that decide seconds; runs of earlier versions overlapped nothing."""
    sections = {key: scenario.get(key) or {} for key in ("network", "compute")}
    return {**sections, "overlap": scenario.get("overlap") or {"policy": "none"}}


def bandwidth_of(conditions: Mapping[str, Any]) -> float | None:
    """Return ``network.bandwidth`` in bit/s, or None where it is no number that could be one, or links have their own.

    A matrix ``network.bandwidths`` goes before it, and 1e30 is no limit on the links of a file.
    """
    network = conditions.get("network", {})
    value = network.get("bandwidth") if network.get("bandwidths") is None else None
    try:
        rate = parse_rate(value)
    except (ValueError, OverflowError):
        return None
    return rate if 0 < rate < 1e30 else None


def folders_below(path: Path) -> list[tuple[Path, Literal["finished", "unfinished", "tuning"]]]:
    """Return the run folders at or below a path, and those with a ``tuning.json``.

    A run folder is not searched further, nor are trials of a tuning below the path: they are no results of a study.
    """
    found: list[tuple[Path, Literal["finished", "unfinished", "tuning"]]] = []
    for name, below, files in os.walk(path):
        folder = Path(name)
        below[:] = sorted(name for name in below if not name.startswith("."))  # drafts are hidden
        if "scenario.yaml" in files:
            finished = "summary.json" in files and _has_steps(folder / "summary.json")
            found.append((folder, "finished" if finished else "unfinished"))
            below.clear()
        elif TUNING in files:
            found.append((folder, "tuning"))
            if folder != path:
                below.clear()
    return found


def _has_steps(path: Path) -> bool:
    """Whether a summary is of a run that recorded anything; what cannot be read is told when it is read."""
    try:
        return bool(read_json(path, Summary).get("steps", True))
    except InputError:
        return True


def _no_run(path: Path) -> str:
    expected = "expected a run folder (with scenario.yaml and summary.json) or a folder that holds some"
    if not path.exists():
        return f"{path} does not exist; {expected}, as `simdist run` and `simdist sweep` write them"
    if not path.is_dir():
        return f"{path} is a file; {expected}" + (
            f": write {str(path.parent)!r}" if (path.parent / "summary.json").exists() else ""
        )
    if open_runs := unfinished([path]):
        return f"{path} holds no finished run: {open_runs[0]} has no summary.json with a step yet; {expected}"
    if trials := [folder for folder, kind in folders_below(path) if kind == "tuning"]:
        return f"{path} holds no run but trials of a tuning; to compare these write {str(trials[0])!r}"
    if path.parent.name == "retimed":
        return f"{path} is a re-timing of a run; {expected}: write {str(path.parent.parent)!r}"
    return f"{path} holds no run; {expected}"
