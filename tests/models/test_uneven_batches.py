"""Batches that differ in shape or have no labels train, and are timed and reported correctly."""

import math
from pathlib import Path

import numpy as np
import pytest
import torch

import simdist
from simdist._src.models.data.image_folder import review_unused
from simdist._src.models.data.split import split_indices
from simdist._src.models.module_adapter.empty_means import skip_empty_means
from simdist._src.runs.builders import build_engine, build_job, build_task
from simdist.errors import InputError
from tests.models import user_tuning as user

USER = Path(user.__file__)


def scenario(loss="token_loss", validation="one_labeled", **changes):
    functions = {"model": "tagger", "loss": loss, "dataset": "sequences", "collate": "pad", "validation": validation}
    workload = simdist.workloads.ModuleWorkload(**{key: f"{USER}:{x}" for key, x in functions.items()}, batch=1)
    settings = {"steps": 4, "mesh": {"replicas": 2}, "optimizer": {"name": "sgd", "lr": 0.1}, "accumulate": 2}
    return simdist.Scenario(workload=workload, **(settings | {"engine": {"name": "inline"}} | changes))


@pytest.mark.parametrize("loss", [user.token_loss, user.masked_loss, user.selected_loss])
def test_batch_without_labels_has_no_gradient_but_divergence_stays_nan(loss):
    scores, labels = torch.ones(2, 3, 8, requires_grad=True), torch.full((2, 3), -100)
    value = skip_empty_means(lambda: loss(scores, labels))
    value.backward()
    assert value == 0
    assert not scores.grad.any()
    assert skip_empty_means(lambda: loss(scores * math.nan, labels * 0)).isnan()


@pytest.mark.slow
@pytest.mark.cover(1)
@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"engine": {"name": "stacked"}, "mesh": {"replicas": 2, "shards": 2}, "accumulate_sync": "every"},
        {"mesh": {"stages": 2}},
        {"schedule": {"name": "diloco", "every": 2}, "evaluation": {"of": "both"}},
        {"schedule": {"name": "async_local_sgd", "every": 2}},
        {"schedule": {"name": "dadao", "strong_convexity": 0.1}, "mesh": {"replicas": 3}},
        *(
            {"schedule": {"name": name}, "mesh": {"replicas": 3}}
            for name in ("gossip", "fedavg", "async_server", "gradient_coding", "split_learning")
        ),
    ],
    ids=str,
)
def test_reported_losses_are_means_over_batches_with_labels(changes, tmp_path):
    run = simdist.run(scenario("constant_loss", **changes), tmp_path / "run", progress=False)
    losses = run.steps["train_loss"].dropna()
    assert len(losses)
    np.testing.assert_allclose([*losses, run.summary["final_val_loss"]], math.log(8), rtol=1e-6)


@pytest.mark.slow
def test_validation_is_per_label_and_unequal_counts_are_noted():
    task = build_task(scenario(validation="sequences"))
    total, count = task.score(task.initial(), {}, task.validation)["loss"]
    inputs, labels = user.pad(list(user.sequences()))
    assert total / count == pytest.approx(user.token_loss(task.module(inputs), labels).item(), rel=1e-6)
    assert "equal weights" in str(task.notes)


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, 9, 15, 16, 300])
def test_validation_covers_every_example(count):
    assert sorted(torch.cat(split_indices(count, 1, 100)[1]).tolist()) == [*range(count)]


@pytest.mark.parametrize("unused", ["val", "test/cat"])
def test_unused_image_folder_is_noted(unused, tmp_path):
    for folder in ("train/cat", unused):
        (tmp_path / folder).mkdir(parents=True)
    (note,) = review_unused(tmp_path, [tmp_path / "train"])
    assert str(tmp_path / unused.removesuffix("/cat")) in note


@pytest.mark.slow
def test_validation_without_any_label_is_rejected():
    with pytest.raises(InputError, match=r"workload\.validation_batches"):
        build_task(scenario(validation="none_labeled"))


def test_lockstep_records_the_flops_of_the_slowest_replica():
    settings = scenario()
    task = build_task(settings)
    with build_engine(settings, build_job(settings, task)) as engine:
        for outcome in engine.steps(1, 4):
            lengths = [task.batch(slot, outcome.step)[0].numel() for slot in range(4)]
            flops = sum(op.flops for wave in outcome.ops for op in wave if op.purpose == "forward")
            assert flops == pytest.approx(2 * (4 * 4 + 4 * 8) * max(sum(lengths[:2]), sum(lengths[2:])))


@pytest.mark.slow
@pytest.mark.cover(1, ids=["^inline", "diloco"])
@pytest.mark.parametrize("changes", [{"schedule": {"name": "diloco", "every": 3}}, {"mesh": {"stages": 2}}], ids=str)
@pytest.mark.parametrize("engine", ["inline", pytest.param("ray", marks=pytest.mark.slow)])
def test_resumed_run_equals_a_retimed_one(changes, engine, tmp_path, request):
    if engine == "ray":
        request.getfixturevalue("warm_actors")
    settings, slow = (
        scenario(**changes, compute={"device": "custom", "peak_flops": 1e3}),
        {"network.bandwidth": "1Mbit/s"},
    )
    whole = simdist.run(settings, tmp_path / "whole", progress=False)
    cut = simdist.run(settings, tmp_path / "cut", settings=slow, on_step=lambda row: row["step"] == 2, progress=False)
    actors = {"engine.actors": 2} if engine == "ray" else {}
    resumed = simdist.resume(cut, settings={"engine.name": engine, **actors}, progress=False)
    columns = ["train_loss", "val_loss", "simulated_seconds", "sent_bytes_total"]
    assert resumed.steps[columns].equals(simdist.retime(whole, slow)[0].steps[columns])
    assert resumed.summary["params_sha256"] == whole.summary["params_sha256"]
    assert whole.summary["unequal_batches"]
    assert np.ptp(whole.steps["compute_seconds"]) > 0.05 * whole.steps["compute_seconds"].mean()


@pytest.mark.slow
def test_event_driven_workers_are_timed_by_their_own_batches(tmp_path):
    slow = {"device": "custom", "peak_flops": 1, "mfu": 1}
    engine = {"name": "inline", "lockstep": False}
    settings = scenario(schedule={"name": "diloco", "every": 4}, engine=engine, compute=slow)
    task, run = build_task(settings), simdist.run(settings, tmp_path / "run", progress=False)
    tokens = np.array([[task.batch(slot, step)[0].numel() for slot in range(4)] for step in (1, 2, 3)])
    passes = 6 * (4 * 4 + 4 * 8) * tokens.sum(1) / 2
    np.testing.assert_allclose(np.diff(run.steps["compute_seconds"][:3]), np.diff(passes), atol=1e-3)
