"""Plans with mesh.experts send the same bytes as a script with FSDP2 and differentiable all-to-alls."""

import json
from pathlib import Path

import pandas as pd
import pytest

import simdist
from simdist._src.extras.planner.core import plan
from simdist._src.runs.scenario import Scenario

pytestmark = pytest.mark.usefixtures("warm_host")

SIZES = {"width": 32, "hidden": 48, "vocabulary": 256, "context": 8, "batch": 3, "active_experts": 2}
#: (experts in a layer, mesh.experts, activation checkpointing) on four ranks.
LAYOUTS = [(8, 4, "none"), (8, 2, "none"), (2, 2, "none"), (8, 2, "full")]


@pytest.fixture(scope="module")
def launched(tmp_path_factory):
    script = Path(__file__).with_name("scripts") / "expert_parallel.py"
    out = tmp_path_factory.mktemp("experts") / "run"
    args = [json.dumps(SIZES), json.dumps(LAYOUTS)]
    return simdist.launch(script, args, workers=4, out=out, settings={"network.collectives": "ring"}).ledger


@pytest.mark.external
@pytest.mark.slow
@pytest.mark.parametrize(("experts", "size", "checkpointing"), LAYOUTS)
def test_planned_bytes_equal_the_scripts(launched, experts, size, checkpointing):
    scenario = {
        "steps": 1,
        "workload": {"name": "decoder", "depth": 1, "heads": 4, "experts": experts, **SIZES},
        "mesh": {"shards": 4, "experts": size},
        "optimizer": {"name": "sgd", "lr": 0.1},
        "activation_checkpointing": checkpointing,
        "network": {"collectives": "ring"},
    }
    planned = pd.DataFrame(plan(Scenario.from_dict(scenario)).ledger.columns())
    real = launched[launched.step == 1 + LAYOUTS.index((experts, size, checkpointing))]
    sent = [ledger.groupby(["op", "group_size"]).sent_bytes_total.sum().to_dict() for ledger in (planned, real)]
    assert sent[0] == sent[1]
    assert sent[0]["all_to_all", size] > 0
