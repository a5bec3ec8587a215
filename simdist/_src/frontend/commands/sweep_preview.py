"""The main figure of a sweep's first two methods, while the others still train."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from statistics import fmean
from typing import Any

from simdist._src.base.errors import InputError
from simdist._src.base.files.import_trust import block_scenario_imports
from simdist._src.base.settings.units import parse_rate
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.storage.config_diff import canonical_json
from simdist._src.runs.storage.run_reader import find_runs
from simdist._src.runs.storage.schemas import read_summary, read_yaml

PREVIEW = "preview.png"
#: A preview is drawn only if the other runs will take longer than this many seconds together.
MIN_REMAINING_SECONDS = 20.0


class SweepPreview:
    """Draws ``preview.png`` in a sweep's folder, if its runs will be retimed over bandwidths alone.

    Args:
        scenarios: those of all runs, whose code may be loaded.
        notify: prints where the figure is.
    """

    def __init__(
        self, scenarios: Sequence[Scenario], retime: Mapping[str, list[Any]], notify: Callable[[str], None]
    ) -> None:
        self._scenarios = scenarios
        self._rates = retime["network.bandwidth"] if [*retime] == ["network.bandwidth"] else []
        self._notify = notify
        self._finished: dict[Path, float] = {}
        self._first: dict[str, Path] = {}

    def add(self, path: Path) -> None:
        """Take note of a file or run that the sweep has written, and draw the figure once two methods have a run."""
        if len(self._first) > 1 or not (self._rates and path.is_dir()):
            return
        if (summary := read_summary(path)).get("status") != "done":
            return
        self._finished[path] = summary.get("wall_seconds", 0.0)
        self._first.setdefault(canonical_json({**read_yaml(path / "scenario.yaml"), "seed": None}), path)
        remaining = (len(self._scenarios) - len(self._finished)) * fmean(self._finished.values())
        if len(self._first) == 2 and remaining > MIN_REMAINING_SECONDS:
            # The report explains what cannot be retimed.
            with suppress(InputError), block_scenario_imports([scenario.to_dict() for scenario in self._scenarios]):
                self._draw(path.parent / PREVIEW)

    def _draw(self, file: Path) -> None:
        from simdist._src.reports.compare.comparison import compare_runs  # matplotlib is slow to import
        from simdist._src.reports.figures.bandwidth_figures import draw_time_vs_bandwidth
        from simdist._src.reports.figures.footnote import add_footnote
        from simdist._src.reports.figures.style import with_style
        from simdist._src.reports.simulation.alignment import align_conditions
        from simdist._src.reports.simulation.run_simulator import RunSimulator

        simulator = RunSimulator(shortcuts=True)
        found = [run for run in find_runs([file.parent]) if run.path in self._first.values()]
        aligned, _, _ = align_conditions([replace(run, retimed=()) for run in found], simulator, ())
        runs = [simulator.add_bandwidths(run, [*map(parse_rate, self._rates)]) for run in aligned]
        if (figure := draw_time_vs_bandwidth(compare_runs(runs)).figure) is not None:
            add_footnote(
                figure.axes[0], f"preview: 2 of {len(self._scenarios)} runs, read mid-schedule, without one site alone"
            )
            with_style(figure.savefig)(file)
            self._notify(f"First figure, until the report replaces it: {file}")
