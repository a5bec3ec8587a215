"""GPipe and 1F1B: gradients, bytes, bubbles, memory and the choice of split points."""

import itertools
import math

import pytest
import torch

from simdist._src.clock.communication.descriptors import ComputeOp
from simdist._src.extras.planner.core import plan
from simdist._src.models import stages as stage_module
from simdist._src.models.byte_gpt import ByteGPTTask
from simdist._src.runs.builders import build_job, build_task
from simdist._src.training.parallelism.pipeline.split import _balance
from simdist._src.worker.program.forward_segment import ForwardSegment
from simdist.errors import InputError
from tests.training.schedules.pipeline.staged_runs import (
    BATCH,
    CONTEXT,
    DECODER,
    FREE_NETWORK,
    TEACHER,
    VOCABULARY,
    WIDTH,
    configure,
    sum_bytes,
    train,
)

TIED = {**DECODER, "tied": True, "norm": "layer", "biases": True, "positions": "learned"}
BYTE_GPT = {"name": "byte_gpt", "width": 16, "depth": 3, "heads": 2, "context": 8, "batch": 2, "validation_batches": 2}
ORDERS = ["1f1b", "gpipe"]
SAME_AS_UNSTAGED = {
    "byte_gpt": {"workload": BYTE_GPT},
    "digits": {"workload": {"name": "digits", "hidden": 8, "depth": 3, "batch": 4, "validation_batches": 2}},
    "tied with HSDP": {"workload": TIED, "mesh": {"replicas": 2, "shards": 2}},
    "resharding": {"workload": TIED, "mesh": {"shards": 3, "reshard_after_forward": True}},
    "orth_dion": {"mesh": {"replicas": 2, "shards": 2}, "optimizer": {"name": "orth_dion", "lr": 0.02, "rank": 2}},
    "muon": {"mesh": {"shards": 2}, "optimizer": {"name": "muon", "lr": 0.02}},
    "torch optimizer": {"optimizer": {"name": "torch.optim:RMSprop", "lr": 0.001}},
    "powersgd": {"mesh": {"replicas": 2}, "compression": {"replicas": {"name": "powersgd", "rank": 2}}},
    "clipping": {"workload": TIED, "mesh": {"replicas": 2}, "clip_grad_norm": 0.1},
    "clipping by replica": {"mesh": {"replicas": 2}, "clip_grad_norm": 0.1, "clip_grad_scope": "replica"},
    "moving average": {"evaluation": {"ema": 0.5}},
    "partition": {"workload": {**DECODER, "partition": "iid"}, "mesh": {"replicas": 2}},
    "attack": {"mesh": {"replicas": 3}, "attack": {"name": "sign_flip", "workers": 1}},
    "batch scaling": {"mesh": {"replicas": 2}, "lr_schedule": {"scaling": "linear", "reference_batch": 24}},
}


@pytest.mark.slow(quick=1)
@pytest.mark.cover(2)
@pytest.mark.parametrize(("name", "order"), list(zip(SAME_AS_UNSTAGED, itertools.cycle(ORDERS), strict=False)))
def test_training_equals_that_of_the_unstaged_model(name, order, tmp_path):
    settings = {"accumulate": 3, **SAME_AS_UNSTAGED[name]}
    mesh = {**settings.get("mesh", {}), "stages": 3}
    whole = train(tmp_path, **settings)
    staged = train(tmp_path, **{**settings, "mesh": mesh}, schedule={"name": "pipeline", "order": order})
    torch.testing.assert_close(staged.parameters, whole.parameters, rtol=0, atol=1e-11)
    for column in ("train_loss", "val_loss", "grad_norm"):
        assert staged.steps[column].tolist() == pytest.approx(whole.steps[column].tolist(), abs=1e-11, nan_ok=True)


@pytest.mark.slow
def test_mixed_precision_sends_and_computes_in_the_narrow_dtype(tmp_path):
    precision = {"param_dtype": "bfloat16", "reduce_dtype": "float32"}
    settings = {"dtype": "float32", "precision": precision, "accumulate": 2}
    staged, whole = train(tmp_path, **settings, mesh={"stages": 2}), train(tmp_path, **settings)
    assert sum_bytes(staged, "activations") == 2 * 2 * BATCH * CONTEXT * WIDTH * 2
    assert staged.summary["params_sha256"] == whole.summary["params_sha256"]


@pytest.mark.cover(1)
@pytest.mark.slow
@pytest.mark.parametrize("reshards", [False, True])
@pytest.mark.parametrize("order", ORDERS)
def test_bytes_equal_the_closed_form_in_runs_and_plans(order, reshards, tmp_path):
    replicas, stages, shards, micros, steps = 2, 3, 2, 4, 2
    mesh = {"replicas": replicas, "stages": stages, "shards": shards, "reshard_after_forward": reshards}
    settings = {"workload": {**DECODER, "tied": True}, "schedule": {"name": "pipeline", "order": order}}
    run = train(tmp_path, **settings, mesh=mesh, accumulate=micros, wire={"activations": "bf16"})
    messages = steps * replicas * shards * (stages - 1) * micros
    assert sum_bytes(run, "activations") == messages * BATCH * CONTEXT * WIDTH * 2
    assert sum_bytes(run, "activation_grads") == messages * BATCH * CONTEXT * WIDTH * 8
    table = 8 * (VOCABULARY + 1) * WIDTH  # with one row of padding
    model = 8 * (sum(x.numel() for x in run.parameters.values()) + WIDTH)
    assert sum_bytes(run, "tied_sync") == steps * replicas * 2 * table
    gathers = 2 * micros if reshards else 1
    assert sum_bytes(run, "param_gather") == steps * replicas * (shards - 1) * (gathers * model + table)
    assert sum_bytes(run, "grad_reduce") == steps * (replicas * (shards - 1) * (model + table) + 2 * model)
    estimate = plan(run.scenario)
    assert estimate.ledger.sha256() == run.summary["ledger_sha256"]
    assert estimate.times[-1].simulated_seconds == run.summary["simulated_seconds"]


@pytest.mark.slow(quick=1)
@pytest.mark.parametrize("direction", ["activations", "activation_grads"])
def test_a_codec_at_the_boundary_loses_information(direction, tmp_path):
    settings = {"steps": 1, "mesh": {"stages": 2}}
    exact, lossy = train(tmp_path, **settings), train(tmp_path, **settings, wire={direction: "int4"})
    changed = {name for name, x in exact.parameters.items() if not torch.equal(x, lossy.parameters[name])}
    assert "embed.weight" in changed
    assert ("head.weight" in changed) == (direction == "activations")


def plan_equal_stages(order, stages, micros, **changes):
    schedule = {"name": "pipeline", "order": order}
    return plan(
        configure(steps=1, workload=TEACHER, mesh={"stages": stages}, accumulate=micros, schedule=schedule, **changes)
    )


@pytest.mark.parametrize("order", ORDERS)
@pytest.mark.parametrize(("stages", "micros"), [(2, 1), (4, 2), (4, 9)])
def test_the_bubble_equals_the_closed_form(order, stages, micros):
    estimate = plan_equal_stages(order, stages, micros)
    passes = estimate.busy["forward"] + estimate.busy["backward"]
    bubble = 1 - passes / (estimate.step_seconds - estimate.busy["optimizer"])
    assert bubble == pytest.approx((stages - 1) / (micros + stages - 1), rel=1e-9)


def test_utilization_is_the_mean_over_unequal_stages():
    estimate = plan(configure(steps=1, workload=TEACHER, mesh={"stages": 2, "split_at": ["matrices.1"]}))
    assert estimate.utilisation == pytest.approx(0.5, rel=0.05)


def test_messages_queue_on_a_slow_link_while_latency_overlaps():
    stages, micros, latency, transfer = 4, 6, 0.5, 1.0
    network = {**FREE_NETWORK, "topology": "line", "bandwidth": 64 / transfer, "latency": latency}
    expected = 2 * ((micros + stages - 2) * transfer + (stages - 1) * latency)
    assert plan_equal_stages("gpipe", stages, micros, network=network).step_seconds == pytest.approx(expected, rel=1e-3)


@pytest.mark.slow
@pytest.mark.parametrize(("order", "expected"), [("gpipe", "FFFFFBBBBB"), ("1f1b", "FFFBFBFBBB")])
def test_forward_and_backward_order_matches_the_schedule(order, expected):
    log = plan_equal_stages(order, 4, 5).recording
    ops = [op for wave in log.wave_indices[1] for op in log.waves[wave] if isinstance(op, ComputeOp)]
    assert "".join(op.purpose[0].upper() for op in ops if op.purpose != "optimizer") == expected


@pytest.mark.slow
@pytest.mark.parametrize(("order", "expected"), [("gpipe", [5, 5, 5, 5]), ("1f1b", [4, 3, 2, 1])])
def test_stages_keep_the_graphs_of_the_micro_batches_in_flight(order, expected, tmp_path, monkeypatch):
    record, alive, peak = stage_module.record_pass, [0] * 4, [0] * 4

    def count(forward, params, inputs, trained):
        stage, result = int(min(params)[-1]), record(forward, params, inputs, trained)
        alive[stage] += 1
        peak[stage] = max(peak[stage], alive[stage])

        def backward(grads):
            alive[stage] -= 1
            return result.backward(grads)

        return result._replace(backward=backward)

    monkeypatch.setattr(stage_module, "record_pass", count)
    train(tmp_path, workload=TEACHER, mesh={"stages": 4}, accumulate=5, schedule={"name": "pipeline", "order": order})
    assert (peak, alive) == (expected, [0] * 4)


@pytest.mark.slow
@pytest.mark.parametrize(("order", "in_flight"), [("gpipe", 7), ("1f1b", 2)])
def test_planned_activation_memory_equals_the_closed_form(order, in_flight):
    mesh, workload = {"stages": 2, "split_at": ["blocks.3"]}, {**DECODER, "context": 256, "hidden": 512}
    scenario = configure(
        steps=1, workload=workload, mesh=mesh, accumulate=7, schedule={"name": "pipeline", "order": order}
    )
    footprints = scenario.workload.build(0, torch.float64, torch.device("meta")).footprints(torch.float64, "none")
    saved = [footprint.kept for footprint in footprints[:4]]
    moments = plan(scenario).memory.moments["none"]
    last_forward = next(moment for moment in moments if (moment.what, moment.unit) == ("forward", "blocks.2"))
    assert last_forward.activations + saved[-1] == in_flight * sum(saved)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
def test_the_default_split_minimizes_the_slowest_stage(seed):
    flops = torch.randint(1, 50, (8,), generator=torch.Generator().manual_seed(seed)).tolist()
    segments = [ForwardSegment(str(i), x, 0.0) for i, x in enumerate(flops)]

    def slowest(starts):
        return max(sum(flops[a:b]) for a, b in itertools.pairwise((0, *starts, 8)))

    for count in range(2, 9):
        starts = _balance(segments, {str(i): i for i in range(8)}, count)
        assert len(set(starts)) == count - 1
        assert slowest(starts) == min(map(slowest, itertools.combinations(range(1, 8), count - 1)))


@pytest.mark.slow
def test_named_split_points_assign_every_parameter_once():
    scenario = configure(workload=TIED, mesh={"stages": 3, "split_at": ["blocks.0", "blocks.3"]})
    job = build_job(scenario, task := build_task(scenario))
    units = [[unit.name for unit in stage.units] for stage in job.stages]
    assert units == [["root"], ["blocks.0", "blocks.1", "blocks.2"], ["root", "blocks.3"]]
    every = [unit for stage in job.stages for unit in stage.units]
    assert sorted(p.name for unit in every for p in unit.params) == sorted(task.initial())
    assert math.fsum(unit.forward_flops for unit in every) == math.fsum(unit.forward_flops for unit in task.units)


@pytest.mark.parametrize(
    ("changes", "pattern"),
    [
        ({"mesh": {"stages": 5}}, r"mesh\.stages: got 5"),
        ({"mesh": {"stages": 2, "split_at": ["block.1"]}}, r"mesh\.split_at: got 'block\.1'"),
        ({"mesh": {"stages": 3, "split_at": ["blocks.2", "blocks.1"]}}, r"mesh\.split_at: got \['blocks\.2'"),
        ({"mesh": {"stages": 3, "split_at": ["blocks.2"]}}, r"split_at .* stages 3"),
        ({"workload": {**TEACHER, "bias": True}, "mesh": {"stages": 2, "split_at": ["matrices.0"]}}, r"mesh\.split_at"),
        ({"mesh": {"stages": 2}, "accumulate": 2, "accumulate_sync": "every"}, r"accumulate_sync: got 'every'"),
    ],
)
def test_an_impossible_split_is_rejected_before_training(changes, pattern, tmp_path):
    with pytest.raises(InputError, match=pattern):
        train(tmp_path, **changes)
    assert not list(tmp_path.glob("*/steps.parquet"))


def test_a_subclass_with_its_own_loss_does_not_inherit_the_layers():
    class Doubled(ByteGPTTask):
        def loss(self, params, batch):
            return 2 * super().loss(params, batch)

    task = build_task(configure(workload=BYTE_GPT))
    task.__class__ = Doubled
    with pytest.raises(InputError, match=r"mesh\.stages: got 2"):
        task.split_stages([2])
