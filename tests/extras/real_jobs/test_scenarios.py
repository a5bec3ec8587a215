"""``build_optimizer`` makes a scenario's updates and sends its bytes, or names the settings that it leaves out."""

import copy
import sys
from contextlib import nullcontext
from types import SimpleNamespace
from typing import NamedTuple
from unittest import mock

import pytest
import torch

import simdist
from simdist._src.base.errors import InputError, ProgramError
from simdist._src.extras.real_jobs import (
    RuleOptimizer,
    buckets,
    build_optimizer,
    process_groups,
    scenario_optimizer,
    uncarried_settings,
)
from simdist._src.runs.scenario.loading import override
from simdist.optimizers import Rule
from tests.extras.real_jobs import scenario_checks
from tests.extras.real_jobs.scenario_checks import RESUMED, ROUTES, RUNS, STEPS, make_model, make_scenario
from tests.extras.real_jobs.torchrun import run_torchrun
from tests.extras.real_jobs.trainer_checks import compute_loss, draw_batch


@pytest.fixture(scope="module")
def ranks(tmp_path_factory):
    folder = tmp_path_factory.mktemp("scenarios")
    run_torchrun(4, scenario_checks.__file__, folder)
    return [torch.load(folder / f"{rank}.pt") for rank in range(4)]


def make_single(name, **settings):
    return override(make_scenario(name, 1), {"mesh.replicas": 1, **settings})


@pytest.mark.external
@pytest.mark.slow
@pytest.mark.parametrize(("name", "shards"), RUNS)
def test_ranks_make_the_updates_and_send_the_bytes_of_the_scenario(ranks, name, shards, tmp_path):
    run = simdist.run(make_scenario(name, shards), tmp_path, progress=False)
    for found in ranks:
        torch.testing.assert_close(found[name, shards]["params"], dict(run.parameters), rtol=0, atol=1e-9)
    ledger = run.ledger.query(
        "axis == 'replicas' and purpose in ['grad_reduce', 'grad_clip', 'optimizer', 'outer_sync']"
    )
    expected = ledger.groupby("step").sent_bytes_total.sum().reindex(range(1, STEPS + 1), fill_value=0)
    sent = torch.tensor([found[name, shards]["sent"] for found in ranks[:: 2 // shards]]).sum(0)
    if name == "streaming":  # a transfer's bytes are counted in the steps that issue its collectives
        assert sent.sum() == expected.sum()
    else:
        assert sent.tolist() == expected.tolist()


@pytest.mark.external
@pytest.mark.slow
@pytest.mark.parametrize("route", [*ROUTES, "continued"])
@pytest.mark.parametrize(("name", "shards"), [run for run in RUNS if run[0] in RESUMED])
def test_jobs_resume_exactly_within_a_round(ranks, name, shards, route):
    for found in ranks:
        torch.testing.assert_close(found[name, shards][route], found[name, shards]["params"], rtol=0, atol=0)


@pytest.mark.slow
def test_the_first_ranks_file_cannot_resume_another_replica(ranks):
    assert "weights@replica1" in ranks[2]["first rank's file"]


@pytest.mark.slow
@pytest.mark.parametrize("name", ["global clipping", "replica clipping", "diloco", "outer orth_dion", "streaming"])
def test_one_process_repeats_a_run_folder_across_a_checkpoint(name, tmp_path):
    run = simdist.run(make_single(name, **{"wire.outer": None, "compression.replicas": None}), tmp_path, progress=False)
    model = make_model()
    optimizer, scheduler = build_optimizer(tmp_path, model)
    for step in range(1, STEPS + 1):
        if step == 5:
            states = optimizer.state_dict(), scheduler.state_dict(), model.state_dict()
            model = make_model()
            optimizer, scheduler = build_optimizer(tmp_path, model)
            for target, state in zip((optimizer, scheduler, model), states, strict=True):
                target.load_state_dict(state)
        tokens, targets = draw_batch(0, step)
        compute_loss(model(tokens), targets).backward()
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
    torch.testing.assert_close(dict(model.state_dict()), dict(run.parameters), rtol=0, atol=1e-9)


def test_a_private_scenario_is_rejected_unless_privacy_is_removed():
    scenario = simdist.Scenario(workload={"name": "byte_gpt"}, optimizer={"name": "sgd", "lr": 1.0}, privacy={})
    with pytest.raises(InputError, match="no privacy guarantee"):
        build_optimizer(scenario, make_model())
    build_optimizer(scenario, make_model().float(), {"privacy": None})


def test_a_setting_is_rejected_unless_it_is_declared(monkeypatch):
    monkeypatch.setattr(uncarried_settings, "CARRIED", set(uncarried_settings.CARRIED) - {"schedule.every"})
    with pytest.raises(InputError, match=r"schedule.every: got 2"):
        build_optimizer(make_single("muloco"), make_model(), {"schedule.every": 2})


@pytest.mark.parametrize(
    ("settings", "remedy"),
    [
        ({"wire.vectors": "fp32"}, {"wire.vectors": None}),
        ({"wire.params": "int8", "mesh.shards": 2}, {"wire.params": None}),
        ({"wire.grads": "int8", "mesh.shards": 2}, {"wire.grads": None}),
        (
            {"compression.shards": {"name": "error_feedback", "codec": "int8"}, "mesh.shards": 2},
            {"compression.shards": None},
        ),
        ({"workload.split": {"1.weight": 2}}, {"workload.split": {}}),
        ({"weight_decay_groups": {"missing": 0.1}}, None),
        ({"optimizer": {"name": "sam", "base": scenario_checks.ADAMW}}, None),
    ],
    ids=str,
)
def test_a_setting_without_which_the_job_is_another_method_is_rejected(settings, remedy):
    scenario = make_single("global clipping", **settings)
    with pytest.raises(InputError, match=f"^{next(iter(settings))}: got") as caught:
        build_optimizer(scenario, make_model())
    if remedy:
        assert str(remedy) in str(caught.value)
        build_optimizer(scenario, make_model(), remedy)


@pytest.mark.parametrize(("name", "pattern"), [("global clipping", "*.qkv.weight"), ("replica clipping", "1.weight")])
def test_a_split_that_changes_no_update_is_accepted(name, pattern):
    build_optimizer(make_single(name), make_model(), {"workload.split": {pattern: 2}})


def test_a_process_group_that_comes_after_the_optimizer_is_an_error(monkeypatch):
    model = make_model()
    optimizer, _ = build_optimizer(make_single("replica clipping"), model)
    monkeypatch.setattr(process_groups, "dist", SimpleNamespace(is_initialized=lambda: True, get_world_size=lambda: 2))
    with pytest.raises(InputError, match="before the process group"):
        take_steps(model, optimizer, [1])


@pytest.mark.parametrize(
    "settings",
    [
        {"accumulate": 2},
        {"workload.unreached": ["*.bias"]},
        {"workload.lora": 2},
        {"dtype": "float32"},
        {"mesh.replicas": 2},
        {"evaluation.ema": 0.9},
        {"precision.param_dtype": "bfloat16"},
        {"schedule.offload": True},
        {"lr_schedule.scaling": "sqrt", "lr_schedule.reference_batch": 8},
    ],
    ids=str,
)
def test_a_setting_that_is_left_out_is_named(settings):
    with pytest.warns(UserWarning, match="not carried over") as caught:
        build_optimizer(make_single("muloco"), make_model(), settings)
    [line] = str(caught[0].message).splitlines()[1:]
    assert line.strip().startswith(next(iter(settings)))


@pytest.mark.parametrize(
    ("policy", "clipping", "buckets"),
    [("dataflow", None, 3), ("dataflow", 1.0, None), ("none", None, None), ("fsdp", None, None), ("ddp", None, None)],
)
def test_buckets_are_carried_unless_clipping_needs_all_gradients(policy, clipping, buckets):
    overlap = {"policy": policy} | ({"buckets": 3} if policy == "dataflow" else {})
    settings = {"overlap": overlap, "clip_grad_norm": clipping}
    with (
        mock.patch.object(scenario_optimizer, "RuleOptimizer", wraps=scenario_optimizer.RuleOptimizer) as created,
        pytest.warns(UserWarning, match="mesh.replicas") as caught,
    ):
        build_optimizer(make_scenario("global clipping", 1), make_model(), settings)
    assert created.call_args.kwargs["buckets"] == buckets
    assert ("overlap.policy" in str(caught[0].message)) == (policy != "none" and buckets is None)


def take_steps(model, optimizer, steps):
    for step in steps:
        tokens, targets = draw_batch(0, step)
        compute_loss(model(tokens), targets).backward()
        optimizer.step()
        optimizer.zero_grad()


def test_a_copy_continues_the_round():
    model = make_model()
    optimizer, _ = build_optimizer(make_single("diloco", **{"wire.outer": None}), model)
    take_steps(model, optimizer, [1])
    copied_model, copied_optimizer = copy.deepcopy((model, optimizer))
    take_steps(model, optimizer, range(2, STEPS + 1))
    take_steps(copied_model, copied_optimizer, range(2, STEPS + 1))
    torch.testing.assert_close(copied_model.state_dict(), model.state_dict(), rtol=0, atol=0)


def test_a_parameter_that_is_unfrozen_within_a_round_takes_the_outer_step():
    def measure_update(outer_rate):
        schedule = {"name": "diloco", "every": 2, "outer": {"name": "sgd", "lr": outer_rate, "momentum": 0}}
        scenario = simdist.Scenario(
            workload={"name": "teacher"}, optimizer={"name": "sgd", "lr": 0.1}, schedule=schedule, dtype="float64"
        )
        model = make_model()
        optimizer, _ = build_optimizer(scenario, model)
        weight = next(model.parameters()).requires_grad_(False)
        initial = weight.clone()
        take_steps(model, optimizer, [1])
        weight.requires_grad_()
        take_steps(model, optimizer, [2])
        return (weight - initial).norm().item()

    assert measure_update(0.25) / measure_update(1) == pytest.approx(0.25)


def test_another_schedule_is_rejected():
    with pytest.raises(InputError, match="schedule: got 'slowmo'"):
        build_optimizer(make_single("sparseloco", schedule="slowmo"), make_model())


def test_a_job_that_outlasts_the_scenario_warns_and_keeps_both_final_rates():
    model = make_model()
    optimizer, scheduler = build_optimizer(make_single("outer orth_dion", **{"lr_schedule.final": 0.25}), model)
    for step in range(1, STEPS + 4):
        take_steps(model, optimizer, [step])
        with pytest.warns(UserWarning, match=f"steps: .* {STEPS} steps") if step == STEPS + 1 else nullcontext():
            scheduler.step()
    assert scheduler.get_last_lr()[0] == 0.25 * 0.01
    [outer] = [group for group in optimizer._outer.param_groups if group["role"] == "matrix"]
    assert outer["lr"] == pytest.approx(0.25 * 0.02)


@pytest.mark.filterwarnings("ignore:Detected call of")
def test_the_schedule_counts_updates_once_training_has_begun():
    model = make_model()
    optimizer, scheduler = build_optimizer(make_single("replica clipping"), model)
    scheduler.step()
    assert scheduler.last_epoch == 1
    model(draw_batch(0, 1)[0]).sum().backward()
    scheduler.step()
    assert scheduler.last_epoch == 1
    take_steps(model, optimizer, [1])
    scheduler.step()
    scheduler.step()
    assert scheduler.last_epoch == 2
    take_steps(model, optimizer, [2, 3])
    with pytest.warns(UserWarning, match="2 updates"):
        scheduler.step()
    take_steps(model, optimizer, [4])
    scheduler.load_state_dict(scheduler.state_dict())
    scheduler.step()
    assert scheduler.last_epoch == 4


@pytest.mark.filterwarnings("ignore:Detected call of")
@pytest.mark.parametrize(("calls", "reached"), [([], 0), ([None] * 3, 3), ([4, 4], 4), ([None] * 4, 4)])
def test_fast_forwarding_warns_if_accelerate_may_have_repeated_the_calls(monkeypatch, calls, reached):
    state = SimpleNamespace(is_initialized=lambda: True, PartialState=lambda: SimpleNamespace(num_processes=2))
    monkeypatch.setitem(sys.modules, "accelerate.state", state)
    model = make_model()
    optimizer, scheduler = build_optimizer(make_single("replica clipping"), model)
    for epoch in calls:
        scheduler.step(epoch)
    for step in (1, 2):
        take_steps(model, optimizer, [step])
        with pytest.warns(UserWarning, match="scheduler: .* 4 ") if (len(calls), step) == (4, 1) else nullcontext():
            scheduler.step()
    assert scheduler.last_epoch == reached + 2


class PeriodicState(NamedTuple):
    scale: torch.Tensor
    step: torch.Tensor


class Periodic(Rule):
    name: str = "periodic"

    def init(self, stack, x, worker):
        return PeriodicState(torch.ones_like(x), stack.counter(x))

    async def update(self, stack, x, grad, state, lr, worker):
        scale = state.scale if state.step % 3 != 0 else grad.abs() + int(state.step + 1)
        return x - lr * grad / scale, PeriodicState(scale, state.step + 1)


@pytest.mark.slow
def test_a_users_optimizer_can_branch_on_its_counter(tmp_path):
    scenario = make_single("replica clipping", optimizer=Periodic(lr=0.01))
    run = simdist.run(scenario, tmp_path, progress=False)
    model = make_model()
    optimizer, scheduler = build_optimizer(scenario, model)
    for step in range(1, STEPS + 1):
        take_steps(model, optimizer, [step])
        scheduler.step()
        optimizer.load_state_dict(optimizer.state_dict())
    torch.testing.assert_close(dict(model.state_dict()), dict(run.parameters), rtol=0, atol=1e-9)


def test_unequal_counters_are_no_single_number():
    params = [torch.zeros(2, requires_grad=True) for _ in range(2)]
    optimizer = RuleOptimizer(params, Periodic(lr=1))
    params[0].sum().backward()
    optimizer.step()
    assert type(optimizer.state[params[0]]["step"]) is torch.Tensor
    with pytest.raises(ProgramError, match=r"stack.counter: .*\[False, True\]"):
        optimizer.step()


def test_milestones_that_stay_behind_in_a_longer_job_are_rejected():
    scenario = make_single("replica clipping", lr_schedule={"shape": "step", "milestones": [3]})
    build_optimizer(scenario, make_model())
    build_optimizer(scenario, make_model(), {"steps": 600, "lr_schedule.milestones": [300]})
    build_optimizer(scenario, make_model(), {"steps": 600, "lr_schedule.milestones": [3]})
    with pytest.raises(InputError, match=r"lr_schedule.milestones: got \[3\]"):
        build_optimizer(scenario, make_model(), {"steps": 600})


@pytest.mark.slow
@pytest.mark.parametrize("name", ["global clipping", "muloco"])
def test_autocast_does_not_reach_into_a_step(name):
    models = {is_enabled: make_model().float() for is_enabled in (False, True)}
    for is_enabled, model in models.items():
        optimizer, _ = build_optimizer(make_single(name, dtype="float32"), model)
        model(draw_batch(0, 1)[0]).sum().backward()
        with torch.autocast("cpu", torch.bfloat16, enabled=is_enabled):
            optimizer.step()
    torch.testing.assert_close(models[True].state_dict(), models[False].state_dict(), rtol=0, atol=0)


@pytest.mark.slow
def test_large_stacks_that_need_copies_are_updated_in_chunks(monkeypatch):
    def train():
        model = make_model()
        optimizer, _ = build_optimizer(make_single("muloco"), model)
        take_steps(model, optimizer, range(1, 5))
        return model.state_dict(), [len(one._cache.stacks) for one in (optimizer, optimizer._outer)]

    whole, counts = train()
    monkeypatch.setattr(buckets, "_MIN_CHUNKED_ELEMENTS", 1)
    chunked, chunk_counts = train()
    torch.testing.assert_close(chunked, whole, rtol=0, atol=1e-12)
    # Three matrices and three biases are alike. Only the inner AdamW updates its biases in place.
    assert chunk_counts == [counts[0] + 2, counts[1] + 4]
