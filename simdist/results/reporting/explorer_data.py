"""Data for the report's interactive charts (``templates/report.js``): loss curves and the step breakdown.

The static figures remain for printing and for browsers without JavaScript.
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

#: static figures that the interactive curves replace on screen
REPLACED = ("loss_vs_steps", "loss_vs_bytes", "loss_vs_time")
#: maximum numbers of points per curve and of ledger rows
POINTS, ROWS = 300, 400
LEDGER = ("purpose", "axis", "tensor", "codec")


def explorer(comparison: Comparison) -> dict[str, Any]:
    """Return JSON data for the interactive charts: loss ``curves``, and a step breakdown per method in ``steps``."""
    return {
        "curves": _curves(comparison),
        "steps": [{"name": label, **_step_breakdown(run)} for label, run in comparison.first_seeds.items()],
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
        steps, losses = curve(method, own, kind, lambda columns: columns["step"])
        sent, _ = curve(method, own, kind, lambda columns: columns["sent_bytes_total"])
        seconds = [
            curve(method, tables, kind, lambda columns: columns["simulated_seconds"])[0] for tables in networks.values()
        ]
        slow = curve(method, slow_links, kind, lambda columns: columns["slow_link_bytes"])[0]
        keep = np.unique(np.linspace(0, len(steps) - 1, min(POINTS, len(steps))).astype(int))
        return {
            "name": method.label,
            "color": styles[method.label].color,
            "dashes": _svg_dashes(styles[method.label].dashes),
            "loss": _to_json(losses.mean[keep]),
            "half": _to_json(losses.half[keep]) if losses.count > 1 else None,
            "steps": _to_json(steps[keep]),
            "bytes": _to_json(sent[keep]),
            "slowLinkBytes": _to_json(slow[keep]) if comparison.uses_slow_links else None,
            "seconds": [_to_json(each[keep]) for each in seconds],
        }

    return {
        "loss": loss_label(comparison.runs, kind),
        "limits": loss_limits([*own.values()], kind),
        "target": comparison.target.loss if comparison.target.exists else None,
        "networks": ["each run's own network" if name == OWN_NETWORK else name for name in networks],
        "lines": [line(method) for method in comparison.shown],
    }


def _svg_dashes(dashes: Any) -> Sequence[float]:
    """Convert a Matplotlib dash pattern, in line widths, to an SVG dash array for a 2-pixel line."""
    return [] if dashes == "-" else [2 * length for length in dashes[1]]


def _to_json(values: Column) -> list[float | None]:
    """Round values to five significant digits for JSON, with None for non-finite values."""
    return [float(f"{value:.5g}") if math.isfinite(value) else None for value in values.tolist()]


def _step_breakdown(run: Run) -> dict[str, Any]:
    rows: list[list[Any]] = []
    if (run.path / "ledger.parquet").exists():
        by = run.bytes_by(*LEDGER).items()
        entries: list[list[Any]] = [
            [traffic_name(purpose, ""), *names, round(size, 1)] for (purpose, *names), size in by
        ]
        rows, rest = entries[:ROWS], entries[ROWS:]
        if rest:
            rows.append([*("(other)" for _ in LEDGER), round(math.fsum(row[-1] for row in rest), 1)])
    rate = bandwidth_of(run.conditions)
    bandwidth = rate_label(rate) if rate else "the configured link rates"
    return {"ledger": rows, "bandwidth": bandwidth, **inside_step(run.path / "trace.json")}
