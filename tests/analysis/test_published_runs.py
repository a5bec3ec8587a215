"""Published training runs: every table cites its source, and every row is a scenario that can be simulated."""

from __future__ import annotations

from datetime import date
from typing import Any

import pytest

from analysis.fidelity.published_runs.__main__ import main
from analysis.fidelity.published_runs.pricing import GUESSES, price
from analysis.fidelity.published_runs.ranges import (
    Step,
    fit_margins,
    read_diloco_steps,
    read_gloo_steps,
    read_steps,
    tabulate_coverage,
)
from analysis.fidelity.published_runs.rows import HERE, Table, table_of, tables
from simdist._src.extras.planner.core import plan
from simdist._src.extras.planner.model_scenarios import build_plan_scenarios
from simdist._src.extras.planner.step_range import HIGH, LOW

TABLES = list(tables())


@pytest.mark.slow
@pytest.mark.parametrize("table", TABLES, ids=lambda table: str(table.title))
def test_a_table_says_where_it_is_from_and_its_runs_are_scenarios(table: Table) -> None:
    assert " at " in table.source or table.source.startswith("https://")
    assert date(2020, 1, 1) < table.date < date(2027, 1, 1)
    assert table.stated
    assert table.assumed
    assert table.runs[0].not_priced is None
    for run in table.runs:
        assert len(run.published) == 1
        assert all(value > 0 for value in run.published.values())
        assert run.scenario().workers >= 1


def test_there_are_enough_to_judge_by() -> None:
    judges = sum(sum(run.not_priced is None for run in table.runs) - 1 for table in TABLES)
    assert judges >= 60
    assert len({table.source.partition(",")[0] for table in TABLES}) >= 5


@pytest.mark.external
def test_the_margins_in_the_package_are_those_of_the_fit() -> None:
    assert fit_margins([*read_steps(), *read_gloo_steps(), *read_diloco_steps()]) == (LOW, HIGH)


@pytest.mark.external
def test_the_tabulated_coverage_is_that_of_the_saved_steps() -> None:
    for row in tabulate_coverage(read_steps()):
        assert f"| {' | '.join(row)} |" in (HERE / "tables.md").read_text("utf-8")


def test_margins_attribute_errors_to_the_part_that_dominates_the_step() -> None:
    light = [Step("a", "", measured, 9.0, 8.0, 1.0, 0.0) for measured in [8.0] * 10 + [11.0] * 10]
    bound = [Step("b", "", 14.0, 10.0, 3.0, 7.0, 1.0)] * 20
    between = [Step("c", "", 100.0, 10.0, 7.0, 3.0, 0.0)] * 20
    assert fit_margins([*light, *bound, *between]) == ((-0.13, 0.0), (0.25, 0.5))


@pytest.mark.slow
@pytest.mark.external
def test_models_have_as_many_parameters_as_published() -> None:
    known = {table.parameters: table for table in TABLES if table.parameters is not None}
    for parameters, table in known.items():
        run = table.runs[0]
        settings = {**run.settings, "mesh.shards": 1, "mesh.replicas": 1, "workload.batch": 1, "overlap.policy": "none"}
        workload = next(iter(build_plan_scenarios(run.model, settings, {}).values())).workload
        assert workload.size().parameters == parameters


@pytest.mark.slow
def test_what_a_plan_says_is_priced_without_error() -> None:
    """The first run sets how fast GPUs compute; what a plan says of the second is then right, and no guess is."""
    own: dict[str, Any] = {
        "table": "own",
        "source": "here",
        "date": "2026-01-01",
        "stated": "all",
        "assumed": [],
        "model": "gpt2-124m",
        "settings": {"workload.batch": 8, "network.bandwidth": "10Gbit/s"},
    }
    settings = {**own["settings"], "compute.mfu": 0.3}
    rows = []
    for gpus in (8, 16):
        (scenario,) = build_plan_scenarios("gpt2-124m", {**settings, "mesh.shards": gpus}, {}).values()
        rows.append({"run": gpus, "seconds": plan(scenario).step_seconds, "settings": {"mesh.shards": gpus}})
    first, second = price(table_of({**own, "rows": rows}))
    assert first.fitted
    assert second.error(GUESSES[0]) == pytest.approx(0, abs=1e-3)
    assert second.error("free network") < -0.1


@pytest.mark.slow
def test_a_table_can_be_printed(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--only=modded-nanogpt, 124M"]) == 0
    assert "| Muon | 142 ms |" in capsys.readouterr().out
