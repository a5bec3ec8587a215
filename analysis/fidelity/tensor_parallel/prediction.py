"""Predict published runs with tensor parallelism, with the first run of each table as the measured step."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from analysis.fidelity.published_runs.pricing import GIB, published_seconds
from analysis.fidelity.published_runs.rows import Run, Table, table_of
from simdist._src.base.files.yaml_io import parse_yaml
from simdist._src.extras.planner.core import plan
from simdist._src.runs.measured_step import calibrate
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.scenario.loading import override

HERE = Path(__file__).parent


class PlannedStep(NamedTuple):
    """The seconds of a step and of a worker's computation in it, and the GiB that a worker reserves."""

    seconds: float
    compute_seconds: float
    reserved_gib: float


class Prediction(NamedTuple):
    """One published run and its plan.

    Attributes:
        calibrates: Whether ``compute.scale`` was fitted to this run, which is then left out of the errors.
        default_seconds: The step time with the default compute settings.
        baseline_seconds: The step time if every run had the calibration run's ratio of step time to compute time.
    """

    table: str
    run: str
    tensor: int
    stages: int
    calibrates: bool
    scale: float
    seconds: float
    default_seconds: float
    planned_seconds: float
    baseline_seconds: float
    reserved_gib: float | None
    planned_reserved_gib: float | None


def read_tables() -> Iterator[Table]:
    """Yield the tables of all files."""
    for file in sorted(HERE.glob("*.yaml")):
        yield from map(table_of, parse_yaml(file.read_text("utf-8"), file.name))


def plan_step(scenario: Scenario) -> PlannedStep:
    """Plan one step. Once a pipeline is full, each micro-batch adds the same time, so long steps are extrapolated."""
    few = max(2, scenario.mesh.stages)
    if scenario.accumulate <= 3 * few:
        planned = plan(scenario)
        return PlannedStep(planned.step_seconds, planned.split["compute_seconds"], planned.memory.reserved() / GIB)
    short, long = (plan_step(override(scenario, {"accumulate": count})) for count in (few, 2 * few))
    times = (a + (b - a) * (scenario.accumulate / few - 1) for a, b in zip(short[:2], long[:2], strict=True))
    return PlannedStep(next(times), next(times), long.reserved_gib)


def convert_to_seconds(table: Table, run: Run) -> float:
    """Return a run's published step time. A tensor-parallel group shares its tokens."""
    scenario = run.scenario()
    tokens = run.settings["workload.batch"] * run.settings["workload.context"] * scenario.accumulate
    return published_seconds(table, run, tokens / scenario.mesh.tensor)


def fit_scale(run: Run, seconds: float) -> float:
    """Return the ``compute.scale`` at which a run's planned step takes the given time."""
    return calibrate(lambda scale: plan_step(run.scenario(scale)).seconds, seconds, run.run).scale


def predict(table: Table) -> Iterator[Prediction]:
    """Yield the prediction for each run of a table that can be planned."""
    runs = [run for run in table.runs if run.not_priced is None]
    scale = fit_scale(runs[0], convert_to_seconds(table, runs[0]))
    ratio = None
    for run in runs:
        scenario = run.scenario(scale)
        seconds = convert_to_seconds(table, run)
        step = plan_step(scenario)
        ratio = ratio or seconds / step.compute_seconds
        yield Prediction(
            table=table.title,
            run=run.run,
            tensor=scenario.mesh.tensor,
            stages=scenario.mesh.stages,
            calibrates=run is runs[0],
            scale=scale,
            seconds=seconds,
            default_seconds=plan_step(run.scenario()).seconds,
            planned_seconds=step.seconds,
            baseline_seconds=ratio * step.compute_seconds,
            reserved_gib=run.reserved,
            planned_reserved_gib=None if run.reserved is None else step.reserved_gib,
        )
