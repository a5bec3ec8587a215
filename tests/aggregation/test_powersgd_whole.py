"""PowerSGD with ``matrices: whole`` trains as it does without shards, and sends each factor once."""

import pytest
import torch

import simdist
from simdist.errors import InputError
from simdist.planner.core import plan
from simdist.scenario import Scenario
from simdist.scenario.overrides import override
from tests.parallelism.test_resharding import EXPERTS, TEACHER, train

SHARD = {"name": "powersgd", "rank": 2, "min_rate": 0.5}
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


@pytest.mark.sample(1)
@pytest.mark.cover(1)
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


def test_bytes_equal_the_closed_form():
    sent = plan(BASE).sent
    bias = 12
    assert sent["grad_reduce", "replicas"] == 4 * ((12 + 8) * 2 + bias) / 4
    assert sent["grad_reduce", "shards"] == 4 * 3 / 4 * (12 * 8 + bias + (12 + 2 * 8) * 2)


@pytest.mark.sample(1)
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


@pytest.mark.parametrize(("method", "shards", "noted"), [(SHARD, 4, True), (SHARD, 1, False), (WHOLE, 4, False)])
def test_the_released_form_is_the_default_and_gets_a_note(method, shards, noted):
    scenario = Scenario.from_dict({**BASE.to_dict(), "compression": {"replicas": method}})
    assert any("matrices=whole" in note for note in plan(override(scenario, {"mesh.shards": shards})).notes) == noted


def test_the_setting_is_rejected_between_shards():
    with pytest.raises(InputError, match=r"compression\.shards: got matrices 'whole'"):
        override(BASE, {"compression.shards": WHOLE})
