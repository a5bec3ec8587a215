"""The figures of a report one by one, as matplotlib axes."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING

from simdist.errors import InputError
from simdist.results.compare.comparison import Comparison, compare, compared
from simdist.results.io.run_reader import Run, align_runs

if TYPE_CHECKING:
    from matplotlib.axes import Axes


class Plots:
    """Plots of runs: a line per method, averaged over seeds, with a 95% confidence band.

    Each method draws on ``ax``, or without it on a new figure, and returns the axes of the first panel. It raises
    an InputError if the runs lack the required data.

    Args:
        runs: with labels.
        folders: of the runs that trained, where all their re-timings are.
    """

    def __init__(self, runs: Sequence[Run], folders: Sequence[Path]) -> None:
        self._runs = runs
        self._folders = folders

    @cached_property
    def comparison(self) -> Comparison:
        """The runs by their methods, each under its own network."""
        return compared([replace(run, retimed=()) for run in align_runs(self._runs)])

    def loss_vs_steps(self, ax: Axes | None = None) -> Axes:
        """Loss by step."""
        return self._drawn("loss_vs_steps", ax)

    def loss_vs_time(self, ax: Axes | None = None) -> Axes:
        """Loss by simulated time, each run under its own network."""
        return self._drawn("loss_vs_time", ax)

    def loss_vs_bytes(self, ax: Axes | None = None) -> Axes:
        """Loss by cumulative slow-link bytes of all workers (total bytes if those are unknown)."""
        return self._drawn("loss_vs_bytes", ax)

    def bytes_by_purpose(self, ax: Axes | None = None) -> Axes:
        """Bytes per step of all workers: over the slow links, and in total by purpose."""
        return self._drawn("bytes_by_purpose", ax)

    def time_split(self, ax: Axes | None = None) -> Axes:
        """Step time split into compute, overlap and exposed communication."""
        return self._drawn("time_split", ax)

    def nu_vs_steps(self, ax: Axes | None = None) -> Axes:
        """Spectral norm of the update direction; needs ``diagnostics.every``."""
        return self._drawn("nu_vs_steps", ax)

    def nu_vs_rank(self, ax: Axes | None = None) -> Axes:
        """Geometric mismatch against rank, for a sweep over rank; needs ``diagnostics.every``."""
        return self._drawn("nu_vs_rank", ax)

    def loss_by_rank(self, ax: Axes | None = None) -> Axes:
        """Final loss against slow-link bytes per step, for a sweep over rank."""
        return self._drawn("loss_by_rank", ax)

    def drift_vs_steps(self, ax: Axes | None = None) -> Axes:
        """Drift of local state between workers; needs ``diagnostics.every``."""
        return self._drawn("drift_vs_steps", ax)

    def pareto(self) -> Axes:
        """Final loss against slow-link bytes, total bytes and simulated time."""
        return self._drawn("pareto", None)

    def time_vs_bandwidth(self, ax: Axes | None = None, *, target: float | None = None) -> Axes:
        """Simulated time to a target loss at each bandwidth that the runs were timed at (:func:`retime`).

        Args:
            target: the loss; None: the highest final one.
        """
        return self._drawn("time_vs_bandwidth", ax, compare(self._folders, target))

    def best_method(self, ax: Axes | None = None) -> Axes:
        """Fastest method by target loss and bandwidth."""
        return self._drawn("best_method", ax, compare(self._folders))

    def _drawn(self, name: str, ax: Axes | None, comparison: Comparison | None = None) -> Axes:
        # matplotlib is slow to import
        from simdist.results.figures.comparison import DRAWN
        from simdist.results.figures.style import drawing_on

        with drawing_on(ax):
            drawn = DRAWN[name](comparison or self.comparison)
        if drawn.figure is None:
            raise InputError(f"cannot draw {name}: {drawn.reason}")
        return ax if ax is not None else drawn.figure.axes[0]
