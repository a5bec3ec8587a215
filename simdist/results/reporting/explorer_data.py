"""What the page's own script draws (``templates/report.js``): curves over any axis and network, and a step's inside.

The static figures stay for paper, and for browsers without JavaScript.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import numpy as np

from simdist.results.compare.comparison import OWN_NETWORK, Comparison
from simdist.results.compare.labels import rate_label
from simdist.results.compare.methods import Method
from simdist.results.compare.traffic import accumulate_slow_link_bytes
from simdist.results.figures.bytes import traffic_name
from simdist.results.figures.loss import curve, loss_limits
from simdist.results.figures.style import loss_label, styles_of
from simdist.results.io.run_reader import Run, bandwidth_of
from simdist.results.io.schemas import Column
from simdist.results.reporting.step_timeline import inside_step

#: the figures that the curves stand for on a screen
REPLACED = ("loss_vs_steps", "loss_vs_bytes", "loss_vs_time")
#: points of a curve, and rows of a ledger, beyond which nobody sees more
POINTS, ROWS = 300, 400
LEDGER = ("purpose", "axis", "tensor", "codec")


def explorer(comparison: Comparison) -> dict[str, Any]:
    """Return plain data, ready for JSON: ``curves``, and ``steps``, an item for each shown method."""
    return {
        "curves": _curves(comparison),
        "steps": [{"name": label, **_inside(run)} for label, run in comparison.first_seeds.items()],
    }


def _curves(comparison: Comparison) -> dict[str, Any]:
    kind = comparison.target.kind
    networks = comparison.networks
    own = {run: run.steps for run in comparison.drawn}
    slow_links = {
        run: {**run.steps, "slow_link_bytes": accumulate_slow_link_bytes(run, comparison.timed.conditions)}
        for run in comparison.drawn
    }
    styles = styles_of(comparison)

    def line(method: Method) -> dict[str, Any]:
        steps, losses = curve(method, own, kind, lambda one: one["step"])
        sent, _ = curve(method, own, kind, lambda one: one["sent_bytes_total"])
        seconds = [curve(method, tables, kind, lambda one: one["simulated_seconds"])[0] for tables in networks.values()]
        slow = curve(method, slow_links, kind, lambda one: one["slow_link_bytes"])[0]
        keep = np.unique(np.linspace(0, len(steps) - 1, min(POINTS, len(steps))).astype(int))
        return {
            "name": method.label,
            "color": styles[method.label].color,
            "dashes": _dashes(styles[method.label].dashes),
            "loss": _plain(losses.mean[keep]),
            "half": _plain(losses.half[keep]) if losses.count > 1 else None,
            "steps": _plain(steps[keep]),
            "bytes": _plain(sent[keep]),
            "slowLinkBytes": _plain(slow[keep]) if comparison.uses_slow_links else None,
            "seconds": [_plain(each[keep]) for each in seconds],
        }

    return {
        "loss": loss_label(comparison.runs, kind),
        "limits": loss_limits([*own.values()], kind),
        "target": comparison.target.loss if comparison.target.exists else None,
        "networks": ["each run's own network" if name == OWN_NETWORK else name for name in networks],
        "lines": [line(method) for method in comparison.shown],
    }


def _dashes(dashes: Any) -> Sequence[float]:
    """Return matplotlib's dashes as SVG has them: lengths in widths of a line."""
    return [] if dashes == "-" else [2 * length for length in dashes[1]]


def _plain(values: Column) -> list[float | None]:
    """Return numbers in five digits; null for what is none."""
    return [float(f"{value:.5g}") if math.isfinite(value) else None for value in values.tolist()]


def _inside(run: Run) -> dict[str, Any]:
    rows: list[list[Any]] = []
    if (run.path / "ledger.parquet").exists():
        by = run.bytes_by(*LEDGER).items()
        found: list[list[Any]] = [[traffic_name(purpose, ""), *names, round(size, 1)] for (purpose, *names), size in by]
        rows, rest = found[:ROWS], found[ROWS:]
        if rest:
            rows.append([*("(other)" for _ in LEDGER), round(math.fsum(row[-1] for row in rest), 1)])
    rate = bandwidth_of(run.conditions)
    bandwidth = rate_label(rate) if rate else "the configured link rates"
    return {"ledger": rows, "bandwidth": bandwidth, **inside_step(run.path / "trace.json")}
