"""AdAdaGrad: the three tests, the growing batch, its traffic, and what is recorded about it."""

from __future__ import annotations

import math
from collections import Counter

import pyarrow.parquet as pq
import pytest
import torch

import simdist
from simdist._src.clock.communication.descriptors import CollectiveOp
from simdist._src.extras.planner.core import plan
from simdist._src.reports.compare.warnings import list_warnings
from simdist._src.runs.storage.batch_sizes import read_mean_batch_size
from simdist._src.runs.storage.run_reader import read_run
from simdist.errors import InputError
from tests.runs.resumed_runs import call
from tests.training.schedules.test_training_pass import Trained, close, scenario

__all__ = ["call"]  # a fixture

TEACHER = {"name": "teacher", "rows": 5, "columns": 4, "noise": 1.0, "batch": 2}
TOLERANCES = {"eta": 0.7, "theta": 0.02, "nu": 0.6}


def adaptive(mesh, schedule=(), **changes):
    common = {"workload": TEACHER, "steps": 6, "optimizer": {"name": "torch.optim:Adagrad", "lr": 0.2}}
    return scenario(mesh, schedule={"name": "adadagrad", **TOLERANCES, **dict(schedule)}, **common | changes)


def list_sizes(run):
    return [report["batch_size"] for report in run.reports]


def train_plainly(run):
    """Train with torch's AdaGrad on one process; return the parameters and each step's batch size."""
    chosen, task, settings = run.scenario, run.task, run.scenario.schedule
    params = {name: x.requires_grad_() for name, x in task.initial().items()}
    optimizer = torch.optim.Adagrad(params.values(), chosen.optimizer.lr)
    micro, count, sizes = chosen.workload.batch, chosen.workers, []
    for step in range(1, chosen.steps + 1):
        sizes.append(count * micro)
        losses = [task.loss(params, task.batch(slot, step)) for slot in range(count)]
        grads = [torch.autograd.grad(loss, list(params.values()), retain_graph=True) for loss in losses]
        rows = torch.stack([torch.cat([g.flatten() for g in grad]) for grad in grads])
        optimizer.zero_grad()
        torch.stack(losses).mean().backward()
        optimizer.step()
        mean = rows.mean(0)
        signal, products = mean @ mean, rows @ mean
        inner = products.var() / (settings.theta * signal) ** 2
        orthogonal = (rows - torch.outer(products, mean) / signal).var(0).sum() / (settings.nu**2 * signal)
        norm = rows.var(0).sum() / (settings.eta**2 * signal)
        asked = micro * {"norm": norm, "inner_product": inner, "augmented": max(inner, orthogonal)}[settings.test]
        count = max(count, chosen.workers * min(16, math.ceil(asked / micro / chosen.workers)))
    return params, sizes


@pytest.mark.slow
@pytest.mark.cover(1)
@pytest.mark.parametrize("test", ["norm", "inner_product", "augmented"])
@pytest.mark.parametrize("engine", ["inline", "stacked"])
@pytest.mark.parametrize("mesh", [(2, 1), (1, 2), (2, 2)], ids=str)
def test_training_equals_a_plain_loop(mesh, engine, test):
    run = Trained(adaptive(mesh, {"test": test}, engine={"name": engine}))
    params, sizes = train_plainly(run)
    assert list_sizes(run) == sizes
    assert sizes[-1] > sizes[0]
    close(run.params, params)


@pytest.mark.external
@pytest.mark.parametrize(
    ("test", "expected"),
    [
        ("norm", 200.35240212769259 / (0.1**2 * 25.332371523847794)),
        ("inner_product", 5.716180467414341 / (0.1 * 25.332371523847794) ** 2),
        ("augmented", 200.1267548580703 / (0.2**2 * 25.332371523847794)),
    ],
)
def test_requested_batch_size_matches_the_reference_implementation(test, expected):
    """The variances and squared norm are from tests.py of timlautk/AdAdaGrad cc126fb, on these eight gradients."""
    workload = {"name": "teacher", "matrices": 1, "bias": False, "noise": 1.0, "batch": 1}
    schedule = {"test": test, "eta": 0.1, "theta": 0.1, "nu": 0.2}
    run = Trained(adaptive((2, 2), schedule, workload=workload, accumulate=2, steps=1))
    assert run.reports[0]["requested_batch_size"] == pytest.approx(expected, rel=1e-10)


@pytest.mark.slow
def test_noiseless_gradients_keep_the_batch_size_and_equal_sync_training():
    common = {"workload": TEACHER | {"noise": 0.0}, "optimizer": {"name": "orth_dion", "lr": 0.02, "rank": 2}}
    run = Trained(adaptive((2, 2), {"test": "augmented"}, steps=2, clip_grad_norm=0.1, **common))
    assert list_sizes(run) == [8, 8]
    close(run.params, Trained(scenario((2, 2), steps=2, clip_grad_norm=0.1, **common)).params, 0)


def test_batch_test_bytes_match_the_closed_form_and_stop_at_max_batch():
    chosen = adaptive((2, 2), {"eta": 1e-3, "every": 2, "max_batch": 30}, steps=4)
    run = Trained(chosen)
    assert list_sizes(run) == [8, 8, 24, 24]
    sent = Counter()
    for step, ops in enumerate(run.ops, 1):
        for op in (op for wave in ops for op in wave if isinstance(op, CollectiveOp) and op.purpose == "batch_test"):
            sent[step, op.axis] += op.payload_bytes
    # Two 5 x 4 matrices and a bias, gathered with six rows.
    assert sent == {(2, "shards"): 8 * 6 * 9, (2, "workers"): 8 * (5 * 9 + 1)}
    planned = plan(chosen)
    assert [op for wave in planned.ops[1] for op in wave if op.purpose == "batch_test"] == [
        op for wave in run.ops[1] for op in wave if op.purpose == "batch_test"
    ]
    assert any("accumulate=3" in note for note in planned.notes)


def test_a_single_worker_grows_its_batch_and_the_scaled_rate_follows():
    rates = {"scaling": "sqrt", "reference_batch": 2}
    run = Trained(adaptive((1, 1), {"eta": 1e-3, "max_batch": 8}, steps=2, lr_schedule=rates))
    assert [(report["batch_size"], report["lr"]) for report in run.reports] == [(2, 0.2), (8, 0.4)]


def test_a_cap_below_the_first_batch_is_rejected():
    with pytest.raises(InputError, match=r"schedule\.max_batch: got 7"):
        Trained(adaptive((2, 2), {"max_batch": 7}))


@pytest.mark.slow
def test_the_grown_batch_is_recorded_compared_and_kept_on_another_mesh(tmp_path, call):
    chosen = adaptive((1, 2), {"eta": 1e-3, "every": 2, "max_batch": 16}, optimizer={"name": "adamw", "lr": 0.01})
    whole = simdist.run(chosen, tmp_path / "whole", progress=False)
    simdist.run(chosen, tmp_path / "cut", progress=False, on_step=lambda row: row["step"] == 3)
    assert call("resume", tmp_path / "cut", "--set", "mesh.shards=1", "--set", "accumulate=2")[0] == 0
    for name in ("whole", "cut"):
        assert pq.read_table(tmp_path / name / "steps.parquet")["batch_size"].to_pylist() == [4, 4, 16, 16, 16, 16]
    assert read_run(tmp_path / "cut").summary["final_val_loss"] == pytest.approx(whole.summary["final_val_loss"])
    fixed = simdist.run(scenario((1, 2), workload=TEACHER, steps=6), tmp_path / "fixed", progress=False)
    runs = [read_run(whole.folder), read_run(fixed.folder)]
    assert [read_mean_batch_size(run) for run in runs] == [12, None]
    assert any("72 examples" in warning for warning in list_warnings(runs))
