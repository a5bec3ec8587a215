"""Fit the margins of a plan's step-time range to measured steps, and measure its coverage on held-out sources."""

from __future__ import annotations

import csv
import math
from collections.abc import Iterator, Sequence
from pathlib import Path
from statistics import median, quantiles
from typing import NamedTuple

from analysis.fidelity.published_runs.rows import HERE
from simdist._src.extras.planner.step_range import HIGH, LOW, Margin

STEPS = HERE / "steps.csv"
#: A run tests the network model if exposed and hidden communication together exceed this fraction of its planned step.
HEAVY = 0.2
#: A run is network-bound if exposed communication alone exceeds this fraction.
BOUND = 0.5


class Step(NamedTuple):
    """A measured step time and its prediction, in seconds. ``planned`` is the sum of ``compute`` and ``exposed``."""

    source: str
    run: str
    measured: float
    planned: float
    compute: float
    exposed: float
    hidden: float

    @property
    def communication(self) -> float:
        """Seconds of exposed and hidden communication."""
        return self.exposed + self.hidden

    @property
    def is_heavy(self) -> bool:
        """Whether communication exceeds ``HEAVY`` of the planned step."""
        return self.communication > HEAVY * self.planned

    @property
    def is_network_bound(self) -> bool:
        """Whether exposed communication exceeds ``BOUND`` of the planned step."""
        return self.exposed > BOUND * self.planned

    def bounds(self, margins: Sequence[Margin] = (LOW, HIGH)) -> list[float]:
        """Return the low and high end of the step's range."""
        return [margin.apply(self.planned, self.compute, self.communication) for margin in margins]

    def is_covered(self, margins: Sequence[Margin] = (LOW, HIGH)) -> bool:
        """Return whether the measured time is in the range."""
        low, high = self.bounds(margins)
        return low <= self.measured <= high


def write_steps(steps: Sequence[Step]) -> None:
    """Save the published runs, so that the margins can be refitted without planning them again."""
    with STEPS.open("w", encoding="utf-8", newline="") as file:
        rows = ((*step[:2], *(f"{seconds:.6g}" for seconds in step[2:])) for step in steps)
        csv.writer(file, lineterminator="\n").writerows([Step._fields, *rows])


def read_steps() -> list[Step]:
    """Load the published runs saved by :func:`write_steps`."""
    return [Step(row["source"], row["run"], *(float(row[key]) for key in Step._fields[2:])) for row in _read(STEPS)]


def read_gloo_steps() -> Iterator[Step]:
    """Yield our own steps on throttled links. Their table does not record hidden communication."""
    for row in _read(HERE.parent / "training" / "training.csv"):
        planned = float(row["simulated s"])
        compute = planned * float(row["computing"].rstrip("%")) / 100
        run = f"{row['method']}, {row['hosts']} hosts, {row['Mbit/s']} Mbit/s"
        yield Step("gloo", run, float(row["measured s"]), planned, compute, planned - compute, 0.0)


def read_diloco_steps() -> Iterator[Step]:
    """Yield the mean steps of the public DiLoCo and local SGD runs with H > 1. H = 1 is among the published runs."""
    rows = _read(HERE.parent / "local_updates" / "errors.csv")
    # Every run has the same local step, which is all that remains of a step with H = 1 without its synchronization.
    local = next(float(row["planned_step_ms"]) - float(row["planned_sync_ms"]) for row in rows if row["every"] == "1")
    for row in rows:
        if row["every"] != "1":
            planned = float(row["planned_step_ms"])
            run = f"{row['method']}, H = {row['every']}, {row['mbit_per_s']} Mbit/s"
            times = float(row["step_ms"]), planned, local, planned - local, 0.0
            yield Step("Adnan082/diloco-measured", run, *(milliseconds / 1e3 for milliseconds in times))


def _read(path: Path) -> list[dict[str, str]]:
    with path.open(encoding="utf-8", newline="") as file:
        return list(csv.DictReader(file))


def fit_margins(steps: Sequence[Step]) -> tuple[Margin, Margin]:
    """Return the low and high margins: the 10th and 90th percentiles of the errors, rounded outward to 1%.

    The error of a step with little communication is attributed to compute, and that of a network-bound step to
    communication. Steps in between do not enter the fit.
    """
    compute = quantiles([(s.measured - s.planned) / s.compute for s in steps if not s.is_heavy], n=10)
    network = quantiles([(s.measured - s.planned) / s.communication for s in steps if s.is_network_bound], n=10)
    # The range always contains the planned time.
    low = (min(0, math.floor(100 * deciles[0])) / 100 for deciles in (compute, network))
    high = (max(0, math.ceil(100 * deciles[-1])) / 100 for deciles in (compute, network))
    return Margin(*low), Margin(*high)


def tabulate_coverage(published: Sequence[Step]) -> Iterator[Sequence[str]]:
    """Yield how many measured steps are in their range, with the package's margins and with their source held out."""
    gloo, diloco = list(read_gloo_steps()), list(read_diloco_steps())
    steps = [*published, *gloo, *diloco]
    held_out = {name: fit_margins([s for s in steps if s.source != name]) for name in {s.source for s in steps}}
    subsets = {
        "published runs": published,
        f"communication up to {HEAVY:.0%}": [step for step in published if not step.is_heavy],
        f"communication over {HEAVY:.0%}": [step for step in published if step.is_heavy],
        "DiLoCo and local SGD, H > 1": diloco,
        "gloo on throttled links": gloo,
    }
    yield "range", "runs", "covered", "covered, source held out", "median high / low"
    for name, chosen in subsets.items():
        covered = sum(step.is_covered() for step in chosen)
        unseen = sum(step.is_covered(held_out[step.source]) for step in chosen)
        width = median(high / low for low, high in map(Step.bounds, chosen))
        yield name, str(len(chosen)), *(f"{n} ({n / len(chosen):.0%})" for n in (covered, unseen)), f"{width:.2f}"


def tabulate_margins(published: Sequence[Step]) -> Iterator[Sequence[str]]:
    """Yield the margins fitted to all sources, and without each one."""
    steps = [*published, *read_gloo_steps(), *read_diloco_steps()]
    yield "margins fitted without", "compute", "communication"
    for name in ("-", *dict.fromkeys(step.source for step in steps)):
        low, high = fit_margins([step for step in steps if step.source != name])
        yield name, *(f"{below:+.0%} to {above:+.0%}" for below, above in zip(low, high, strict=True))
