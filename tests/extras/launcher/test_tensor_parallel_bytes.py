"""Plans with mesh.tensor send the same bytes as DTensor's tensor parallelism, alone and with FSDP2."""

import json
from pathlib import Path

import pandas as pd
import pytest
import torch

import simdist
from simdist._src.extras.planner.core import plan
from simdist._src.runs.scenario import Scenario

pytestmark = pytest.mark.usefixtures("warm_host")

SIZES = {"width": 32, "depth": 1, "heads": 8, "kv_heads": 4, "hidden": 48, "vocabulary": 256, "context": 8, "batch": 3}
#: (shards, sequence parallelism, activation checkpointing) on four ranks.
LAYOUTS = [
    *((shards, sequence_parallel, "none") for shards in (1, 2) for sequence_parallel in (True, False)),
    *((2, True, "full"), (2, True, "selective"), (2, False, "full")),
]


@pytest.fixture(scope="module")
def launched(tmp_path_factory):
    script, out = Path(__file__).with_name("scripts") / "tensor_parallel.py", tmp_path_factory.mktemp("tensor") / "run"
    args = [json.dumps(SIZES), json.dumps(LAYOUTS)]
    return simdist.launch(script, args, workers=4, out=out, settings={"network.collectives": "ring"}).ledger


@pytest.mark.external
@pytest.mark.slow
@pytest.mark.parametrize(("shards", "sequence_parallel", "checkpointing"), LAYOUTS)
def test_planned_bytes_equal_dtensors(launched, shards, sequence_parallel, checkpointing):
    scenario = {
        "steps": 1,
        "workload": {"name": "decoder", **SIZES},
        "mesh": {"shards": shards, "tensor": 4 // shards, "sequence_parallel": sequence_parallel},
        "optimizer": {"name": "sgd", "lr": 0.1},
        "activation_checkpointing": checkpointing,
        "wire": {"params": "bf16", "grads": "fp32"} if shards > 1 else {},
        "network": {"collectives": "ring"},
    }
    planned = pd.DataFrame(plan(Scenario.from_dict(scenario)).ledger.columns())
    real = launched[launched.step == 1 + LAYOUTS.index((shards, sequence_parallel, checkpointing))]
    # A launch has no named axes. FSDP2 all-reduces nothing on its own axis.
    is_shards = real.purpose.isin(["param_gather", "grad_reduce"]) & (real.op != "all_reduce")
    real = real.assign(axis=is_shards.map({True: "shards", False: "tensor"}))
    sent = [ledger.groupby(["axis", "op"]).sent_bytes_total.sum().to_dict() for ledger in (planned, real)]
    if shards > 1 and torch.__version__ < "2.16":
        # This FSDP2 sums the norms' gradients in bfloat16. Plans follow later versions, which sum them in float32.
        norms = planned[(planned.axis == "tensor") & (planned.purpose == "grad_reduce")]
        sent[0]["tensor", "all_reduce"] -= norms.sent_bytes_total.sum() // 2
    assert sent[0] == sent[1]
    assert sent[0]["tensor", "all_reduce"] > 0
