"""``time_to_target.json`` and ``.csv``: simulated seconds to the target loss by method and bandwidth."""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path
from statistics import geometric_mean
from typing import Any

from simdist._src.base.files.formats.csv_writer import write_csv
from simdist._src.reports.compare.comparison import Comparison
from simdist._src.reports.compare.loss_metrics import bytes_to_loss, time_to_loss


def measure_time_to_target(comparison: Comparison) -> dict[str, Any]:
    """Return each method's simulated seconds and bytes to reach the target loss, as JSON data.

    Values are geometric means over seeds, and are given only if every seed reaches the target. Upper bounds are
    strings that start with ``≤``.
    """
    target = comparison.target

    def average(label: str, values: Sequence[float | None]) -> float | str | None:
        mean = _average(values)
        return f"≤{mean:.6g}" if label in comparison.upper_bounds else mean

    seconds: dict[str, dict[float, float | str]] = {}
    for method in comparison.shown:
        timings = [comparison.timings.steps.get(run, {}) for run in method.runs]
        for rate in sorted(set(timings[0]).intersection(*timings)):
            by_seed = [time_to_loss(steps[rate], target.loss, target.curve) for steps in timings]
            if mean := average(method.label, by_seed):
                seconds.setdefault(method.label, {})[rate] = mean
    return {
        "target_loss": target.plain_loss,
        **({"target_metric": target.metric.column, "target_value": target.value} if target.metric else {}),
        "target_kind": target.kind,
        "target_rule": target.rule,
        "seconds_to_target": {
            label: {f"{rate:.0f}": s for rate, s in by_rate.items()} for label, by_rate in seconds.items()
        },
        "bytes_to_target_per_worker": {
            method.label: average(
                method.label, [bytes_to_loss(run.steps, target.loss, target.curve) for run in method.runs]
            )
            for method in comparison.shown
        },
        "fastest": [
            {"from": span.low, "to": span.high, "run": span.labels[0], "tied": [*span.labels[1:]]}
            for span in comparison.ranges
        ],
        "crossovers": [crossover.to_dict() for crossover in comparison.race.crossovers if comparison.ranges],
        "coverage": comparison.uncertainty.coverage,
    }


def write_time_to_target(comparison: Comparison, folder: Path) -> None:
    """Write ``time_to_target.json`` and ``time_to_target.csv`` to ``folder``."""
    data = measure_time_to_target(comparison)
    (folder / "time_to_target.json").write_text(json.dumps(data, indent=2) + "\n", encoding="utf-8")
    goal = comparison.target.goal
    rows = [
        [label, int(rate), s, goal]
        for label, by_rate in data["seconds_to_target"].items()
        for rate, s in by_rate.items()
    ]
    header = ["run", "bandwidth_bit_per_second", "simulated_seconds_to_target", "target"]
    write_csv(folder / "time_to_target.csv", header, rows)


def _average(values: Sequence[float | None]) -> float | None:
    reached = [value for value in values if value is not None]
    if not reached or len(reached) < len(values):
        return None
    return geometric_mean(reached) if len(reached) > 1 and all(reached) else min(reached)
