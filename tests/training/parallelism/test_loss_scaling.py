"""Loss scaling skips and rescales as ``torch.amp.GradScaler`` does, and keeps the guarantees of a run."""

import random
from copy import deepcopy

import pytest
import torch

import simdist
from simdist._src.base.errors import Diverged
from simdist._src.extras.planner.core import plan
from simdist._src.models import decoder_task
from simdist._src.runs.builders import build_engine, build_job, build_task, should_stack
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.scenario.overrides import override
from simdist._src.worker.program.loss_scaler import LossScaler
from tests.training.schedules.test_invariants import CASES, assert_same_run, configure

DECODER = {"name": "byte_gpt", "width": 8, "depth": 2, "heads": 2, "hidden": 8, "context": 4, "batch": 1}
TEACHER = {"name": "teacher", "rows": 8, "columns": 8, "heterogeneity": 1.0}
#: The teacher's gradients overflow from about 2**15.
FLOAT16 = {"param_dtype": "float16", "loss_scale": 2.0**16, "growth_interval": 2}


def make_scenario(**changes):
    base = {"steps": 6, "workload": TEACHER, "optimizer": {"name": "adamw", "lr": 0.01}, "precision": FLOAT16}
    return override(Scenario.from_dict({**base, "evaluation": {"every": 0}}), changes)


def train(scenario):
    """Return the final parameters, and the metrics of each step."""
    with build_engine(scenario, build_job(scenario, build_task(scenario))) as engine:
        reports = [outcome.report for outcome in engine.steps(1, scenario.steps)]
        return engine.parameters(), reports


def list_scales(reports):
    return [report["loss_scale"] for report in reports]


@pytest.mark.slow(quick=2)
@pytest.mark.parametrize("seed", range(6))
def test_one_worker_follows_a_grad_scaler(seed):
    draw = random.Random(seed).choice
    count, clip, interval = draw([1, 3]), draw([None, 0.5]), draw([1, 2, 3])
    changes = {"accumulate": count, "clip_grad_norm": clip, "precision.growth_interval": interval}
    scenario = make_scenario(steps=10, **changes, **{"precision.loss_scale": 2.0**18, "optimizer.eps": 0.1})
    task = build_task(scenario)
    params = {name: x.requires_grad_() for name, x in task.initial().items()}
    optimizer = torch.optim.AdamW(params.values(), 0.01, (0.9, 0.95), 0.1, weight_decay=0)
    scaler = torch.amp.GradScaler("cpu", 2.0**18, growth_interval=interval)
    scales, losses = [], []
    for step in range(1, 11):
        optimizer.zero_grad()
        parts = [task.loss({k: x.half() for k, x in params.items()}, task.batch(i, step)) / count for i in range(count)]
        torch.autograd.backward(scaler.scale(sum(parts)))
        scaler.unscale_(optimizer)
        if clip:
            torch.nn.utils.clip_grad_norm_(params.values(), clip)
        scaler.step(optimizer)
        scaler.update()
        scales.append(scaler.get_scale())
        losses.append(sum(parts).item())
    found, reports = train(scenario)
    assert list_scales(reports) == scales
    assert min(scales) < 2.0**17
    assert [report["train_loss"] for report in reports] == pytest.approx(losses, rel=1e-4)
    torch.testing.assert_close(found, params, rtol=0, atol=1e-5)


@pytest.mark.parametrize(
    ("precision", "scale"),
    [
        ({}, None),
        ({"param_dtype": "bfloat16"}, None),
        ({"param_dtype": "float16"}, 65536),
        ({"reduce_dtype": "float16"}, 65536),
        ({"param_dtype": "float16", "loss_scale": None}, None),
    ],
)
def test_the_loss_is_scaled_where_gradients_are_float16(precision, scale):
    scenario = make_scenario(precision=precision)
    assert build_job(scenario, build_task(scenario)).precision.loss_scale == scale


def test_small_gradients_survive_a_sum_in_float16():
    scaler = LossScaler(2.0**16, torch.float16, predivisor=2)
    summed = scaler.unscale(scaler.apply(torch.tensor([2.0**-30])).half())
    assert (summed.dtype, summed.item()) == (torch.float16, 2.0**-15)
    assert scaler.finish(summed.float()).item() == 2.0**-30
    assert not scaler.has_overflowed


def test_an_overflow_in_the_sum_of_finite_gradients_skips_the_step():
    """The workers' gradients of at most 2**15 are finite, but the sum of 16, each divided by 4, is not."""
    changes = {"steps": 1, "workload.heterogeneity": 0, "precision.reduce_dtype": "float16"}
    scales = [
        list_scales(train(make_scenario(**changes, mesh=mesh, **{"precision.loss_scale": 2.0**14}))[1])
        for mesh in ({}, {"replicas": 16, "shards": 1})
    ]
    assert scales == [[2.0**14], [2.0**13]]


def test_gradients_that_are_never_finite_end_the_run():
    scaler = LossScaler(2.0**-24, torch.float32)
    assert scaler.unscale(torch.tensor([1.0, torch.inf, torch.nan])).tolist() == [2.0**24, 0, 0]
    with pytest.raises(Diverged, match="any loss scale"):
        scaler.back_off()


FEEDBACK = {"compression.replicas": {"name": "error_feedback", "codec": "sign"}}


@pytest.mark.parametrize("changes", [FEEDBACK, FEEDBACK | {"clip_grad_norm": 1, "clip_grad_scope": "replica"}])
def test_a_skipped_step_changes_only_the_scale(changes):
    scenario = make_scenario(steps=1, mesh={"replicas": 2}, **changes, **{"precision.loss_scale": 2.0**17})
    job = build_job(scenario, build_task(scenario))
    with build_engine(scenario, job) as engine:
        before = deepcopy(engine.states)
        (outcome,) = engine.steps(1, 1)
        after = engine.states
    assert outcome.report.get("grad_norm") is None
    for old, new in zip(before, after, strict=True):
        assert new.memories.pop("loss_scale") == (old.memories.pop("loss_scale").scale / 2, 0, True)
        torch.testing.assert_close(new, old, rtol=0, atol=0)


#: Each of these must see the true gradients, whatever the scale.
CONSUMERS = {
    "feedback": FEEDBACK | {"precision.reduce_dtype": "float16"},
    "attack": {"attack": {"name": "noise", "workers": 1}, "precision.reduce_dtype": "float16"},
    "privacy": {"privacy": {"clip": 100.0, "noise_multiplier": 0.001}},
    "sam": {"optimizer": {"name": "sam", "lr": 0.05, "base": {"name": "sgd"}}, "precision.reduce_dtype": "float16"},
    "stacked": {"engine.name": "stacked", "mesh.shards": 2, "precision.reduce_dtype": "float16"},
}


@pytest.mark.slow(quick=2)
@pytest.mark.parametrize("name", CONSUMERS)
def test_methods_see_unscaled_gradients(name):
    base = {"steps": 3, "mesh.replicas": 2, "optimizer": {"name": "sgd", "lr": 0.05}}
    scaled = make_scenario(**base | CONSUMERS[name], **{"precision.loss_scale": 64.0, "precision.growth_interval": 1})
    found, reports = train(scaled)
    assert list_scales(reports) == [128, 256, 512]
    torch.testing.assert_close(found, train(override(scaled, {"precision": {}}))[0], rtol=0, atol=5e-3)


def test_stacked_workers_skip_the_steps_that_single_ones_do():
    single = make_scenario(mesh={"replicas": 2, "shards": 2})
    (expected, reports), (found, stacked) = train(single), train(override(single, {"engine.name": "stacked"}))
    assert list_scales(stacked) == list_scales(reports)
    torch.testing.assert_close(found, expected)


@pytest.mark.parametrize(("warmup", "scales"), [(0, [2.0**7, 2.0**9]), (1, [2.0**7, 2.0**7])])
def test_replicas_skip_together_only_if_they_average_their_gradients(warmup, scales, monkeypatch):
    schedule = {"name": "local_sgd", "every": 2, "warmup": warmup}
    precision = FLOAT16 | {"loss_scale": 2.0**8, "growth_interval": 1}
    scenario = make_scenario(mesh={"replicas": 2}, schedule=schedule, precision=precision, engine={"name": "stacked"})
    task = build_task(scenario)
    plain = task.batch
    monkeypatch.setattr(task, "batch", lambda slot, step: tuple(x * (1 if slot else 1e4) for x in plain(slot, step)))
    with build_engine(scenario, build_job(scenario, task)) as engine:
        next(engine.steps(1, 1))
        assert [state.trained.memories["loss_scale"].scale for state in engine.states] == scales
    assert should_stack(scenario, scales_loss=False)


def test_skipped_steps_send_the_planned_bytes(tmp_path):
    scenario = make_scenario(
        steps=3, mesh={"replicas": 2, "shards": 2}, optimizer={"name": "dion", "lr": 0.01, "rank": 2}
    )
    run = simdist.run(scenario, tmp_path / "run", progress=False)
    assert run.steps["loss_scale"].iloc[0] == 2.0**15
    estimate = plan(scenario)
    assert estimate.ledger.sha256() == run.summary["ledger_sha256"]
    assert estimate.times[-1].simulated_seconds == run.summary["simulated_seconds"]
    flags = run.ledger[run.ledger.purpose == "grad_overflow"]
    assert (flags.axis.tolist(), flags.payload_bytes.tolist()) == (["shards"] * 3, [4] * 3)


@pytest.mark.slow(quick=2)
@pytest.mark.parametrize("name", ["pipeline", "async_server", "async_pipeline", "split_learning", "gradient_coding"])
def test_partial_passes_keep_gradients_that_would_underflow(name, monkeypatch, tmp_path):
    """The loss is so small that its gradients vanish without scaling, while Adam's update ignores its size."""
    monkeypatch.setattr(decoder_task, "cross_entropy", lambda *args, f=decoder_task.cross_entropy: f(*args) * 1e-7)
    mesh = {"stages": 2} if "pipeline" in name else {"replicas": 2}
    schedule = {"name": name, **({"every": 1} if name == "split_learning" else {})}
    schedule |= {"stragglers": 0} if name == "gradient_coding" else {}
    changes = {"workload": DECODER, "mesh": mesh, "schedule": schedule, "optimizer.eps": 1e-12, "steps": 2}

    def run(precision):
        scenario = make_scenario(**changes, precision=precision)
        params = simdist.run(scenario, tmp_path / str(len(precision)), progress=False).parameters
        return torch.cat([(params[key] - x).flatten() for key, x in build_task(scenario).initial().items()])

    # The workers of a parameter server lower a scale that overflows without losing the step.
    scale = 2.0**44 if name in ("async_server", "gradient_coding") else 2.0**24
    exact, scaled = run({}), run({"param_dtype": "float16", "loss_scale": scale})
    assert (scaled - exact).norm() < 0.1 * exact.norm()


@pytest.mark.slow
@pytest.mark.cover(8)
@pytest.mark.parametrize("name", [name for name in CASES if name != "diff2"])
def test_every_schedule_trains_as_in_float32(name, tmp_path):
    scaled = {"param_dtype": "float16", "reduce_dtype": "float16", "loss_scale": 64.0}
    exact, found = (
        simdist.run(configure(name, dtype="float32", precision=precision), tmp_path / key, progress=False)
        for key, precision in (("exact", {}), ("scaled", scaled))
    )
    assert found.summary["final_val_loss"] == pytest.approx(exact.summary["final_val_loss"], abs=5e-3)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["every_step", "mt_dao", "pipeline"])
def test_a_run_resumed_on_ray_equals_a_retimed_inline_run(name, tmp_path, warm_actors):
    scenario = configure(name, dtype="float32", precision=FLOAT16 | {"loss_scale": 2.0**17})
    inline = simdist.run(override(scenario, {"network.bandwidth": "1Mbit/s"}), tmp_path / "inline", progress=False)
    run = simdist.run(scenario, tmp_path / "run", progress=False, on_step=lambda row: row["step"] == 3)
    run = simdist.resume(run, settings={"engine.name": "ray", "engine.actors": 2}, progress=False)
    assert {-1, 1} <= set(run.steps["loss_scale"].diff().dropna().clip(-1, 1))
    assert_same_run(run, simdist.retime(inline, {"network.bandwidth": "100Mbit/s"})[0])


@pytest.mark.slow
def test_the_scale_survives_resharding(tmp_path):
    scenario = make_scenario(**{"precision.growth_interval": 100, "precision.loss_scale": 2.0**20, "workload.batch": 2})
    run = simdist.run(scenario, tmp_path / "run", progress=False, on_step=lambda row: row["step"] == 2)
    run = simdist.resume(run, settings={"mesh.shards": 2, "workload.batch": 1}, progress=False)
    assert run.steps["loss_scale"].tolist()[:3] == [2.0**19, 2.0**18, 2.0**17]
