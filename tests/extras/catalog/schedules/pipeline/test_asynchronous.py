"""Asynchronous pipelines and AsyncMesh, against plain PyTorch loops and closed forms."""

import math

import pytest
import torch

import simdist
from simdist._src.extras.catalog.schedules.local.sparse_subsets import SparseSubsets
from simdist._src.extras.planner.core import plan
from simdist._src.models.stages import run_layers
from simdist._src.models.synthetic_regression import TeacherTask
from simdist._src.runs.builders import build_job, build_task
from simdist.schedules import AsyncMesh
from tests.training.schedules.pipeline.staged_runs import DECODER, FREE_NETWORK, TEACHER, configure, sum_bytes, train

NADAM = {"name": "nadam", "lr": 0.01}
ONE_BLOCK_EACH = {"stages": 4, "split_at": ["blocks.1", "blocks.2", "blocks.3"]}


def assert_close(first, second):
    torch.testing.assert_close(first, second, rtol=0, atol=1e-10)


def run_reference(scenario, stash, betas=(0.99,) * 4, lr_factor=lambda stage, step: 1.0):
    """Train four stages of one block each, one micro-batch at a time, with explicitly delayed weights."""
    task, count = build_task(scenario), scenario.accumulate
    layers, params = task.list_layers(), task.initial()
    parts = [layers[:2], layers[2:3], layers[3:4], layers[4:]]
    owners = {name: s for s, part in reversed(list(enumerate(parts))) for layer in part for name in layer.params}
    groups = [
        {"params": [x for name, x in params.items() if owners[name] == s], "betas": (betas[s], 0.999)} for s in range(4)
    ]
    optimizer, versions = torch.optim.NAdam(groups), [{name: x.clone() for name, x in params.items()}]

    def select(stage, number, stashed=True):
        """Return a pass's weights. Tied ones are those of their owner's first pass in a step."""
        if not stashed:  # the latest that the stage has
            number = min(number + 3 - stage, scenario.steps * count - 1)
        own = max(0, number - (3 - stage)) // count if stashed else len(versions) - 1
        tied = max(0, number // count * count - 3) // count
        return {
            name: versions[own if owners[name] == stage else tied][name]
            for part in parts[stage]
            for name in part.params
        }

    for step in range(scenario.steps):
        gradients = {name: torch.zeros_like(x) for name, x in params.items()}
        for number in range(step * count, (step + 1) * count):
            batch, inputs = task.batch(number % count, step + 1), [None]
            for stage in range(3):
                inputs.append(run_layers(parts[stage], select(stage, number), batch, inputs[-1]))
            grad = torch.tensor(1 / count, dtype=torch.float64)
            for stage in reversed(range(4)):
                leaves = {name: x.detach().requires_grad_() for name, x in select(stage, number, stash).items()}
                x = inputs[stage].detach().requires_grad_() if stage else None
                run_layers(parts[stage], leaves, batch, x).backward(grad)
                grad = x.grad if stage else None
                for name, leaf in leaves.items():
                    gradients[name] += leaf.grad
        for name, x in params.items():
            x.grad = gradients[name]
        for stage, group in enumerate(optimizer.param_groups):
            group["lr"] = 0.01 * lr_factor(stage, step + 1)
        optimizer.step()
        versions.append({name: x.clone() for name, x in params.items()})
    return params


@pytest.fixture
def float64_scalars():
    """PyTorch's NAdam keeps the product of its momentum weights in the default dtype."""
    torch.set_default_dtype(torch.float64)
    yield
    torch.set_default_dtype(torch.float32)


@pytest.mark.slow
@pytest.mark.cover("values")
@pytest.mark.parametrize("stash", [True, False])
@pytest.mark.parametrize(("micros", "tied"), [(1, False), (1, True), (2, True)])
def test_training_matches_a_reference_loop_with_delayed_weights(micros, tied, stash, tmp_path, float64_scalars):
    schedule, workload = {"name": "async_pipeline", "stash": stash}, {**DECODER, "tied": tied}
    settings = {"mesh": ONE_BLOCK_EACH, "accumulate": micros, "optimizer": NADAM}
    run = train(tmp_path, steps=6, workload=workload, schedule=schedule, **settings)
    assert_close(run.parameters, run_reference(run.scenario, stash))


def test_the_corrections_depend_on_each_stages_delay(tmp_path, float64_scalars):
    schedule = {"name": "async_pipeline", "stash": False, "lr_discount_steps": 4, "stage_momentum": 0.98}
    run = train(tmp_path, steps=5, mesh=ONE_BLOCK_EACH, schedule=schedule, optimizer={**NADAM, "betas": [0.9, 0.999]})
    expected = run_reference(
        run.scenario, False, (0.96, 0.94, 0.92, 0.9), lambda s, step: (3, 2, 1, 1)[s] ** -max(0, 1 - step / 4)
    )
    assert_close(run.parameters, expected)


@pytest.mark.slow
def test_one_stage_equals_synchronous_nadam(tmp_path):
    runs = [
        train(tmp_path, workload=TEACHER, optimizer=NADAM, schedule=name) for name in ("async_pipeline", "every_step")
    ]
    assert runs[0].summary["params_sha256"] == runs[1].summary["params_sha256"]


@pytest.mark.slow(quick=1)
@pytest.mark.parametrize("micros", [1, 2, 4])
def test_the_recorded_delays_equal_the_formula(micros, tmp_path):
    settings = {"workload": TEACHER, "mesh": {"stages": 4}, "accumulate": micros, "diagnostics": {"every": 1}}
    rows = train(tmp_path, steps=6, schedule="async_pipeline", **settings).diagnostics
    for stage in range(4):
        delays = rows[(rows.matrix == f"stage.{stage}") & (rows.step > 3)].weight_delay
        assert delays.tolist() == [(2 * (3 - stage) + 1) // (2 * micros)] * 3


@pytest.mark.slow
def test_losses_and_bytes_match_the_sync_pipeline_at_negligible_lr(tmp_path):
    settings = {"steps": 3, "mesh": {"stages": 3}, "accumulate": 2, "optimizer": {"name": "sgd", "lr": 1e-30}}
    first, second = (train(tmp_path, schedule=name, **settings) for name in ("async_pipeline", "pipeline"))
    assert first.steps.train_loss.tolist() == second.steps.train_loss.tolist()
    assert first.summary["sent_bytes_total"] == second.summary["sent_bytes_total"]


def test_equal_stages_never_idle_in_the_steady_state():
    estimate = plan(configure(steps=12, workload=TEACHER, mesh={"stages": 4}, schedule="async_pipeline"))
    seconds = [time.simulated_seconds for time in estimate.times]
    assert seconds[7] - seconds[6] == pytest.approx(estimate.times[7].compute_seconds, rel=1e-9)
    assert estimate.memory.held["stashed_weights"] == 3 * 8 * 8 * 8


@pytest.mark.slow
def test_tied_weights_and_shards_resume_exactly_with_micro_batches_in_flight(tmp_path):
    settings = {"workload": {**DECODER, "tied": True}, "mesh": {"stages": 3, "shards": 2}, "clip_grad_norm": 0.1}
    whole = train(tmp_path, steps=5, accumulate=2, schedule="async_pipeline", optimizer=NADAM, **settings)
    stopped = simdist.run(whole.scenario, tmp_path / "stopped", progress=False, on_step=lambda row: row["step"] == 2)
    assert simdist.resume(stopped, progress=False).summary["params_sha256"] == whole.summary["params_sha256"]


def train_mesh(tmp_path, steps=6, **schedule):
    schedule = {"name": "async_mesh", "fraction": 0.3, **schedule}
    return train(tmp_path, steps=steps, workload=TEACHER, mesh={"replicas": 2}, schedule=schedule)


@pytest.mark.slow
@pytest.mark.parametrize("correction", ["ema", "weight_update", "avg"])
def test_delayed_averaging_matches_a_reference_loop(correction, tmp_path):
    steps, delay = 12, 2
    run = train_mesh(tmp_path, steps=steps, delay=delay, correction=correction, constant_exchanges=6, final_rate=0.1)
    task = build_task(run.scenario)
    names, rates = list(task.initial()), [0.5] * 6 + [0.3 + 0.2 * math.cos(math.pi * i / 4) for i in (1, 2, 3, 4)]

    def unflatten(x):
        return dict(zip(names, x.view(4, 8, 8), strict=True))

    subsets = SparseSubsets(build_job(run.scenario, task).layout().moving, 0.3, True, 0)
    w = torch.stack([*task.initial().values()]).flatten().repeat(2, 1)
    e, queue = torch.zeros_like(w), []
    for step in range(steps):
        for r in range(2):
            w[r] -= 0.1 * torch.func.grad(lambda x, r=r, t=step + 1: task.loss(unflatten(x), task.batch(r, t)))(w[r])
        mask = subsets.select(step, w.device)
        queue.append((mask, w[:, mask].mean(0), w[:, mask]))
        if len(queue) > delay:
            mask, mean, sent = queue.pop(0)
            drift, rate = w[:, mask] - sent, rates[step - delay]
            e[:, mask] = drift if step == delay else (1 - rate) * e[:, mask] + rate * drift
            w[:, mask] = mean + {"ema": e[:, mask], "weight_update": rate * drift, "avg": 0 * drift}[correction]
    assert_close(run.parameters, unflatten(w.mean(0)))


@pytest.mark.slow
def test_async_mesh_without_delay_reduces_to_sparta_and_ddp(tmp_path):
    settings = {"steps": 6, "workload": TEACHER, "mesh": {"replicas": 2}}
    sparta = train(tmp_path, **settings, schedule={"name": "sparta", "fraction": 0.3, "selector": "rotation"})
    assert_close(train_mesh(tmp_path, delay=0).parameters, sparta.parameters)
    assert_close(train_mesh(tmp_path, delay=0, fraction=1).parameters, train(tmp_path, **settings).parameters)


@pytest.mark.slow
def test_one_replica_equals_the_asynchronous_pipeline(tmp_path):
    settings = {"steps": 4, "workload": TEACHER, "mesh": {"stages": 2}}
    first, second = (train(tmp_path, schedule=name, **settings) for name in ("async_mesh", "async_pipeline"))
    assert first.summary["params_sha256"] == second.summary["params_sha256"]
    assert sum_bytes(first, "outer_sync") == 0


@pytest.mark.slow
def test_the_correction_removes_the_lag_under_a_constant_drift(tmp_path, monkeypatch):
    monkeypatch.setattr(TeacherTask, "loss", lambda self, params, batch: sum(x.sum() for x in params.values()))
    initial = build_task(configure(workload=TEACHER)).initial()["matrices.0"]
    moved = {
        correction: initial - train_mesh(tmp_path, fraction=1, delay=2, correction=correction).parameters["matrices.0"]
        for correction in ("ema", "avg")
    }
    assert_close(moved["ema"], torch.full_like(initial, 6 * 0.1))
    assert (moved["avg"] < 5 * 0.1).all()


@pytest.mark.slow
@pytest.mark.parametrize("delay", [0, 4])
def test_a_link_that_is_too_slow_stalls_the_stages(delay):
    """An exchange takes one second."""
    schedule, network = {"name": "async_mesh", "fraction": 1, "delay": delay}, {**FREE_NETWORK, "bandwidth": 64 * 256}
    times = plan(configure(steps=9, workload=TEACHER, mesh={"replicas": 2}, schedule=schedule, network=network)).times
    assert times[-1].simulated_seconds == pytest.approx(9 - delay, rel=1e-2)


def test_the_delay_hides_the_averaging():
    def count_exposed(delay):
        schedule, network = {"name": "async_mesh", "delay": delay}, {**FREE_NETWORK, "bandwidth": "10Mbit/s"}
        scenario = configure(steps=6, workload=TEACHER, mesh={"replicas": 2}, schedule=schedule, network=network)
        return plan(scenario).split["exposed_comm_seconds"]

    assert count_exposed(1) == pytest.approx(0, abs=1e-12)
    assert count_exposed(0) == pytest.approx(math.ceil(0.05 * 256) * 64 / 1e7)


def test_correction_rate_decays_to_its_final_value():
    rates = [AsyncMesh().compute_rate(merge, 3010) for merge in (0, 999, 1999, 2999)]
    assert rates == pytest.approx([0.5, 0.5, 0.255, 0.01])


@pytest.mark.slow
def test_a_checkpoint_is_saved_when_its_step_ends_together_with_later_ones(tmp_path):
    # The exchange of step 4 is merged in step 8, so steps 4 to 7 end at once.
    settings = {
        "steps": 12,
        "workload": {"name": "teacher", "matrices": 1},
        "mesh": {"replicas": 2},
        "optimizer": {"name": "sgd", "lr": 0.01},
        "schedule": {"name": "async_mesh", "every": 4, "delay": 1},
        "checkpoint": {"every": 4},
    }
    saved = {}

    def list_checkpoints(row):
        saved[row["step"]] = len(list(tmp_path.glob("run/checkpoints/step-*")))

    simdist.run(simdist.Scenario.from_dict(settings), tmp_path / "run", progress=False, on_step=list_checkpoints)
    assert (saved[4], saved[8]) == (0, 1)
