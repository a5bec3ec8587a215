"""A run reads its data in shuffled passes, whatever the mesh, and states how many it takes."""

from collections import Counter
from itertools import product

import numpy as np
import pytest
import torch
from torch.utils.data import TensorDataset

import simdist
from simdist._src.frontend.commands.check_command import check_scenario
from simdist._src.models.data.index_sampler import shuffle
from simdist._src.models.data.shards import DataShards
from simdist._src.models.rng import sample_indices
from simdist._src.runs import runner
from simdist._src.runs.builders import build_job, build_task
from simdist._src.runs.scenario.overrides import override

MODEL = {"name": "decoder", "width": 4, "depth": 1, "heads": 1, "hidden": 4, "vocabulary": 1000, "context": 4}


@pytest.mark.parametrize(("length", "window"), [(1, 1), (2, 1), (10, 1), (257, 1), (1000, 1), (9, 9), (1000, 9)])
def test_each_pass_has_every_example_once(length, window):
    stride = max(1, window - 1)
    starts = list(range(0, length - window + 1, stride))
    passes = shuffle("key", (length,), window, 0, 6 * len(starts)).reshape(6, -1)
    assert sorted(passes[0]) == starts
    for later in passes[1:]:
        shifted = ([(start + shift) % (length - window + 1) for start in starts] for shift in range(stride))
        assert sorted(later) in [sorted(candidate) for candidate in shifted]
    assert (
        shuffle("key", (length,), window, len(starts) + 1, 3).tolist() == passes.ravel()[len(starts) + 1 :][:3].tolist()
    )
    if len(starts) > 9:
        assert (
            len({tuple(np.argsort(one)) for one in [*passes, shuffle("other", (length,), window, 0, len(starts))]}) == 7
        )
        assert (len({one.min() for one in passes}) > 1) == (window > 1)


def test_the_order_is_uniform():
    orders = Counter(map(tuple, shuffle("key", (4,), 1, 0, 4 * 2400).reshape(-1, 4).tolist()))
    assert len(orders) == 24
    assert sum((count - 100) ** 2 / 100 for count in orders.values()) < 49.7  # chi-squared, 23 degrees, p = 0.001
    start = shuffle("key", (10**10,), 1, 0, 2000) / 10**10
    assert np.histogram(start, 4, (0, 1))[0].min() > 440
    assert abs(np.corrcoef(start[1:], start[:-1])[0, 1]) < 0.07


def test_the_order_never_changes():
    """Stored runs continue in it."""
    assert shuffle("0/batch", (100, 1000), 5, 247, 4).tolist() == [332, 152, 76, 16]


def test_more_sections_continue_the_order_of_fewer():
    short = shuffle("key", (101, 250), 5, 0, 62)
    long = shuffle("key", (101, 250, 400), 5, 0, 99)
    assert long[:62].tolist() == short.tolist()
    assert sorted(long[:25]) == list(range(0, 100, 4))
    assert sorted(long) == list(range(0, 396, 4))


@pytest.fixture
def base(tmp_path):
    """A scenario with 900 training tokens that equal their offsets, of which a step reads 96."""
    np.save(tmp_path / "text.npy", np.arange(1000))
    workload = {**MODEL, "batch": 24, "corpus": f"file:{tmp_path}/text.npy"}
    return simdist.Scenario(steps=9, workload=workload, optimizer={"name": "sgd", "lr": 0.1})


def read_first_columns(scenario):
    task = build_task(scenario)
    count = scenario.accumulate
    slots = range(scenario.schedule.server_replicas * count, scenario.workers * count)
    places = product(range(1, scenario.steps + 1), slots)
    return torch.cat([task.worker_batch(slot, count, step)[0][:, 0] for step, slot in places]).tolist()


@pytest.mark.parametrize(
    "changes",
    [
        {"mesh.shards": 4, "workload.batch": 6},
        {"mesh.replicas": 2, "accumulate": 3, "workload.batch": 4},
        {"mesh.replicas": 3, "schedule.name": "fedavg", "accumulate": 2, "workload.batch": 6},
    ],
)
def test_one_epoch_repeats_no_window_on_any_mesh(base, changes):
    starts = read_first_columns(base)
    assert len(set(starts)) == 216
    assert {start % 4 for start in starts} == {0}
    assert read_first_columns(override(base, changes)) == starts
    assert read_first_columns(override(base, {"seed": 1})) != starts


def test_replacement_draws_each_window_independently(base):
    expected = torch.cat([sample_indices(0, "batch", step, 0, 24, 896) for step in range(1, 10)]).tolist()
    assert read_first_columns(override(base, {"workload.sampling": "replacement"})) == expected


def test_a_growing_batch_draws_its_further_examples_independently_and_counts_them(base, tmp_path):
    scenario = override(base, {"steps": 3, "schedule": {"name": "adadagrad", "eta": 1e-3, "max_batch": 48}})
    assert build_task(scenario).batch(1, 2)[0][:, 0].tolist() == sample_indices(0, "batch", 2, 24, 24, 896).tolist()
    assert simdist.run(scenario, tmp_path / "run", progress=False).summary["epochs"] == pytest.approx(5 * 96 / 900)


def make_model():
    return torch.nn.Linear(1, 1)


def make_data():
    return TensorDataset(torch.arange(100.0)[:, None], torch.zeros(100, 1))


@pytest.mark.parametrize("partition", [None, "iid"])
def test_a_dataset_is_read_once_per_epoch(base, partition):
    workload = {
        "name": "module",
        "model": make_model,
        "dataset": make_data,
        "loss": "torch.nn.functional:mse_loss",
        "batch": 5,
    }
    settings = {"workload": workload | {"partition": partition}, "mesh": {"replicas": 2}, "optimizer": base.optimizer}
    assert len(set(read_first_columns(simdist.Scenario(steps=9, **settings)))) == 90


@pytest.mark.parametrize(("count", "workers", "batch"), [(2, 4, 3), (3, 2, 4), (7, 2, 2), (5, 3, 5), (1, 2, 2)])
def test_each_data_shard_is_read_in_passes(count, workers, batch):
    """Shards need not divide the global batch, and can outnumber its examples."""
    lengths = 11 + 3 * np.arange(count)
    empty = np.zeros(0, np.int64)

    def read(workers, batch):
        held = range(1, 1 + workers)
        data = DataShards(lengths, "examples", 1, batch, 0, lambda x, *_: x, empty, empty, lambda: None, (), held, True)
        return np.concatenate([data.sample_own(slot, 1, step) for step, slot in product(range(1, 6 * count + 1), held)])

    offsets = read(workers, batch)
    assert offsets.tolist() == read(1, workers * batch).tolist()
    for shard, (start, length) in enumerate(zip(lengths.cumsum() - lengths, lengths.tolist(), strict=True)):
        own = offsets[(start <= offsets) & (offsets < start + length)] - start
        assert own.tolist() == shuffle(f"0/batch/{shard}", (length,), 1, 0, 6 * workers * batch).tolist()


def test_check_and_the_summary_state_the_epochs(base, tmp_path, capsys):
    scenario = override(base, {"steps": 15, "mesh.shards": 2, "evaluation.every": 0})
    assert "# data: 3.2 epochs of 900 tokens; 3 validation batches\n" in check_scenario(scenario)
    assert simdist.load(runner.run(scenario, tmp_path / "run")).summary["epochs"] == pytest.approx(3.2)
    printed = "".join(capsys.readouterr())
    assert "15, 3.2 epochs" in printed
    assert "3.2 epochs of the training data" in printed


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, None),
        ({"steps": 10}, "1.07 epochs of the training data"),
        ({"steps": 10, "workload.repeat": True}, None),
        ({"workload.partition": {"name": "document", "separator": 99, "shards": 2}}, "4.32 epochs of the smallest"),
    ],
)
def test_a_note_says_that_text_repeats(base, changes, expected):
    scenario = override(base, changes)
    notes = [note for note in build_job(scenario, build_task(scenario)).notes if "epochs" in note]
    assert [expected in note for note in notes] == [True] * bool(expected)


@pytest.mark.parametrize(
    ("training", "held_out", "context", "batches"),
    [(1000, 10**5, 64, 64), (8_092_000, 10**5, 64, 125), (1000, 10**5, 4, 256), (1000, 2113, 64, 5), (1000, 76, 64, 1)],
)
def test_the_default_validation_set_grows_with_the_corpus(base, tmp_path, training, held_out, context, batches):
    np.save(tmp_path / "train.npy", np.zeros(training, np.uint8))
    np.save(tmp_path / "val.npy", np.zeros(held_out, np.uint8))
    files = {"workload.corpus": f"file:{tmp_path}/train.npy", "workload.validation": f"file:{tmp_path}/val.npy"}
    assert len(build_task(override(base, {**files, "workload.context": context})).validation) == batches
