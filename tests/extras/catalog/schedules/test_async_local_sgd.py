"""Asynchronous local SGD: a plain PyTorch replay, its reduction to DiLoCo, the order of pushes and their bytes.

Unless a test changes it, a local step takes one second at speed 1, and the network is almost instantaneous.
"""

from collections import Counter

import pytest
import torch

import simdist
from simdist._src.extras.catalog.schedules.local.async_nesterov import DelayedNesterov
from simdist._src.runs.builders import build_job, build_task
from simdist.errors import InputError
from tests.engines.events import trained
from tests.extras.catalog.schedules.test_async_server import FLOPS, NUMBERS, TEACHER
from tests.runs.resumed_runs import cut, rows, same_run

SLOW_NETWORK = {"bandwidth": "10kbit/s", "latency": "50ms"}


def scenario(replicas=3, steps=8, speeds=None, *, schedule=None, compute=None, **changes):
    device = {"device": "custom", "peak_flops": FLOPS, "mfu": 1.0, "speeds": speeds or {}}
    data = {
        "steps": steps,
        "dtype": "float64",
        "workload": TEACHER,
        "optimizer": {"name": "sgd", "lr": 0.05, "momentum": 0.5},
        "lr_schedule": {"shape": "cosine", "final": 0.1},
        "mesh": {"replicas": replicas},
        "schedule": {"name": "async_local_sgd", "every": 2, **(schedule or {})},
        "wire": {"params": "fp64", "grads": "fp64"},
        "network": {"bandwidth": "1000000Gbit/s", "latency": "1us"},
        "compute": device | (compute or {}),
    }
    return simdist.Scenario.from_dict(data | changes)


def list_pushes(chosen):
    return [(note["worker"], note["local_steps"], note["staleness"]) for note in trained(chosen).notes]


# Made by DelayedNesterovOptimizer(lr=0.7, beta=0.9) in src/halos/opt.py of utnslab/halos at 4b5bf73, in float64.
@pytest.mark.slow
@pytest.mark.parametrize(
    ("size", "share", "expected"),
    [
        (1, 0.0, [-17.796174002121248, 1.3264776286644442]),
        (3, 0.0, [-2.409116666666667, -1.4344685185185184]),
        (3, 0.2, [-2.1867266666666665, -1.460045185185185]),
        (4, 0.25, [-0.9167968749999997, -1.727076388888889]),
    ],
)
def test_delayed_nesterov_matches_halos(size, share, expected):
    outer = DelayedNesterov(buffer_size=size, momentum_share=share)
    state = outer.init(torch.tensor([1.0, -2.0], dtype=torch.float64))
    for t in range(1, 11):
        state = outer.update(state, torch.tensor([t / 8, (-1) ** t / t], dtype=torch.float64), replicas=7)
    assert state.params.tolist() == pytest.approx(expected, rel=1e-14)


@pytest.mark.slow
@pytest.mark.parametrize("dynamic", [False, True])
def test_the_naive_baseline_matches_torch_optimizers_in_the_same_order(dynamic):
    schedule = {"every": 3, "outer": {"buffer_size": 1, "lr": 0.3}, "dynamic_updates": dynamic}
    chosen = scenario(steps=11, speeds={0: 0.7, 2: 0.4}, schedule=schedule)
    found, job = trained(chosen), build_job(chosen, build_task(chosen))
    server, *models = ({name: x.clone().requires_grad_() for name, x in job.task.initial().items()} for _ in range(4))
    outer = torch.optim.SGD(server.values(), lr=0.3, momentum=0.9, nesterov=True)
    inner = [torch.optim.SGD(model.values(), lr=0.05, momentum=0.5) for model in models]
    pushes = [(note["worker"], note["local_steps"]) for note in found.notes]
    assigned, work, losses = [3, 3, 3], [(replica, 0) for replica in range(3)], []
    for number, (replica, count) in enumerate(pushes):
        model, (stream, after) = models[replica], work[replica]
        pulled = {name: x.detach().clone() for name, x in model.items()}
        for step in range(after + 1, after + count + 1):
            inner[replica].zero_grad()
            inner[replica].param_groups[0]["lr"] = job.lr(job.rule, step)
            losses.append(job.task.loss(model, job.task.batch(stream, step)))
            losses[-1].backward()
            inner[replica].step()
        for name, x in server.items():
            x.grad = pulled[name] - model[name].detach()
        outer.step()
        for name, x in model.items():
            x.data = server[name].detach().clone()
        work[replica] = stream, _ = assigned.index(min(assigned)), min(assigned)
        assigned[stream] += next((steps for other, steps in pushes[number + 1 :] if other == replica), 0)
    assert assigned == [11] * 3
    assert max(note["staleness"] for note in found.notes) >= 3
    torch.testing.assert_close(found.params, server, rtol=0, atol=1e-12)
    expected = torch.stack(losses).view(11, 3).mean(1).tolist()
    assert [row["train_loss"] for row in found.reports] == pytest.approx(expected, rel=1e-12)


@pytest.mark.cover(2)
@pytest.mark.slow
@pytest.mark.parametrize(
    "changes",
    [
        {"mesh": {"replicas": 2, "shards": 2}, "optimizer": {"name": "orth_dion", "lr": 0.02, "rank": 2}},
        {"optimizer": {"name": "adamw", "lr": 0.01}, "accumulate": 2, "clip_grad_norm": 0.1},
        {"mesh": {"shards": 2}, "optimizer": {"name": "torch.optim:RMSprop", "lr": 0.01}},
    ],
)
def test_a_long_grace_period_gives_diloco(changes, tmp_path):
    chosen = scenario(steps=6, speeds={1: 0.3}, schedule={"grace_period": "1h"}, evaluation={"every": 2}, **changes)
    synchronous = simdist.Scenario.from_dict(chosen.to_dict() | {"schedule": {"name": "diloco", "every": 2}})
    found, expected = (simdist.run(s, tmp_path / s.schedule.name, progress=False) for s in (chosen, synchronous))
    torch.testing.assert_close(dict(found.parameters), dict(expected.parameters), rtol=0, atol=1e-10)
    losses = [[row["val_loss"] for row in rows(run.folder, "steps.parquet")[1::2]] for run in (found, expected)]
    assert losses[0] == pytest.approx(losses[1], rel=1e-10)
    assert found.summary["simulated_seconds"] < 3600


def test_the_grace_period_holds_replies_only_until_it_ends():
    """Replicas 0 and 1 push at 2 s and 2.5 s, and replica 2 not before 20 s."""
    speeds = {1: 0.8, 2: 0.1}
    eager, patient = (scenario(steps=4, speeds=speeds, schedule={"grace_period": grace}) for grace in (0, 3))
    assert list_pushes(eager)[:3] == [(0, 2, 0), (1, 2, 1), (0, 2, 1)]
    assert list_pushes(patient) == [(0, 2, 0), (1, 2, 1), (0, 2, 0), (1, 2, 1), (0, 2, 0), (2, 2, 5)]


@pytest.mark.slow
def test_dynamic_updates_follow_the_speeds():
    schedule = {"every": 4, "dynamic_updates": True, "server": 2}
    pushes = list_pushes(scenario(4, 16, {2: 0.25, 3: 0.7}, schedule=schedule))
    lengths = [[steps for worker, steps, _ in pushes if worker == replica] for replica in range(4)]
    assert [steps[:2] for steps in lengths] == [[4, 4], [4, 4], [4, 1], [4, 2]]
    assert sum(map(sum, lengths)) == 4 * 16


@pytest.mark.slow
def test_a_straggler_trace_counts_local_steps(tmp_path):
    (tmp_path / "trace.csv").write_text("step,worker,slowness\n5,0,11\n")
    compute = {"stragglers": {"name": "trace", "path": str(tmp_path / "trace.csv")}}
    seconds = []
    for name, changes in (("plain", None), ("slowed", compute)):
        run = simdist.run(scenario(1, 6, compute=changes, schedule={"every": 1}), tmp_path / name, progress=False)
        seconds.append(torch.tensor([0.0] + [row["simulated_seconds"] for row in rows(run.folder, "steps.parquet")]))
    assert (seconds[1].diff() / seconds[0].diff()).tolist() == pytest.approx([1, 1, 1, 1, 11, 1], rel=1e-4)


@pytest.mark.slow(quick=2)
@pytest.mark.cover(5)
@pytest.mark.parametrize(("steps", "every"), [(7, 2), (3, 100)])
@pytest.mark.parametrize("server", [0, 1])
@pytest.mark.parametrize("collectives", ["ring", "gloo"])
def test_only_remote_pushes_and_their_replies_cost_bytes(steps, every, server, collectives, tmp_path):
    changes = {"wire": {"grads": "bf16", "params": "fp32"}, "network": SLOW_NETWORK | {"collectives": collectives}}
    chosen = scenario(3, steps, {1: 0.4}, schedule={"every": every, "server": server}, **changes)
    run = simdist.run(chosen, tmp_path / "run", progress=False)
    pushes = [row["worker"] for row in rows(run.folder, "diagnostics.parquet")]
    assert len(pushes) == 3 * -(-steps // every)
    remote, sent = sum(worker != server for worker in pushes), Counter()
    for row in rows(run.folder, "ledger.parquet"):
        sent[row["purpose"]] += row["sent_bytes_total"]
    assert sent == Counter(outer_push=2 * NUMBERS * remote, outer_pull=4 * NUMBERS * (remote - 2))
    table = rows(run.folder, "steps.parquet")
    assert [row["step"] for row in table] == list(range(1, steps + 1))
    assert table[-1]["sent_bytes_total"] == run.summary["sent_bytes_total"] == sent.total()


@pytest.mark.slow
def test_resume_is_exact_with_shards_speeds_and_a_grace_period(tmp_path):
    chosen = scenario(
        steps=7,
        speeds={3: 0.3},
        schedule={"every": 3, "dynamic_updates": True, "grace_period": 0.7},
        mesh={"replicas": 3, "shards": 2},
        optimizer={"name": "orth_dion", "lr": 0.02, "rank": 2},
        network=SLOW_NETWORK,
        wire={"grads": "int8"},
        evaluation={"every": 2},
        checkpoint={"every": 2, "keep": 9},
    )
    whole = simdist.run(chosen, tmp_path / "whole", progress=False).folder
    same_run(whole, simdist.resume(cut(whole, "cut", 4), progress=False).folder)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"schedule": {"server": 3}}, "schedule.server: got 3"),
        ({"schedule": {"outer": {"momentum_share": 0.5}}}, "schedule.outer.momentum_share: got 0.5"),
    ],
)
def test_impossible_settings_are_rejected(changes, message, tmp_path):
    with pytest.raises(InputError, match=message):
        simdist.run(scenario(**changes), tmp_path / "run", progress=False)
