"""Tables of the bandwidth that each run needs for a given compute utilization, and of relative throughput."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Literal

from simdist._src.base.files.formats.csv_writer import format_csv
from simdist._src.base.files.formats.markdown import escape_markdown, format_markdown_table
from simdist._src.base.settings.units import format_time
from simdist._src.reports.summary_tables.base import Table
from simdist._src.runs.storage.labels import group_by_reason, join_labels, list_labels, rate_label

#: compute utilization targets of the first table
UTILIZATION_TARGETS = (0.5, 0.75, 0.9, 0.95, 0.99)
#: tolerated slowdowns relative to an ideal network, for the second table
SLOWDOWN_TARGETS = (0.5, 0.25, 0.1, 0.05)


@dataclass(frozen=True)
class UtilizationCurve:
    """One run's mean step time and compute utilization as a function of bandwidth.

    Other network settings keep the run's own values. If links have individual rates (for example from a file), a speed
    factor applied to all links replaces bandwidth. If rates vary over time, all required bandwidths are NaN.

    Attributes:
        label: the run's label.
        model_seconds: seconds per step that a worker spends in the model's forward and backward passes.
        ideal_seconds: step time in seconds on an ideal network, where communication takes no time.
        curve: bandwidth in bit/s (ascending) -> step time in seconds.
        needed: utilization (0 to 1) -> minimum bandwidth in bit/s that achieves it; None if unreachable.
        within: relative slowdown over ``ideal_seconds`` -> minimum bandwidth that stays within it.
        limiting_settings: the bottleneck at the highest bandwidth, if it is in the network and a utilization is
            unreachable; otherwise empty.
        samples: training samples per step, in a unit shared by all runs of a table.
        over: whether ``curve``, ``needed`` and ``within`` use bandwidths or speed factors.
        own_network_seconds: step time in seconds on the run's own network, if its rates vary over time.
        extrapolated_from: the number of steps that were simulated, if that is not the whole run.
        stages: the number of pipeline stages.
    """

    label: str
    model_seconds: float
    ideal_seconds: float
    curve: Mapping[float, float]
    needed: Mapping[float, float | None]
    within: Mapping[float, float | None]
    limiting_settings: str = ""
    samples: float = 1.0
    over: Literal["bandwidth", "speed"] = "bandwidth"
    own_network_seconds: float = math.nan
    extrapolated_from: int | None = None
    stages: int = 1

    @property
    def shares(self) -> dict[float, float]:
        """Compute utilization by bandwidth: the share of step time spent in forward and backward passes."""
        return {rate: self.model_seconds / seconds for rate, seconds in self.curve.items()}

    @property
    def max_utilization(self) -> float:
        """Utilization at the highest bandwidth, or on an ideal network if link rates vary over time."""
        return self.model_seconds / (self.curve[max(self.curve)] if self.curve else self.ideal_seconds)


@dataclass(frozen=True)
class UtilizationTable:
    """Compute utilization against bandwidth for several runs.

    Attributes:
        rows: one entry per run that could be re-simulated at other bandwidths.
        left_out: label -> reason, for each omitted run.
        overrides: overrides applied to the runs' settings, as ``key=value``.
        comparable: whether all runs train the same model on the same kind of samples, so throughput is comparable.
        without_compression_time: labels of runs recorded by versions that did not simulate compression time.
        unit: the name of the training samples: tokens, images or examples.
    """

    rows: Sequence[UtilizationCurve]
    left_out: Mapping[str, str]
    overrides: Sequence[str] = ()
    comparable: bool = True
    without_compression_time: Sequence[str] = ()
    unit: str = "examples"

    def describe_omissions(self) -> list[str]:
        """Return one sentence, without its period, for each reason why runs are left out."""
        return [
            f"{join_labels(labels)} {'is' if len(labels) == 1 else 'are'} not in the table of bandwidths: {reason}"
            for reason, labels in group_by_reason(self.left_out).items()
        ]

    def tables(self) -> list[Table]:
        """Return the required-bandwidth tables and, if the runs are comparable, the throughput table."""
        if not self.rows:
            return []
        speeds = [self._throughput_table()] if self.comparable and len(self.bandwidth_rows) > 1 else []
        return [self._needed_table(), self._slowdown_table(), *speeds]

    @property
    def bandwidth_rows(self) -> list[UtilizationCurve]:
        """The rows whose curve varies ``network.bandwidth``, as opposed to a speed factor on all links."""
        return [row for row in self.rows if row.over == "bandwidth" and row.curve]

    def _needed_table(self) -> Table:
        title = f"Bandwidth needed for a compute utilization{self._overrides_suffix}"
        header = ["run", *(f"{target:.0%}" for target in self.rows[0].needed), "at most"]
        rows = [[*_format_requirements(row, row.needed), f"{row.max_utilization:.1%}"] for row in self.rows]
        return Table("bandwidth_needed", title, header, rows, self._footnotes())

    def _slowdown_table(self) -> Table:
        title = f"Bandwidth needed for a step time within X% of that on an ideal network{self._overrides_suffix}"
        slowdowns = [f"{longer:.0%}" for longer in self.rows[0].within]
        header = ["run", *slowdowns, "step on a free network", "of it forward and backward"]
        rows = [
            [*_format_requirements(row, row.within), format_time(row.ideal_seconds), _format_ideal_share(row)]
            for row in self.rows
        ]
        note = "Each run is compared with itself, so a run with slower computation may need less bandwidth"
        return Table("bandwidth_within", title, header, rows, note)

    def _throughput_table(self) -> Table:
        """Tabulate throughput relative to the fastest run, dropping repeated columns at both ends of the range."""
        shown = self.bandwidth_rows
        columns = {"free network": _relative_throughput(shown, [row.ideal_seconds for row in shown])}
        for rate in sorted(set.intersection(*(set(row.curve) for row in shown)), reverse=True):
            if rate == float(f"1e{round(math.log10(rate))}"):
                columns[rate_label(rate)] = _relative_throughput(shown, [row.curve[rate] for row in shown])
        names = list(columns)[::-1]
        while len(names) > 2 and columns[names[0]] == columns[names[1]]:
            del names[0]
        while len(names) > 2 and columns[names[-2]] in (columns[names[-1]], columns[names[-3]]):
            del names[-2]
        rows = [[row.label, *(columns[name][at] for name in names)] for at, row in enumerate(shown)]
        title = f"Training throughput in {self.unit} per second, relative to the fastest run{self._overrides_suffix}"
        return Table("speeds", title, ["run", *names], rows)

    @property
    def _overrides_suffix(self) -> str:
        return f", with {', '.join(self.overrides)}" if self.overrides else ""

    def _footnotes(self) -> str:
        """Return footnotes that explain the cells showing ``never``, ``varies`` or a speed factor, and estimates."""
        own = [row.label for row in self.rows if row.over == "speed"]
        other = [f"×: a multiple of the configured link rates: {list_labels(own)}"] if own else []
        other += [
            f"varies, {row.label}: link rates change over time; utilization is "
            f"{row.model_seconds / row.own_network_seconds:.1%}"
            for row in self.rows
            if not row.curve
        ]
        other += [
            f"{row.label}: extrapolated from the first {row.extrapolated_from} steps"
            for row in self.rows
            if row.extrapolated_from
        ]
        missed = [row for row in self.rows if None in row.needed.values()]
        lines = [
            f"never, {row.label}: at any network.bandwidth, utilization is limited to {row.max_utilization:.1%} by "
            f"{row.limiting_settings}"
            for row in missed
            if row.limiting_settings
        ]
        if len(lines) < len(missed):
            bubbles = "pipeline bubbles, unequal stages, " if any(row.stages > 1 for row in missed) else ""
            lines.append(
                f"never: {bubbles}latency, stragglers, or optimizer and compression time prevent it at any bandwidth; "
                "the last column gives the maximum"
            )
        return "\n".join([*other, *lines])

    def format_files(self) -> dict[str, str]:
        """Return the contents of ``bandwidths.md`` (all tables), ``utilisation.csv`` and ``step_vs_bandwidth.csv``."""
        needed = [
            [row.label, target, "" if rate is None else f"{rate:.4g}"]
            for row in self.bandwidth_rows
            for target, rate in row.needed.items()
        ]
        steps = [
            [row.label, *(f"{value:.6g}" for value in (rate, seconds, row.model_seconds / seconds))]
            for row in self.bandwidth_rows
            for rate, seconds in {**row.curve, math.inf: row.ideal_seconds}.items()
        ]
        header = ["run", "bandwidth_bit_per_second", "step_seconds", "compute_utilisation"]
        # repeat the overrides in each row, so that rows from several reports can be combined
        under = "".join(f", {each}" for each in self.overrides)
        texts = []
        for table in self.tables():
            rows = [[name + under, *cells] for name, *cells in table.texts]
            texts.append(f"{escape_markdown(table.title)}:\n\n{format_markdown_table(table.headings, rows)}\n")
        return {
            "bandwidths.md": "\n".join(texts),
            "utilisation.csv": format_csv(["run", "compute_utilisation", "bandwidth_bit_per_second"], needed),
            "step_vs_bandwidth.csv": format_csv(header, steps),
        }


def _relative_throughput(rows: Sequence[UtilizationCurve], seconds: Sequence[float]) -> list[str]:
    speeds = [row.samples / taken for row, taken in zip(rows, seconds, strict=True)]
    return [f"{speed / max(speeds):.0%}" for speed in speeds]


def _format_requirements(row: UtilizationCurve, rates: Mapping[float, float | None]) -> list[str]:
    return [row.label, *(_format_requirement(row, rate) for rate in rates.values())]


def _format_requirement(row: UtilizationCurve, rate: float | None) -> str:
    if rate is None or math.isnan(rate):
        return "never" if rate is None else "varies"
    if rate == min(row.curve):
        return "any"
    return rate_label(rate) if row.over == "bandwidth" else f"{rate:.3g}×"


def _format_ideal_share(row: UtilizationCurve) -> str:
    return f"{row.model_seconds / row.ideal_seconds:.1%}"
