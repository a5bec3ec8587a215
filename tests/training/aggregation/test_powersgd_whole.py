"""PowerSGD with ``matrices: whole`` trains as it does without shards, and sends each factor once."""

import pytest
import torch

import simdist
from simdist._src.extras.planner.core import plan
from simdist._src.models.workload import ParamSpec, Unit
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.scenario.overrides import override
from simdist.aggregation import PowerSGD
from simdist.program import MeshShape
from tests.training.aggregation.harness import feed
from tests.training.parallelism.test_resharding import EXPERTS, TEACHER, train

SHARD = {"name": "powersgd", "rank": 2, "min_rate": 0.5, "matrices": "shard"}
WHOLE = {**SHARD, "matrices": "whole"}
BASE = Scenario.from_dict(
    {
        "steps": 3,
        "workload": {"name": "teacher", "rows": 12, "columns": 8, "matrices": 1},
        "optimizer": {"name": "sgd", "lr": 0.1},
        "mesh": {"replicas": 2, "shards": 4},
        "compression": {"replicas": WHOLE},
        "network": {"collectives": "ring"},
    }
)


@pytest.mark.slow
@pytest.mark.cover(2)
@pytest.mark.parametrize("engine", ["inline", "stacked"])
@pytest.mark.parametrize("options", [{}, {"alternate": True}, {"warm_start": False, "start": 1}])
def test_padded_shards_and_resharding_match_the_unsharded_method(options, engine):
    expected = train([(2, 1, "inline")], 6, compression={"replicas": SHARD | options})
    got = train([(2, 3, engine), (2, 1, engine), (3, 4, engine)], 2, TEACHER, compression={"replicas": WHOLE | options})
    torch.testing.assert_close(got.params, expected.params, rtol=0, atol=1e-9)


@pytest.mark.slow
@pytest.mark.parametrize(("engine", "alternate"), [("inline", True), ("stacked", False)])
def test_stacked_experts_do_not_depend_on_the_sharding(engine, alternate):
    settings = {"compression": {"replicas": {**WHOLE, "alternate": alternate}}, "diagnostics": {"every": 2}}
    expected = train([(2, 1, "inline")], 4, EXPERTS, **settings)
    resharded = train([(2, 2, engine), (2, 3, engine)], 2, EXPERTS, **settings)
    muon = {"optimizer": {"name": "muon", "lr": 0.01}, **settings}  # which shards the experts' rows
    by_rows = train([(2, 6, engine)], 2, EXPERTS, mesh={"replicas": 2, "shards": 6, "shard_dim": "auto"}, **muon)
    torch.testing.assert_close(resharded.params, expected.params, rtol=0, atol=1e-9)
    torch.testing.assert_close(by_rows.params, train([(2, 1, "inline")], 2, EXPERTS, **muon).params, rtol=0, atol=1e-9)


def test_a_kernel_is_one_matrix_on_any_number_of_shards():
    unit = Unit("all", (ParamSpec("kernel", (7, 4, 3, 3), "embedding"),), 0.0, 0.0, root=True)
    gradient = torch.randn(7, 4, 3, 3, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
    expected, got = (
        feed(method, mesh, lambda *_: gradient, steps=2, units=(unit,))
        for method, mesh in [(PowerSGD(matrices="shard"), MeshShape(2, 1)), (PowerSGD(), MeshShape(2, 2))]
    )
    mean = torch.cat([shard["kernel"] for shard in got.means[1][:2]])[:7]
    torch.testing.assert_close(mean, expected.means[1][0]["kernel"])
    assert torch.linalg.matrix_rank(mean.flatten(1)) == 1


def test_bytes_equal_the_closed_form():
    sent = plan(BASE).sent
    bias = 12
    assert sent["grad_reduce", "replicas"] == 4 * ((12 + 8) * 2 + bias) / 4
    assert sent["grad_reduce", "shards"] == 4 * 3 / 4 * (12 * 8 + bias + (12 + 2 * 8) * 2)


@pytest.mark.slow(quick=1)
@pytest.mark.parametrize("factors", ["bf16", "int8"])
def test_resuming_is_bitwise_and_workers_agree_with_lossy_factors(factors):
    settings = {"compression": {"replicas": WHOLE}, "wire": {"factors": factors}}
    whole = train([(2, 3, "inline")], 4, **settings)
    resumed = train([(2, 3, "inline")] * 2, 2, **settings)
    torch.testing.assert_close(resumed.params, whole.params, rtol=0, atol=0)
    assert not resumed.notes


@pytest.mark.slow
def test_a_run_equals_its_plan_and_retimes(tmp_path):
    run = simdist.run(BASE, tmp_path / "run", progress=False)
    (retimed,) = simdist.retime(tmp_path / "run", bandwidth="2Mbit/s")
    planned = plan(override(BASE, {"network.bandwidth": "2Mbit/s"}))
    assert run.summary["sent_bytes_total"] == 3 * 8 * sum(planned.sent.values())
    assert retimed.steps.simulated_seconds.iloc[-1] == pytest.approx(planned.times[-1].simulated_seconds, rel=1e-12)


@pytest.mark.parametrize(("axis", "alike"), [("replicas", WHOLE), ("shards", SHARD)])
def test_the_default_factors_whole_matrices_where_they_are_divided(axis, alike):
    default = {key: value for key, value in WHOLE.items() if key != "matrices"}
    sent = [plan(override(BASE, {"compression": {axis: method}})).sent for method in (default, alike, SHARD)]
    assert sent[0] == sent[1]
    assert (sent[0] == sent[2]) == (axis == "shards")
