"""Figures of optimizer diagnostics."""

from __future__ import annotations

from dataclasses import replace
from itertools import cycle

import numpy as np
from matplotlib.figure import Figure

from simdist._src.reports.compare.comparison import Comparison
from simdist._src.reports.figures.style import (
    LINE_STYLES,
    add_line_legend,
    assign_styles,
    marker_spacing,
    new_figure,
    with_style,
)
from simdist._src.runs.storage.run_reader import Run
from simdist._src.runs.storage.schemas import Column


def has_nu(run: Run) -> bool:
    """Return whether the run logged nu, the spectral norm of the update direction, for any matrix."""
    nu = run.diagnostics.get("nu")
    return nu is not None and bool(np.isfinite(nu).any())


def aggregate_over_matrices(run: Run, name: str) -> tuple[Column, Column, Column, Column]:
    """Return the logged steps and a diagnostic's mean, minimum and maximum over matrices, each [logged steps]."""
    steps, values = run.diagnostics["step"], run.diagnostics[name]
    keep = np.isfinite(values)
    steps, values = steps[keep], values[keep]
    at = np.unique(steps)
    rows = [values[steps == step] for step in at]
    mean, low, high = (np.array([f(row) for row in rows], dtype=np.float64) for f in (np.mean, np.min, np.max))
    return at, mean, low, high


@with_style
def plot_nu_vs_steps(comparison: Comparison) -> Figure:
    """Draw nu, the spectral norm of the update direction, by step: the mean over matrices with a min-max band."""
    styles = assign_styles(comparison)
    figure, [axes] = new_figure(3.7)
    shown = {label: run for label, run in comparison.first_runs.items() if has_nu(run)}
    for label, run in shown.items():
        at, mean, low, high = aggregate_over_matrices(run, "nu")
        style = styles[label]
        axes.fill_between(at, low, high, color=style.color, alpha=0.18, linewidth=0)
        axes.plot(at, mean, label=label, markevery=marker_spacing(len(at)), **style.keywords())
    axes.set_xlabel("Optimizer steps")
    axes.set_ylabel("ν: spectral norm of the update\n(mean over matrices; band: min to max)")
    add_line_legend(figure, {label: styles[label] for label in shown})
    return figure


def find_drift_columns(run: Run) -> list[str]:
    """Return the names of the drift columns that have a finite, nonzero value."""
    found = {name: values for name, values in run.diagnostics.items() if name.endswith("_drift")}
    return [name for name, values in found.items() if bool((np.isfinite(values) & (values > 0)).any())]


@with_style
def plot_drift_vs_steps(comparison: Comparison) -> Figure:
    """Draw the relative deviation of local state (error feedback, decoupled momentum) from its mean over workers."""
    found = {label: find_drift_columns(run) for label, run in comparison.first_runs.items()}
    several = any(len(names) > 1 for names in found.values())
    figure, [axes] = new_figure(3.7)
    styles = {}
    for label, style in assign_styles(comparison).items():
        for name, pattern in zip(found[label], cycle(LINE_STYLES), strict=False):
            # With several states, a method keeps its color and marker, and dashes tell its states apart.
            text = f"{label}: {name.removesuffix('_drift').replace('_', ' ')}" if several else label
            styles[text] = replace(style, dashes=pattern.dashes) if several else style
            at, mean, _, _ = aggregate_over_matrices(comparison.first_runs[label], name)
            axes.plot(at, mean, label=text, markevery=marker_spacing(len(at)), **styles[text].keywords())
    axes.set_xlabel("Optimizer steps")
    axes.set_ylabel("Relative deviation of local state\nfrom the mean over workers")
    axes.set_ylim(bottom=0)
    add_line_legend(figure, styles)
    return figure
