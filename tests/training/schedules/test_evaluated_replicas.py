"""Evaluation of replicas that diverge between synchronizations: their mean, each replica, or both."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pyarrow.parquet as pq
import pytest
import torch

from simdist._src.runs.builders import build_engine, build_job, build_task
from simdist._src.runs.resume import resume
from simdist._src.runs.runner import run
from simdist._src.runs.scenario import Scenario
from tests.runs.resumed_runs import cut, rows, summary

DILOCO = {"name": "diloco", "every": 3}


def scenario(schedule: Any, of: str, **changes: Any) -> Scenario:
    return Scenario.from_dict(
        {
            "steps": 4,
            "dtype": "float64",
            "workload": {"name": "teacher", "rows": 5, "columns": 4, "heterogeneity": 0.3},
            "mesh": {"replicas": 4},
            "optimizer": {"name": "sgd", "lr": 0.05},
            "schedule": schedule,
            "evaluation": {"every": 1, "of": of},
            **changes,
        }
    )


def losses(chosen: Scenario) -> list[tuple[float, ...]]:
    """Return every step's ``val_loss``, and ``val_loss_each`` where it is there."""
    with build_engine(chosen, build_job(chosen, build_task(chosen))) as engine:
        reports = [outcome.report for outcome in engine.steps(1, chosen.steps)]
    return [tuple(report[key] for key in ("val_loss", "val_loss_each") if key in report) for report in reports]


@pytest.mark.slow
def test_each_mode_averages_the_per_replica_losses() -> None:
    """Held to the parameters that workers hold; after their meeting all have the same."""
    chosen = scenario(DILOCO, "each")
    task = build_task(chosen)
    job = build_job(chosen, task)
    replica = chosen.schedule.program(job).replica
    with build_engine(chosen, job) as engine:
        for outcome in engine.steps(1, chosen.steps):
            each = []
            for state in engine.states:
                own = replica.local(state.trained, state.trained.params)
                each.append(torch.stack([task.judge(own, {}, batch) for batch in task.validation]).mean())
            assert outcome.report["val_loss"] == pytest.approx(float(sum(each) / 4), rel=1e-12)
            assert (max(each) - min(each) > 1e-4) == (outcome.step != 3)


@pytest.mark.cover(1)
@pytest.mark.slow
@pytest.mark.parametrize("mesh", [{"replicas": 4}, {"replicas": 2, "shards": 2}], ids=str)
def test_both_mode_matches_the_mean_and_each_modes(mesh: dict[str, int]) -> None:
    mean, each, both = (losses(scenario(DILOCO, of, mesh=mesh)) for of in ("mean", "each", "both"))
    assert both == [(*one, *other) for one, other in zip(mean, each, strict=True)]
    stacked = losses(scenario(DILOCO, "both", mesh=mesh, engine={"name": "stacked"}))
    for one, other in zip(both, stacked, strict=True):
        assert one == pytest.approx(other, rel=1e-12)


@pytest.mark.slow
def test_both_mode_writes_both_losses_to_the_steps_table(tmp_path: Path) -> None:
    """Replicas that gossip; the loss is convex, so that their mean is better than they are."""
    folder = run(scenario("gossip", "both"), tmp_path / "run", progress=False)
    table = pq.read_table(folder / "steps.parquet").to_pydict()
    assert all(mean < each for mean, each in zip(table["val_loss"], table["val_loss_each"], strict=True))


def ended(folder: Path) -> Any:
    """Return every column of the steps that is no wall time, and what the summary proves."""
    found = summary(folder)
    return rows(folder, "steps.parquet"), [found[key] for key in ("final_val_loss", "params_sha256", "ledger_sha256")]


@pytest.mark.slow
@pytest.mark.parametrize(("schedule", "of"), [(DILOCO, "both"), ("gossip", "each")], ids=["diloco", "gossip"])
def test_resumed_run_has_the_same_losses(schedule: Any, of: str, tmp_path: Path) -> None:
    whole = run(scenario(schedule, of, checkpoint={"every": 2}), tmp_path / "whole", progress=False)
    folder = cut(whole, "cut", 2)
    assert resume(folder, {}, progress=False)
    assert ended(folder) == ended(whole)


@pytest.mark.cover(1)
@pytest.mark.slow
@pytest.mark.parametrize(("schedule", "of"), [(DILOCO, "both"), ("gossip", "each")], ids=["diloco", "gossip"])
def test_ray_equals_inline(schedule: Any, of: str, tmp_path: Path, warm_actors: None) -> None:
    """Also where one actor holds two replicas, and where other actors go on."""
    changes: dict[str, Any] = {"mesh": {"replicas": 2, "shards": 2}, "checkpoint": {"every": 2}}
    inline = ended(run(scenario(schedule, of, **changes), tmp_path / "inline", progress=False))
    for actors in (1, 2):
        engine = {"name": "ray", "actors": actors}
        folder = run(scenario(schedule, of, engine=engine, **changes), tmp_path / f"ray-{actors}", progress=False)
        assert ended(folder) == inline
    folder = cut(folder, "cut", 2)
    assert resume(folder, {}, progress=False)
    assert ended(folder) == inline
