"""Schedules that synchronize parameters accept a pipeline stage that trains none."""

import pytest
import torch

import simdist
from simdist._src.extras.planner.core import plan
from simdist._src.training.schedules import schedules
from tests.models.test_module_stages import WORKLOADS
from tests.training.schedules.test_invariants import CASES, configure

#: These reject the model, or a frozen stage.
REJECTING = {"dfedsam", "subspace", "upm"}
#: These choose subsets, fragments, delays or attackers by stage, so their results depend on the split.
STAGEWISE = {"async_mesh", "async_pipeline", "sentinel", "sparta", "streaming_diloco"}


@pytest.mark.slow
@pytest.mark.cover(1, ids=["^diloco", "gossip", "lookahead", "single_merge"])
@pytest.mark.parametrize("name", [n for n in CASES if schedules.get(n).supports_stages and n not in REJECTING])
def test_a_frozen_stage_trains_as_planned_and_as_the_whole_model(name, tmp_path):
    def train(stages):
        scenario = configure(name, steps=3, workload=WORKLOADS["frozen_first"], mesh={"replicas": 2, "stages": stages})
        return simdist.run(scenario, tmp_path / str(stages), progress=False)

    staged = train(3)
    assert plan(staged.scenario).ledger.sha256() == staged.summary["ledger_sha256"]
    if name not in STAGEWISE:
        whole = train(1)
        torch.testing.assert_close(staged.parameters, whole.parameters, rtol=0, atol=1e-10)
        assert staged.summary.get("final_replica_drift") == pytest.approx(whole.summary.get("final_replica_drift"))
