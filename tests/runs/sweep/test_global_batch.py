"""A sweep over meshes names the option that holds its global batch, and that option holds it."""

import pytest

from simdist import Scenario, Sweep
from simdist._src.extras.planner.model_replacement import build_plan_points
from simdist._src.runs.scenario.loading import extend_sweep, load_sweep
from simdist._src.runs.storage.run_reader import find_runs
from simdist._src.runs.sweep.global_batch import describe_growing_batch
from simdist._src.runs.sweep.runner import expand_sweep
from simdist.errors import InputError
from tests.runs.resumed_runs import call

__all__ = ["call"]  # a fixture

BASE = Scenario.from_dict(
    {"steps": 2, "workload": {"name": "teacher", "batch": 4}, "optimizer": {"name": "sgd", "lr": 0.1}}
)
MESHES = {"mesh.replicas": [2, 3]}


def test_the_named_option_gives_every_mesh_the_same_data(call, tmp_path):
    (tmp_path / "s.yaml").write_text(BASE.to_yaml())
    command = ("sweep", "s.yaml", "--over", "mesh.replicas=2,3")
    assert "`--global-batch 12`" in call(*command, "--out", "grown")[1]
    assert "global_batch: null" in (tmp_path / "grown" / "sweep.yaml").read_text()
    assert "--global-batch" not in call(*command, "--global-batch", "12", "--out", "held")[1]
    two, three = (run.summary for run in find_runs([tmp_path / "held"]))
    assert two["global_batch"] == three["global_batch"] == 12
    assert two["final_val_loss"] == pytest.approx(three["final_val_loss"], rel=1e-5)
    assert load_sweep("held", ["seed=1"], []).global_batch == 12


def test_a_batch_that_is_varied_on_one_mesh_gets_no_note():
    sweep = Sweep(base=BASE, over={"workload.batch": [2, 4]})
    assert not describe_growing_batch(sweep, [point.scenario for point in expand_sweep(sweep)])


def test_runs_and_plans_divide_the_batch_among_micro_batches():
    sweep = Sweep(base=BASE, over=MESHES, fixed={"accumulate": 2}, global_batch=36)
    assert [point.scenario.workload.batch for point in expand_sweep(sweep)] == [9, 6]
    assert [one.workload.batch for one in build_plan_points(sweep, {}, {}, None).values()] == [9, 6]


@pytest.mark.parametrize(
    ("fixed", "over", "match"),
    [
        ({}, MESHES, "--global-batch: got 8.*multiple of 6"),
        ({}, {"workload.batch": [1, 2]}, "--global-batch: got 8.*workload.batch"),
        ({"workload.batch": 2}, {}, "workload.batch: got 2"),
    ],
)
def test_a_global_batch_that_cannot_hold_is_rejected(fixed, over, match):
    with pytest.raises(InputError, match=match):
        expand_sweep(extend_sweep(Sweep(base=BASE, global_batch=8), fixed, over))
