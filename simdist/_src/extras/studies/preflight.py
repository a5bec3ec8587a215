"""A short dry run of every method before a study starts, to catch errors and estimate the duration."""

from __future__ import annotations

import shutil
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from simdist._src.base.errors import InputError, SimdistError
from simdist._src.base.machine.tempdirs import locked_tempdir
from simdist._src.base.user_frames import describe_error
from simdist._src.extras.studies.budgets import bound_budgets, count_trained_steps
from simdist._src.extras.studies.settings import StudySettings
from simdist._src.extras.studies.tuning import Candidate
from simdist._src.runs import runner
from simdist._src.runs.observers import SweepObserver
from simdist._src.runs.retime.runner import retime_runs
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.scenario.loading import override
from simdist._src.runs.storage.schemas import read_steps, read_summary
from simdist._src.runs.sweep.progress import format_time_left
from simdist._src.runs.sweep.runner import Launcher, Point, make_sequential_launcher

#: The first step includes warm-up and the last includes evaluation, so three are needed to time a plain step.
DRY_RUN_STEPS = 3


@dataclass(frozen=True)
class StudyEstimate:
    """The estimated cost of a study when its runs execute one at a time.

    Attributes:
        runs: minimum and maximum number of runs.
        seconds: wall-clock time for each of those two counts.
    """

    runs: tuple[int, int]
    seconds: tuple[float, float]


def format_estimate(estimate: StudyEstimate, methods: int, parallel: int | None) -> str:
    """Return the line that announces the runs of a study and their duration, ``parallel`` at a time."""
    runs = " to ".join(dict.fromkeys(map(str, estimate.runs)))
    duration = " to ".join(dict.fromkeys(format_time_left(seconds / (parallel or 1)) for seconds in estimate.seconds))
    several = f", {parallel} at a time" if parallel else ""
    return f"{methods} methods, {runs} runs{several}: about {duration}"


def rehearse(study: StudySettings, methods: Sequence[Candidate], launch: Launcher | None = None) -> StudyEstimate:
    """Train each method for a few steps, simulate it on the study's networks, and estimate the study's total cost.

    Args:
        launch: trains the methods on a cluster. By default, this process trains them.

    Raises:
        InputError: if a method fails.
    """
    return estimate_study(study, methods, _run_dry(study, methods, launch))


def estimate_study(
    study: StudySettings, methods: Sequence[Candidate], times: Sequence[tuple[float, float]]
) -> StudyEstimate:
    """Return a study's total cost, given each method's wall seconds for a trial and for a final run at budget 1."""
    runs, seconds = [0, 0], [0.0, 0.0]
    for method, (trial, reported) in zip(methods, times, strict=True):
        counts = (0, 0) if method.search is None else method.search.run_count_range
        for bound, scaled in enumerate(bound_budgets(method.scenario, study.budgets)):
            final = reported * count_trained_steps(scaled) / method.scenario.steps
            runs[bound] += counts[bound] + len(study.seeds) * len(scaled)
            seconds[bound] += trial * counts[bound] + final * len(study.seeds)
    return StudyEstimate((runs[0], runs[1]), (seconds[0], seconds[1]))


def _run_dry(study: StudySettings, methods: Sequence[Candidate], launch: Launcher | None) -> list[tuple[float, float]]:
    """Return the result of :func:`_estimate_wall_times` for each method."""
    by_name = {f"dry run {number}": method for number, method in enumerate(methods, 1)}
    points = [Point(name=name, changes={}, scenario=_shorten(point.scenario)) for name, point in by_name.items()]
    times = {}
    with locked_tempdir() as scratch:
        outcomes = (launch or make_sequential_launcher(runner.run))(points, scratch, SweepObserver())
        # On a cluster, a retiming would wait for the CPUs of the tasks whose results nobody takes meanwhile.
        for point, message in [*outcomes] if launch else outcomes:
            method = by_name[point.name]
            folder = scratch / point.name
            # Divergence is not an error: the first value of a grid may well be too large.
            has_diverged = read_summary(folder).get("status") == "diverged"
            try:
                if study.networks and not message:
                    retime_runs([folder], study.networks)
            except SimdistError as error:
                message = describe_error(error)
            if message and not has_diverged:
                # Drop hints that refer to the temporary folder, which is about to be deleted.
                brief = "\n".join(line for line in message.splitlines() if str(scratch) not in line)
                raise InputError(
                    f"method {method.label!r} failed in a {DRY_RUN_STEPS}-step dry run: {brief or message}"
                )
            times[point.name] = _estimate_wall_times(method.scenario, folder)
            shutil.rmtree(folder)  # it may hold a large model
    return [times[name] for name in by_name]


def _shorten(scenario: Scenario) -> Scenario:
    steps = min(scenario.steps, max(DRY_RUN_STEPS, scenario.schedule.cycle))
    return override(scenario, {"steps": steps, "evaluation.every": 0})


def _estimate_wall_times(scenario: Scenario, folder: Path) -> tuple[float, float]:
    """Estimate the wall time of a tuning trial (evaluated once) and of a final run from the dry run in ``folder``."""
    wall = read_steps(folder / "steps.parquet")["wall_seconds"]
    if len(wall) < DRY_RUN_STEPS:
        return (float(wall[-1]) * scenario.steps / len(wall),) * 2
    step = float(wall[-2] - wall[0]) / (len(wall) - 2)
    evaluation = max(0.0, float(wall[-1] - wall[-2]) - step)
    evaluations = scenario.evaluation.count_validations(scenario.steps)
    training = float(wall[0]) + step * (scenario.steps - 1)
    return training + evaluation, training + evaluation * evaluations
