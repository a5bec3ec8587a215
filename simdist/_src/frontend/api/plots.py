"""The figures of a report, drawn individually on matplotlib axes."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from functools import cached_property, partial
from pathlib import Path
from typing import TYPE_CHECKING

from simdist._src.base.errors import InputError
from simdist._src.base.files.import_trust import block_scenario_imports
from simdist._src.extras.studies.comparison import build_comparison
from simdist._src.reports.compare.comparison import Comparison, compare_runs
from simdist._src.reports.compare.losses_in_time import parse_time_limit
from simdist._src.reports.simulation.alignment import align_conditions
from simdist._src.reports.simulation.run_simulator import RunSimulator
from simdist._src.runs.storage.run_reader import Run, align_runs

if TYPE_CHECKING:
    from matplotlib.axes import Axes

    from simdist._src.reports.figures.report_figure import ReportFigure


class Plots:
    """Plots of runs: one line per method, averaged over seeds, with a 95% confidence band.

    Each plotting method draws on ``ax``, or on a new figure if ``ax`` is None, and returns the axes of the first panel.
    It raises an InputError if the runs lack the required data.

    Args:
        runs: the labeled run records.
        folders: the folders of the original training runs, which also contain their retimings.
        compare_at: returns a report's comparison of the runs at a target. Defaults to that of ``folders``.
        given: the timing keys that the user has retimed, which equal conditions do not change.
    """

    def __init__(
        self,
        runs: Sequence[Run],
        folders: Sequence[Path],
        compare_at: Callable[[float | str | None], Comparison] | None = None,
        given: Collection[str] = (),
    ) -> None:
        self._given = given
        self._runs = runs
        self._compare_at = compare_at or partial(build_comparison, folders)

    @cached_property
    def comparison(self) -> Comparison:
        """The runs grouped by training method, on their own networks and under the equal conditions of a report."""
        runs = [replace(run, retimed=()) for run in align_runs(self._runs)]
        with block_scenario_imports():
            runs, alignment, link_use = align_conditions(runs, RunSimulator(), self._given)
        return replace(compare_runs(runs), alignment=alignment, link_use=link_use)

    def loss_vs_steps(self, ax: Axes | None = None) -> Axes:
        """Plot loss against steps."""
        return self._draw("loss_vs_steps", ax)

    def loss_vs_time(self, ax: Axes | None = None) -> Axes:
        """Plot loss against simulated time, using the network that each run was configured with."""
        return self._draw("loss_vs_time", ax)

    def loss_vs_bytes(self, ax: Axes | None = None) -> Axes:
        """Plot loss against all workers' cumulative bytes over the slow links, or over all links if that is unknown."""
        return self._draw("loss_vs_bytes", ax)

    def bytes_by_purpose(self, ax: Axes | None = None) -> Axes:
        """Plot all workers' bytes per step: over the slow links, and in total split by purpose, such as gradients."""
        return self._draw("bytes_by_purpose", ax)

    def time_split(self, ax: Axes | None = None) -> Axes:
        """Plot step time split into compute, communication overlapped with compute, and exposed communication."""
        return self._draw("time_split", ax)

    def nu_vs_steps(self, ax: Axes | None = None) -> Axes:
        """Plot nu, the spectral norm of the update direction, against steps. Requires ``diagnostics.every``."""
        return self._draw("nu_vs_steps", ax)

    def nu_vs_rank(self, ax: Axes | None = None) -> Axes:
        """Plot the update's spectral norm (nu) against a low-rank optimizer's rank. Requires ``diagnostics.every``."""
        return self._draw("nu_vs_rank", ax)

    def loss_by_rank(self, ax: Axes | None = None) -> Axes:
        """Plot final loss against bytes per step over the slow links, for a sweep over a low-rank optimizer's rank."""
        return self._draw("loss_by_rank", ax)

    def drift_vs_steps(self, ax: Axes | None = None) -> Axes:
        """Plot the drift of local state between workers against steps. Requires ``diagnostics.every``."""
        return self._draw("drift_vs_steps", ax)

    def replica_drift(self, ax: Axes | None = None) -> Axes:
        """Plot the distance between the replicas' parameters against steps, for schedules with local steps."""
        return self._draw("replica_drift", ax)

    def data_shards(self) -> Axes:
        """Plot the size and the labels or sources of each data shard. Requires ``workload.partition``."""
        return self._draw("data_shards", None)

    def pipeline_timeline(self) -> Axes:
        """Plot the passes, transfers and idle time of each stage, for the first run with ``mesh.stages`` above 1."""
        from simdist._src.reports.figures.footnote import add_footnote
        from simdist._src.reports.figures.pipeline_figures import draw_pipeline_timelines
        from simdist._src.reports.figures.style import use_axes

        with use_axes(None):
            axes = _get_first_axes(next(draw_pipeline_timelines(self.comparison)))
        add_footnote(axes, self.comparison.origin)
        return axes

    def pareto(self) -> Axes:
        """Plot final loss against three costs: bytes over the network's slow links, total bytes and simulated time."""
        return self._draw("pareto", None)

    def time_vs_bandwidth(self, ax: Axes | None = None, *, target: float | str | None = None) -> Axes:
        """Plot the simulated time to reach a target loss at each bandwidth at which the runs were retimed.

        Args:
            target: the loss to reach. Defaults to the target of a report.
        """
        return self._draw("time_vs_bandwidth", ax, self._compare_at(target))

    def loss_vs_bandwidth(self, ax: Axes | None = None, *, time: float | str | None = None) -> Axes:
        """Plot the lowest loss that each method reaches within a simulated time, at each retimed bandwidth.

        Runs with token budgets give final losses. A pale line marks a loss from the middle of a schedule.

        Args:
            time: the time limit, such as ``"30s"``. Defaults to one in which all runs end at the highest bandwidth.
        """
        limit = parse_time_limit(time, "time")
        return self._draw("loss_vs_bandwidth", ax, replace(self._compare_at(None), time_limit=limit))

    def speedup_vs_bandwidth(self, ax: Axes | None = None, *, target: float | str | None = None) -> Axes:
        """Plot each method's speedup over the first, in time to a target loss, at each retimed bandwidth.

        Args:
            target: the loss to reach. Defaults to the target of a report.
        """
        return self._draw("speedup_vs_bandwidth", ax, self._compare_at(target))

    def best_method(self, ax: Axes | None = None) -> Axes:
        """Plot the fastest method, or one site alone, for each target loss and bandwidth."""
        return self._draw("best_method", ax, self._compare_at(None))

    def multiplier_vs_rungs(self, ax: Axes | None = None) -> Axes:
        """Plot each method's token multiplier against the rungs of a study, or the model sizes of a sweep."""
        return self._draw("multiplier_vs_rungs", ax, self._compare_at(None))

    def time_vs_workers(self, *, target: float | str | None = None) -> Axes:
        """Plot the simulated time to a target loss against the number of workers, for runs on several meshes.

        Args:
            target: the loss to reach. Defaults to the target of a report.
        """
        return self._draw("time_vs_workers", None, self._compare_at(target))

    def bytes_vs_workers(self) -> Axes:
        """Plot the bytes per worker and step against the number of workers, for runs on several meshes."""
        return self._draw("bytes_vs_workers", None, self._compare_at(None))

    def best_by_workers(self, *, target: float | str | None = None) -> Axes:
        """Plot the fastest method at each bandwidth against the number of workers, for runs on several meshes.

        Args:
            target: the loss to reach. Defaults to the target of a report.
        """
        return self._draw("best_by_workers", None, self._compare_at(target))

    def _draw(self, name: str, ax: Axes | None, comparison: Comparison | None = None) -> Axes:
        # matplotlib is slow to import
        from simdist._src.reports.figures.comparison import FIGURE_BUILDERS, write_footnote
        from simdist._src.reports.figures.footnote import add_footnote
        from simdist._src.reports.figures.style import use_axes

        comparison = comparison or self.comparison
        with use_axes(ax):
            drawn = FIGURE_BUILDERS[name](comparison)
        axes = _get_first_axes(drawn, ax)
        add_footnote(axes, write_footnote(drawn, comparison), inside=ax is not None)
        return axes


def _get_first_axes(drawn: ReportFigure, ax: Axes | None = None) -> Axes:
    if drawn.figure is None:
        raise InputError(f"cannot draw {drawn.name}: {drawn.reason}")
    return ax if ax is not None else drawn.figure.axes[0]
