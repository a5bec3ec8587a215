"""A step copies nothing but its batch between host and device, and waits no more often for a larger model."""

import pytest
import torch

from simdist._src.runs.builders import build_engine, build_job, build_task
from tests.device import stand_in
from tests.device.training import make_scenario

pytestmark = pytest.mark.slow

INT4 = "int4(bucket=64)"
ORTH_DION = {"name": "orth_dion", "lr": 0.02, "form": "momentum", "rank_fraction": 0.25}
TABLES = {"embedding": {"name": "touched_rows", "codec": INT4}, "head": {"name": "error_feedback", "codec": INT4}}
METHODS = {
    "AdamW": {"optimizer": {"name": "adamw", "lr": 0.01}},
    "int8 gradients": {"wire": {"grads": "int8"}},
    "natural compression": {"wire": {"grads": "natural"}},
    "Orth-Dion": {"optimizer": ORTH_DION},
    "4-bit recipe": {
        "optimizer": {**ORTH_DION, "factor_codec": INT4},
        "compression": {"replicas": {"groups": TABLES}},
        "mesh": {"replicas": 2, "one_hop": True},
    },
}


def count_step_transfers(changes, name, width, depth):
    """Return the transfers of the second of three steps, which neither initializes nor evaluates."""
    model = {"width": width, "depth": depth, "heads": 2, "hidden": 3 * width, "vocabulary": 256, "context": 8}
    workload = {"name": "decoder", **model, "batch": 2, "corpus": f"file:{__file__}", "validation_batches": 1}
    scenario = make_scenario({**changes, "workload": workload, "diagnostics": {}}, name=name)
    with build_engine(scenario, build_job(scenario, build_task(scenario))) as engine:
        before, after = (stand_in.count_transfers() for step in (1, 2) for _ in engine.steps(step, step))
    return stand_in.Transfers(*(torch.tensor(after) - torch.tensor(before)).tolist())


@pytest.mark.cover(1)
@pytest.mark.parametrize("engine", ["inline", "stacked"])
@pytest.mark.parametrize("method", METHODS)
def test_transfers_do_not_grow_with_the_model(needs_stand_in, on_device, method, engine):
    small = on_device(count_step_transfers, METHODS[method], engine, 16, 2)
    assert on_device(count_step_transfers, METHODS[method], engine, 32, 4) == small
    assert small.bytes_written > 0
