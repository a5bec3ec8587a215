"""SENTINEL: the attacks, the verifier's formulas, the bytes, and detection on a small language model."""

import functools
import math
from typing import get_args

import pytest
import torch

import simdist
from simdist._src.extras.catalog.schedules.pipeline.boundary_attacks import AttackKind, BoundaryAttack
from simdist._src.extras.catalog.schedules.pipeline.sentinel_verifier import (
    Verifier,
    compute_thresholds,
    measure_distances,
)
from simdist._src.extras.planner.core import plan
from simdist._src.runs.scenario import Scenario
from simdist.errors import InputError

BYTE_GPT = {"name": "byte_gpt", "width": 16, "depth": 2, "heads": 1, "context": 16, "batch": 8, "mlp": "relu2"}
# The flags of honest workers depend on the text, and the default text depends on the version of Python.
BYTE_GPT |= {"hidden": 32, "validation_batches": 2, "corpus": "kjv"}
STEPS, WARMUP, STRIKES = 22, 14, 2
#: One of the first stage's four workers sends zeros.
ZEROS = {"kind": "constant", "stages": [0], "share": 0.25}


def configure(schedule, **changes):
    settings = {
        "steps": STEPS,
        "workload": BYTE_GPT,
        "mesh": {"replicas": 4, "stages": 2},
        "optimizer": {"name": "adamw", "lr": 0.03},
        "schedule": schedule,
    }
    return Scenario.from_dict(settings | changes)


@pytest.fixture(scope="module")
def train(tmp_path_factory):
    def train(scenario):
        return simdist.run(scenario, tmp_path_factory.mktemp("sentinel") / "run", progress=False)

    return train


@pytest.fixture(scope="module")
def train_sentinel(train):
    @functools.cache
    def train_sentinel(attacked, **options):
        schedule = {
            "name": "sentinel",
            "warmup": WARMUP,
            "window": WARMUP // 2,
            "strikes": STRIKES,
            "attack": ZEROS if attacked else None,
        }
        return train(configure(schedule | options))

    return train_sentinel


def count_flags(run):
    return round(run.steps.flagged_messages_per_worker.sum() * run.scenario.workers)


@pytest.mark.slow
def test_without_attackers_the_run_is_the_plain_pipeline(train, train_sentinel):
    clean = train_sentinel(False)
    assert clean.summary["params_sha256"] == train(configure({"name": "pipeline"})).summary["params_sha256"]
    assert clean.steps.false_ban_rate.max() == 0
    assert "detection_f1" not in clean.summary


@pytest.mark.slow
def test_a_worker_that_sends_zeros_is_banned_and_the_loss_recovers(train_sentinel):
    runs = train_sentinel(False), train_sentinel(True), train_sentinel(True, verify=False)
    clean, protected, unprotected = (run.summary["final_val_loss"] for run in runs)
    assert [runs[1].summary[f"detection_{name}"] for name in ("precision", "recall", "f1")] == [1, 1, 1]
    assert runs[1].steps.detection_f1.dropna().tolist() == [0] * (STRIKES - 1) + [1] * (STEPS - WARMUP - STRIKES + 1)
    assert count_flags(runs[1]) == STRIKES
    assert abs(protected - clean) < 0.05 < unprotected - clean


@pytest.mark.cover(0)
@pytest.mark.slow
def test_without_the_downstream_skip_honest_workers_are_flagged(train):
    """The cascade needs an honest stage that passes the substituted activations on to another verifier."""
    changes = {"steps": WARMUP + 1, "workload": BYTE_GPT | {"depth": 3}, "mesh": {"replicas": 3, "stages": 3}}
    schedule = {"name": "sentinel", "warmup": WARMUP, "window": WARMUP // 2, "attack": ZEROS}
    flags = [count_flags(train(configure(schedule | {"skip_downstream": skip}, **changes))) for skip in (True, False)]
    assert 0 < flags[0] < flags[1]  # an honest worker can be flagged by chance in either run


@pytest.mark.cover(2)
@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"skip_downstream": False}, {"verify": False}], ids=str)
def test_bytes_equal_the_closed_form_and_the_plan(options, train):
    steps, workers, micros, width = 1, 4, 2, BYTE_GPT["width"]
    schedule = {"name": "sentinel", "warmup": 0, "attack": {**ZEROS, "direction": "both", "stages": [0, 1]}, **options}
    mesh, network = {"replicas": 2, "shards": 2, "stages": 2}, {"collectives": "ring"}
    run = train(configure(schedule, steps=steps, accumulate=micros, mesh=mesh, network=network))
    sent = run.ledger.groupby("purpose").sent_bytes_total.sum()
    assert sent["activations"] == sent["activation_grads"] == steps * workers * micros * 8 * 16 * width * 4
    verifiers = steps * 2 * options.get("verify", True)
    assert sent.get("skip_flag", 0) == verifiers * workers * micros * options.get("skip_downstream", True)
    assert sent.get("ban_notice", 0) == verifiers * workers
    assert sent.get("verification", 0) == verifiers * 4 * (workers - 1) * (workers * micros * 5 + 2 * width)
    assert plan(run.scenario).ledger.sha256() == run.summary["ledger_sha256"]


@pytest.mark.slow
def test_the_delay_attack_sends_the_message_of_earlier_steps(train, monkeypatch):
    calls, corrupt = [], BoundaryAttack.corrupt

    def record(self, tensors, *args):
        calls.append((tensors[0], (sent := corrupt(self, tensors, *args))[0]))
        return sent

    monkeypatch.setattr(BoundaryAttack, "corrupt", record)
    attack = {"kind": "delay", "strength": 2, "stages": [0], "start": 1}
    train(configure({"name": "sentinel", "verify": False, "attack": attack}, steps=4, accumulate=2, mesh={"stages": 2}))
    honest, sent = zip(*calls, strict=True)
    assert torch.equal(torch.stack(sent[4:]), torch.stack(honest[:4]))


@pytest.mark.slow
def test_each_direction_keeps_an_ema_of_the_mean_row(train, monkeypatch):
    seen, check = {}, Verifier.check

    async def record(self, worker, tensors, skip):
        seen.setdefault(worker.mesh.stages.index, []).append((tensors[0].mean((0, 1)), self._state.ema))
        return await check(self, worker, tensors, skip)

    monkeypatch.setattr(Verifier, "check", record)
    train(configure({"name": "sentinel"}, steps=3, mesh={"stages": 2}))
    for stage, beta in ((1, 0.9), (0, 0.8)):
        means, emas = zip(*seen[stage], strict=True)
        torch.testing.assert_close(emas[2], beta * means[0] + (1 - beta) * means[1], rtol=1e-4, atol=1e-9)


def corrupt(x, step=1, **settings):
    return BoundaryAttack(**settings).corrupt((x,), (x + 1,), 0, "attacker", step, 0)[0]


def test_the_attacks_follow_their_formulas():
    x = 3 * torch.randn(40, 50, 4, generator=torch.Generator().manual_seed(0)) + torch.tensor([0.0, 4, 8, -4])
    rms = x.square().mean().sqrt().item()
    assert torch.equal(corrupt(x), torch.zeros_like(x))
    assert torch.equal(corrupt(x, kind="scale"), -x)
    torch.testing.assert_close(corrupt(x, kind="bias", strength=2), x + 2 * rms)
    assert corrupt(x, kind="random", strength=2).std().item() == pytest.approx(2 * rms, rel=0.05)
    flipped, noisy = corrupt(x, kind="sign_flip"), corrupt(x, kind="invisible_noise")
    assert torch.equal(flipped.abs(), x.abs())
    assert [(y != x).float().mean().item() for y in (flipped, noisy)] == pytest.approx([0.3, 0.9], abs=0.02)
    torch.testing.assert_close(torch.std_mean(noisy, (0, 1)), torch.std_mean(x, (0, 1)), atol=0.25, rtol=0)
    kinds = [kind for kind in get_args(AttackKind) if kind != "mixed"]
    drawn = {
        next(kind for kind in kinds if torch.equal(corrupt(x, step, kind=kind), corrupt(x, step, kind="mixed")))
        for step in range(1, 40)
    }
    assert drawn == set(kinds)


def test_by_default_a_quarter_of_each_inner_stage_attacks():
    attackers = BoundaryAttack().select_attackers(stages=4, workers=9, seed=0)
    assert {stage: len(set(workers)) for stage, workers in attackers.items()} == {1: 2, 2: 2}
    assert BoundaryAttack(workers=[3, 1], stages=[0]).select_attackers(2, 4, 0) == {0: [1, 3]}


def test_distances_follow_their_formulas():
    distances = measure_distances(torch.tensor([[3.0], [-3.0]]), torch.tensor([1.0]), seed=0)
    assert distances.tolist() == pytest.approx([math.log(3), math.log(10) / 2, math.log(3), 0.5])


@pytest.mark.parametrize(("rate", "expected"), [(1.0, (-6, 14)), (0.2, (-6, 14)), (0.01, (-34, 42))])
def test_kappa_rises_until_the_window_has_few_enough_outliers(rate, expected):
    window = torch.tensor([math.nan, 0, 1, 2, 3, 4, 5, 6, 7, 42])[:, None]
    assert tuple(x.item() for x in compute_thresholds(window, 2.0, rate)) == expected


@pytest.mark.parametrize(
    ("attack", "message"),
    [
        ({}, "schedule.attack.stages"),
        ({"stages": [1]}, r"schedule.attack.stages.*\[1\]"),
        ({"stages": [0], "workers": [4]}, r"schedule.attack.workers.*\[4\]"),
        ({"workers": [0], "share": 0.5}, "share 0.5"),
        ({"kind": "delay", "strength": 1.5}, "strength.*1.5"),
        ({"kind": "sign_flip", "strength": 2}, "strength.*2"),
        ({"kind": "mixed", "strength": 2}, "strength.*2"),
    ],
)
def test_impossible_attacks_are_rejected_before_training(attack, message):
    with pytest.raises(InputError, match=message):
        plan(configure({"name": "sentinel", "attack": attack}))
