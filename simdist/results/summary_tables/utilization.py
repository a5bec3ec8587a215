"""How steps go over bandwidth: what each run needs to keep its workers useful, and who is fastest where."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from simdist.results.compare.labels import rate_label
from simdist.results.formats.csv_writer import write_csv
from simdist.results.formats.markdown import escape_markdown, markdown
from simdist.results.summary_tables.base import Table
from simdist.units import format_time

#: compute utilisations that the first table asks for
TARGETS = (0.5, 0.75, 0.9, 0.95, 0.99)
#: how much longer than on a free network a step may take in the second table
LONGER = (0.5, 0.25, 0.1, 0.05)


@dataclass(frozen=True)
class Utilisation:
    """An average step of one run over bandwidth, all else about its network being its own.

    Where links have rates of their own (from a file, say), the speed of all of them takes the place of bandwidth, as a
    multiple. Where rates vary with time, no one number is enough: all needs are NaN.

    Attributes:
        label: of the run.
        useful: seconds that a worker spends on the model's forward and backward pass.
        free: seconds of the step on a network that takes no time.
        curve: bandwidth in bit/s, ascending, to seconds of the step.
        needed: utilisation (0 to 1) to the bandwidth in bit/s from which on it is met; None: never.
        within: share by which a step is longer than ``free`` to the bandwidth from which on it is no longer than that.
        in_the_way: settings of other links, in words, that keep a target from being met; empty: none does.
        samples: what a step trains on, in a unit that all runs of a table share.
        over: what ``curve``, ``needed`` and ``within`` are over.
        own: seconds of the step under its own network, where that varies with time.
    """

    label: str
    useful: float
    free: float
    curve: Mapping[float, float]
    needed: Mapping[float, float | None]
    within: Mapping[float, float | None]
    in_the_way: str = ""
    samples: float = 1.0
    over: Literal["bandwidth", "speed"] = "bandwidth"
    own: float = math.nan

    @property
    def shares(self) -> dict[float, float]:
        """Utilisation by bandwidth: the share of time in which workers run the model forward and backward."""
        return {rate: self.useful / seconds for rate, seconds in self.curve.items()}

    @property
    def most(self) -> float:
        """Utilisation at the greatest bandwidth; where that varies, on a free network."""
        return self.useful / (self.curve[max(self.curve)] if self.curve else self.free)


@dataclass(frozen=True)
class UtilisationTable:
    """Several runs over bandwidth.

    Attributes:
        rows: of the runs that could be priced.
        left_out: label of every other run, and why.
        under: settings that were put in place of the runs' own, as ``key=value``.
        earlier: labels of runs that were recorded before compressing had a price.
        unit: what the runs train on: tokens, images, examples.
        alike: whether all rows train the same model on the same kind of samples, so that their speeds compare.
    """

    rows: Sequence[Utilisation]
    left_out: Mapping[str, str]
    under: Sequence[str] = ()
    alike: bool = True
    earlier: Sequence[str] = ()
    unit: str = "examples"

    def tables(self) -> list[Table]:
        """Return what there is to say as tables, none where no run could be priced."""
        if not self.rows:
            return []
        speeds = [self._speeds()] if self.alike and len(self.over_bandwidth) > 1 else []
        return [self._needed(), self._within(), *speeds]

    @property
    def over_bandwidth(self) -> list[Utilisation]:
        """The rows with a curve over ``network.bandwidth``."""
        return [row for row in self.rows if row.over == "bandwidth" and row.curve]

    def _needed(self) -> Table:
        header = ["run", *(f"{target:.0%}" for target in self.rows[0].needed), "at most"]
        rows = [
            [row.label, *(_text(row, rate) for rate in row.needed.values()), f"{row.most:.1%}"] for row in self.rows
        ]
        return Table(
            "bandwidth_needed", f"Bandwidth needed for a compute utilization{self._under}", header, rows, self._never()
        )

    def _within(self) -> Table:
        title = f"Bandwidth needed for a step time within X% of that on an ideal network{self._under}"
        header = [
            "run",
            *(f"{longer:.0%}" for longer in self.rows[0].within),
            "step on a free network",
            "of it forward and backward",
        ]
        rows = [
            [row.label, *(_text(row, rate) for rate in row.within.values()), format_time(row.free), _share(row)]
            for row in self.rows
        ]
        note = "Each run is compared with itself, so a run with slower computation may need less bandwidth"
        return Table("bandwidth_within", title, header, rows, note)

    def _speeds(self) -> Table:
        """Samples a second of each run over those of the fastest; at the ends one bandwidth stands for those beyond."""
        shown = self.over_bandwidth
        columns = {"free network": _against_the_fastest(shown, [row.free for row in shown])}
        for rate in sorted(set.intersection(*(set(row.curve) for row in shown)), reverse=True):
            if rate == float(f"1e{round(math.log10(rate))}"):
                columns[rate_label(rate)] = _against_the_fastest(shown, [row.curve[rate] for row in shown])
        names = list(columns)[::-1]
        while len(names) > 2 and columns[names[0]] == columns[names[1]]:
            del names[0]
        while len(names) > 2 and columns[names[-2]] in (columns[names[-1]], columns[names[-3]]):
            del names[-2]
        rows = [[row.label, *(columns[name][at] for name in names)] for at, row in enumerate(shown)]
        title = f"Training throughput in {self.unit} per second, relative to the fastest run{self._under}"
        return Table("speeds", title, ["run", *names], rows)

    @property
    def _under(self) -> str:
        return f", with {', '.join(self.under)}" if self.under else ""

    def _never(self) -> str:
        """Say what stands in place of a bandwidth; nothing where all runs have one."""
        own = [row.label for row in self.rows if row.over == "speed"]
        other = [f"×: a multiple of the configured link rates: {', '.join(own)}"] if own else []
        other += [
            f"varies, {row.label}: link rates change over time; utilization is {row.useful / row.own:.1%}"
            for row in self.rows
            if not row.curve
        ]
        missed = [row for row in self.rows if None in row.needed.values()]
        lines = [
            f"never, {row.label}: at any network.bandwidth, {row.in_the_way} limits utilization to {row.most:.1%}"
            for row in missed
            if row.in_the_way
        ]
        if len(lines) < len(missed):
            lines.append(
                "never: latency, stragglers, or optimizer and compression time prevent it at any bandwidth; "
                "the last column gives the maximum"
            )
        return "\n".join([*other, *lines])

    def write(self, folder: Path) -> None:
        """Write the tables as Markdown (``bandwidths.md``), the first as CSV, and the steps behind them as CSV."""
        folder.mkdir(parents=True, exist_ok=True)
        needed = [
            [row.label, target, "" if rate is None else f"{rate:.4g}"]
            for row in self.over_bandwidth
            for target, rate in row.needed.items()
        ]
        write_csv(folder / "utilisation.csv", ["run", "compute_utilisation", "bandwidth_bit_per_second"], needed)
        steps = [
            [row.label, "inf" if math.isinf(rate) else f"{rate:.6g}", f"{seconds:.6g}", f"{row.useful / seconds:.6g}"]
            for row in self.over_bandwidth
            for rate, seconds in {**row.curve, math.inf: row.free}.items()
        ]
        header = ["run", "bandwidth_bit_per_second", "step_seconds", "compute_utilisation"]
        write_csv(folder / "step_vs_bandwidth.csv", header, steps)
        # rows say by themselves under which settings they are, so that those of several reports make one table
        under = "".join(f", {each}" for each in self.under)
        texts = []
        for table in self.tables():
            rows = [[name + under, *cells] for name, *cells in table.texts]
            texts.append(f"{escape_markdown(table.title)}:\n\n{markdown(table.headings, rows)}\n")
        (folder / "bandwidths.md").write_text("\n".join(texts), encoding="utf-8")


def _against_the_fastest(rows: Sequence[Utilisation], seconds: Sequence[float]) -> list[str]:
    speeds = [row.samples / taken for row, taken in zip(rows, seconds, strict=True)]
    return [f"{speed / max(speeds):.0%}" for speed in speeds]


def _text(row: Utilisation, rate: float | None) -> str:
    if rate is None or math.isnan(rate):
        return "never" if rate is None else "varies"
    if rate == min(row.curve):
        return "any"
    return rate_label(rate) if row.over == "bandwidth" else f"{rate:.3g}×"


def _share(row: Utilisation) -> str:
    return f"{row.useful / row.free:.1%}"
