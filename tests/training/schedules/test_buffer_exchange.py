"""Model buffers count as traffic wherever they are sent, and an attacker's do not bypass a robust aggregator."""

import pytest
import torch
from torch import nn

import simdist
from simdist._src.extras.planner.core import plan
from simdist._src.runs.builders import build_task
from simdist.workloads import ModuleWorkload
from tests.training.schedules.test_async_buffers import make_data, scenario

#: The model's 34 parameters in bfloat16, and its running means, variances and counter.
MODEL, BUFFERS = 2 * 34, 2 * 4 * 4 + 8


def make_model():
    return nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4), nn.Linear(4, 2))


def configure(schedule, steps, **changes):
    workload = ModuleWorkload(model=make_model, loss="torch.nn.functional:cross_entropy", dataset=make_data, batch=4)
    return scenario(schedule, steps, workload=workload, **changes)


@pytest.mark.slow(quick=3)
@pytest.mark.parametrize(
    ("schedule", "shares"),
    [
        ({"name": "fedavg", "every": 1}, {"param_pull": 1, "outer_push": 1}),
        ({"name": "fedzip", "every": 1}, {"param_pull": 1, "outer_push": 1}),
        ({"name": "modest", "every": 1, "sample_size": 3}, {"param_pull": 1, "param_push": 1}),
        ({"name": "async_server"}, {"param_pull": 0, "grad_push": 1}),
        ({"name": "async_local_sgd", "every": 1, "grace_period": "1h"}, {"outer_pull": 0, "outer_push": 1}),
        ({"name": "gradient_coding", "stragglers": 0}, {"param_pull": 1, "grad_push": 0.5}),
    ],
)
def test_messages_count_their_buffers_without_a_codec(schedule, shares, tmp_path):
    """``shares`` gives the fraction of each purpose's transfers that carry buffers."""
    per_tensor = schedule["name"] == "fedzip"
    chosen = configure(schedule, 2, wire={"params": "bf16", "outer" if per_tensor else "grads": "bf16"})
    run = simdist.run(chosen, tmp_path / "run", progress=False)
    for purpose, share in shares.items():
        rows = run.ledger[run.ledger.purpose == purpose]
        transfers = len(rows) / rows.tensor.nunique()
        assert rows.sent_bytes_total.sum() == transfers * (MODEL + share * BUFFERS)
    if chosen.schedule.timeless:
        assert plan(chosen).ledger.sha256() == run.summary["ledger_sha256"]


MEDIAN = {"compression": {"replicas": "median"}}


@pytest.mark.slow(quick=2)
@pytest.mark.parametrize(
    ("schedule", "changes"),
    [
        ({"name": "fedavg", "aggregator": "centred_clipping"}, {"mesh": {"replicas": 4}}),
        ({"name": "diloco"}, MEDIAN),
        ({"name": "diloco"}, MEDIAN | {"engine": {"name": "stacked"}}),
        ({"name": "local_sgd", "membership": []}, MEDIAN),
        ({"name": "dipaco", "experts": [1]}, MEDIAN),
        ({"name": "muloco", "compression": {"name": "median"}}, {}),
    ],
)
def test_robust_aggregation_takes_the_median_of_the_buffers(schedule, changes, tmp_path):
    chosen = configure(schedule | {"every": 1}, 1, **changes)
    found, task = simdist.run(chosen, tmp_path / "run", progress=False).parameters, build_task(chosen)
    models = [make_model() for _ in range(3)]
    for worker, model in enumerate(models, chosen.schedule.server_replicas):
        model.load_state_dict(task.initial(), strict=False)
        model(task.batch(worker, 1)[0])
    for name in ("1.running_mean", "1.running_var"):
        torch.testing.assert_close(found[name], torch.stack([x.get_buffer(name) for x in models]).median(0).values)
