"""``touched_rows`` equals the dense all-reduce, sends its closed form, and plans state their share of rows."""

from math import ceil

import pytest
import torch

import simdist
from simdist._src.engines.cohort.deferred_gradients import DeferredGradients
from simdist._src.runs.scenario.row_shares import estimate_touched_share
from simdist.aggregation import TouchedRows
from tests.runs.recipes import make_scenario
from tests.training.aggregation.harness import DDP, feed, random_gradient


@pytest.mark.parametrize("engine", ["inline", "stacked"])
@pytest.mark.parametrize("rows", [([], [], []), ([1, 9], [], [1, 4]), (range(10), [2], [3])], ids=str)
def test_mean_is_dense_mean_and_only_the_union_is_sent(rows, engine):
    def gradient(name, step, worker):
        x = random_gradient()(name, step, worker)
        if name == "embed":
            x[[row for row in range(10) if row not in rows[worker]]] = 0
        return x

    fed = feed(TouchedRows(), DDP, gradient, engine, steps=1)
    torch.testing.assert_close(fed.means, feed(None, DDP, gradient, engine, steps=1).means, atol=0, rtol=0)
    sizes = {op.tensor: op.payload_bytes for op in fed.collectives if op.tensor != "unit"}
    assert sizes == {"embed:rows": 3 * ceil(10 / 8), "embed": max(1, len(set().union(*rows))) * 6 * 8}


@pytest.mark.slow
def test_training_on_unequal_shards_is_bitwise_dense(tmp_path):
    dense = make_scenario({"mesh.shards": 3, "wire.grads": "bf16"})
    expected = simdist.run(dense, tmp_path / "dense", progress=False).summary
    got = simdist.run(dense, tmp_path / "rows", settings={"compression.replicas": "touched_rows"}, progress=False)
    assert got.summary["params_sha256"] == expected["params_sha256"]
    assert got.summary["sent_bytes_total"] < expected["sent_bytes_total"]


@pytest.mark.parametrize(
    ("settings", "share"),
    [
        ({}, estimate_touched_share(256, 32)),
        ({"accumulate": 4}, estimate_touched_share(256, 128)),
        ({"compression.replicas.expected_share": 0.5}, 0.5),
        ({"compression.replicas.expected_share": 0.5, "workload.tied": True}, 1),
        ({"schedule": {"name": "diloco", "every": 1}}, 1),
    ],
)
def test_plan_sends_the_share_that_it_states(settings, share):
    dense = simdist.plan(make_scenario({k: v for k, v in settings.items() if not k.startswith("compression")}))
    plan = simdist.plan(make_scenario({"compression.replicas": "touched_rows", **settings}))
    assert any(f" {100 * share:g}% of the rows of embed.weight" in note for note in plan.notes)
    assert dense.times[0].sent - plan.times[0].sent == 2 * ((256 - ceil(share * 256)) * 16 * 4 - 256 // 8)


@pytest.mark.slow
def test_stacked_engine_takes_one_pass_for_compressed_and_summed_buffers(tmp_path, monkeypatch):
    passes = []
    original = DeferredGradients._pass_over
    monkeypatch.setattr(DeferredGradients, "_pass_over", lambda *args: passes.append(original(*args)))
    scenario = make_scenario({"compression.replicas": "touched_rows", "engine.name": "stacked"})
    simdist.run(scenario, tmp_path, progress=False)
    assert len(passes) == scenario.steps
