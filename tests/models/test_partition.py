"""``workload.partition``: spellings, and the division of corpora and datasets."""

import json
from dataclasses import replace

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import torch
from torch.utils.data import ConcatDataset, Subset, TensorDataset

from simdist import Scenario
from simdist._src.models import Partition
from simdist._src.models.byte_gpt import ByteGPT
from simdist._src.models.data.corpus import tokenize_corpus
from simdist._src.models.data.corpus_loading import load_corpus
from simdist._src.models.data.dataset_partition import split_dataset
from simdist._src.models.data.shard_assignment import assign_items, encode_groups
from simdist._src.models.data.windows import WindowSampler
from simdist._src.runs.scenario.overrides import override
from simdist.errors import InputError

CPU = torch.device("cpu")
BASE = {"workload": {"name": "byte_gpt"}, "optimizer": {"name": "adamw", "lr": 0.01}, "steps": 1}
ROWS = [{"text": f"<{i:03}>" * (1 + i % 4), "Source": "abcd"[i % 4], "meta": {"by": i % 5}} for i in range(200)]
LABELS = torch.arange(120) % 4


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, None),
        ({"": "none"}, None),
        ({"": "dirichlet"}, Partition(name="dirichlet", alpha=0.5)),
        ({"": {"name": "dirichlet", "alpha": 0.1, "by": "x"}}, Partition(name="dirichlet", alpha=0.1, field="x")),
        ({".alpha": 0.1}, Partition(name="dirichlet", alpha=0.1)),
        ({".alpha": 0.1, "": "dirichlet"}, Partition(name="dirichlet", alpha=0.1)),
        ({"": "by_file"}, Partition(name="file")),
        ({"": "by-documents"}, Partition(name="document")),
    ],
)
def test_spellings(changes, expected):
    scenario = override(Scenario.from_dict(BASE), {f"workload.partition{key}": x for key, x in changes.items()})
    assert scenario.workload.partition == expected
    assert Scenario.from_dict(scenario.to_dict()) == scenario
    assert override(scenario, {"workload.partition": "iid"}).workload == ByteGPT(partition="iid")


@pytest.mark.parametrize("value", ["dirichlt", {"name": "iid", "alpha": 1}, {"alpha": 0}, {"alpha": 1, "shards": 0}])
def test_invalid_settings_name_the_key(value):
    with pytest.raises(InputError, match=r"workload\.partition"):
        override(Scenario.from_dict(BASE), {"workload.partition": value})


# -- corpora ----------------------------------------------------------------------------------------------------------


def write_corpus(folder, kind):
    if kind == "jsonl":
        (folder / "rows.jsonl").write_text("\n".join(map(json.dumps, [{"text": None}, *ROWS])))
    elif kind == "parquet":
        pq.write_table(pa.Table.from_pylist(ROWS), folder / "rows.parquet")
    elif kind == "text":
        (folder / "book.txt").write_text("\n\n".join(row["text"] for row in ROWS))
    elif kind == "tokens":
        np.save(folder / "tokens.npy", np.where(np.arange(2000) % 10 == 9, 0, np.arange(2000) + 1))
    else:
        for i, row in enumerate(ROWS[:40]):
            (folder / "all" / row["Source"]).mkdir(parents=True, exist_ok=True)
            (folder / "all" / row["Source"] / f"{i}.txt").write_text(row["text"] * 3)


def divide(folder, settings, count=3, context=0, seed=0, tokenize=None):
    partition = Partition.model_validate(settings)
    corpus = load_corpus(f"file:{folder}", partition=partition)
    corpus = corpus if tokenize is None else tokenize_corpus(corpus, tokenize)
    return corpus, WindowSampler(corpus, context, 4, seed, CPU).split_data(partition, count, lambda x: x.numpy())


def read_all(shards):
    return np.split(shards.read(np.arange(shards.lengths.sum()), 0, 1).ravel(), np.cumsum(shards.lengths)[:-1])


def list_documents(tokens):
    text = tokens.astype(np.uint8).tobytes().decode()
    return {i for i in range(len(ROWS)) if f"<{i:03}>" in text}


@pytest.mark.slow
@pytest.mark.cover(11)
@pytest.mark.parametrize(
    ("kind", "settings", "by", "whole"),
    [
        ("jsonl", {"name": "iid"}, "source", len(ROWS)),
        ("jsonl", {"name": "document"}, "source", len(ROWS)),
        ("jsonl", {"name": "source"}, "source", 4),
        ("jsonl", {"name": "source", "field": "meta.by"}, "meta.by", 5),
        ("parquet", {"name": "source", "field": "meta.by"}, "meta.by", 5),
        ("parquet", {"alpha": 1}, "source", len(ROWS)),
        ("files", {"name": "file"}, "file", len(ROWS)),
        ("files", {"name": "document"}, "folder", len(ROWS)),
        ("files", {"name": "source"}, "folder", 4),
        ("files", {"alpha": 1}, "folder", None),
        ("text", {"name": "document"}, "file", len(ROWS)),
        ("text", {"name": "document", "separator": "\n\n"}, "file", len(ROWS)),
        ("tokens", {"name": "iid"}, "file", None),
        ("tokens", {"name": "document", "separator": 0}, "file", None),
    ],
)
def test_text_shards_are_the_training_split_with_whole_pieces(tmp_path, kind, settings, by, whole):
    write_corpus(tmp_path, kind)
    corpus, shards = divide(tmp_path, settings)
    parts, record = read_all(shards), shards.describe()
    assert np.array_equal(np.sort(np.concatenate(parts)), np.sort(corpus.training.tokens.numpy()))
    assert corpus.digest == load_corpus(f"file:{tmp_path}").digest
    assert record["by"] == by
    assert [sum(shard["shares"]) for shard in record["shards"]] == pytest.approx([1] * 3, abs=1e-4)
    assert divide(tmp_path, settings)[1].describe() == record
    assert divide(tmp_path, {**settings, "seed": 0}, seed=1)[1].describe() == record
    assert len({divide(tmp_path, settings, seed=seed)[1].describe()["sha256"] for seed in range(3)}) > 1
    if whole:
        held = [{i % whole for i in list_documents(part)} for part in parts]
        assert all(held)
        assert sum(map(len, held)) == len(set().union(*held))


def test_windows_cover_their_shard_and_stay_inside_it(tmp_path):
    write_corpus(tmp_path, "tokens")
    settings = {"name": "document", "separator": 0}
    parts, shards = read_all(divide(tmp_path, settings, 60)[1]), divide(tmp_path, settings, 60, context=12)[1]
    drawn = {tuple(window) for step in range(60) for window in shards.sample(7, 0, step)}
    assert drawn == {tuple(window) for window in np.lib.stride_tricks.sliding_window_view(parts[7], 13)}
    assert len(drawn) == shards.sizes[7]


def test_tokenized_shards_hold_the_same_documents(tmp_path):
    write_corpus(tmp_path, "jsonl")
    _, text = divide(tmp_path, {"name": "source"})
    _, tokens = divide(tmp_path, {"name": "source"}, tokenize=lambda x: np.array([*x[0].replace("\n", "").encode()]))
    assert [*map(list_documents, read_all(tokens))] == [*map(list_documents, read_all(text))]
    assert tokens.unit == "tokens"
    assert (tokens.lengths < text.lengths).all()


@pytest.mark.parametrize(
    ("kind", "settings", "context", "named"),
    [
        ("text", {"name": "file"}, 0, "only 1 "),
        ("text", {"name": "dirichlet"}, 0, "book.txt"),
        ("text", {"name": "iid"}, 1000, "1001"),
        ("jsonl", {"name": "dirichlet", "field": "topic"}, 0, "'topic'"),
        ("parquet", {"name": "dirichlet", "field": "topic"}, 0, "Source, meta"),
        ("tokens", {"name": "document"}, 0, "separator"),
        ("tokens", {"name": "document", "separator": 50256}, 0, "50256"),
    ],
)
def test_text_that_cannot_fill_the_shards_is_rejected(tmp_path, kind, settings, context, named):
    write_corpus(tmp_path, kind)
    with pytest.raises(InputError, match=rf"workload\.partition.*{named}"):
        divide(tmp_path, settings, context=context)


# -- datasets ---------------------------------------------------------------------------------------------------------


class Images:
    """Has its labels in an attribute, like torchvision's datasets, so that examples need not be loaded."""

    targets = LABELS.tolist()

    def __len__(self):
        return len(LABELS)

    def __getitem__(self, index):
        assert index == 0
        return 0.5, 0


def split(dataset, settings, count=4, batch=2):
    training = np.arange(10, len(dataset))
    partition = Partition.model_validate(settings)
    return split_dataset(dataset, training, partition, count, batch=batch, seed=0, load=lambda at, *_: training[at])


@pytest.mark.parametrize(
    ("dataset", "field"),
    [
        (TensorDataset(torch.zeros(120), LABELS), None),
        (TensorDataset(torch.zeros(120), LABELS[:, None].float()), None),
        (TensorDataset(torch.zeros(120), torch.eye(4)[LABELS]), None),
        (TensorDataset(LABELS, torch.zeros(120)), 0),
        ([(0.5, label) for label in LABELS], None),
        ([{"x": 0.5, "labels": label} for label in LABELS], None),
        ([{"y": 0.5, "info": {"site": f"s{label}"}} for label in LABELS], "info.site"),
        (Images(), None),
        (Images(), "targets"),
        ([{"source": "a", "label": label} for label in LABELS], None),
        (Subset(Images(), [*range(4, 120), *range(4)]), None),
    ],
)
def test_labels_are_found(dataset, field):
    parts = read_all(split(dataset, {"name": "label", "field": field}))
    assert sorted(np.concatenate(parts)) == [*range(10, 120)]
    assert sorted(LABELS[part].unique().tolist() for part in parts) == [[0], [1], [2], [3]]


def test_the_parts_of_a_concatenation_are_its_sources():
    parts = read_all(split(ConcatDataset([TensorDataset(LABELS, LABELS)] * 4), {"name": "file"}))
    assert sorted(np.unique(part // 120).tolist() for part in parts) == [[0], [1], [2], [3]]


def test_regression_targets_allow_only_partitions_without_labels():
    dataset = TensorDataset(torch.zeros(50), torch.arange(50) / 7)
    assert split(dataset, {"name": "iid"}).sizes == split(dataset, {"name": "document"}).sizes == (10,) * 4
    with pytest.raises(InputError, match=r"workload\.partition\.field"):
        split(dataset, {"name": "dirichlet"})


@pytest.mark.parametrize(("count", "minimum"), [(8, 10), (50, 2), (110, 1)])
def test_a_tiny_alpha_leaves_no_shard_empty(count, minimum):
    shards = split(TensorDataset(LABELS, LABELS), {"alpha": 1e-6}, count)
    assert min(shards.sizes) == minimum
    assert sorted(np.concatenate(read_all(shards))) == [*range(10, 120)]
    assert len(shards.notes) == 1


@pytest.mark.parametrize("count", [3, 4, 20])
def test_the_global_batch_does_not_depend_on_the_mesh(count):
    def draw(workers, micros, batch, step):
        shards = replace(split(TensorDataset(LABELS), {"name": "iid"}, count, batch), workers=range(workers))
        chosen = [shards.select_shards(slot, micros, step) for slot in range(workers * micros)]
        return np.concatenate(chosen), np.concatenate([shards.sample(x, at, step) for at, x in enumerate(chosen)])

    assert np.array_equal(draw(4, 1, 2, 1), draw(1, 2, 4, 1))
    assert {shard for step in range(20) for shard in draw(1, 1, 8, step)[0]} == {*range(count)}


# Means and standard errors from DirichletPartitioner(5, "y", alpha, min_partition_size=0, seed=s) of flwr-datasets
# 0.6.1, for 10 classes of 200 examples and s below 400 (alpha 0.1) or 100. The statistics are those of the test.
FLOWER = {
    0.1: ([0.806, 0.4892, 0.5989], [0.0027, 0.008, 0.0023]),
    1.0: ([0.4549, 0.2402, 0.309], [0.0034, 0.0088, 0.0034]),
    10.0: ([0.2758, 0.0831, 0.1035], [0.0011, 0.0027, 0.0012]),
}


@pytest.mark.slow
@pytest.mark.external
@pytest.mark.parametrize("alpha", FLOWER)
def test_dirichlet_matches_flower(alpha):
    groups, rows = encode_groups("y", np.repeat(range(10), 200).tolist()), []
    for seed in range(100):
        owners, _ = assign_items(Partition(name="dirichlet", alpha=alpha), 5, seed, np.ones(2000, np.int64), groups)
        counts = np.bincount(10 * owners + groups.codes, minlength=50).reshape(5, 10)
        sizes = counts.sum(1, keepdims=True)
        # The largest share of a class, the spread of the sizes, and the total variation from uniform labels.
        rows.append([counts.max(0).mean() / 200, sizes.std() / 400, np.abs(counts - sizes / 10).sum() / 4000])
    mean, error = FLOWER[alpha]
    assert (np.abs(np.mean(rows, 0) - mean) < 3.5 * np.hypot(error, np.std(rows, 0) / 10)).all()


def test_a_list_is_divided_by_a_field_that_its_first_example_lacks():
    rows = [{}, {"source": "a"}, {"source": "b"}] * 2
    shards = split_dataset(rows, np.arange(6), Partition(name="source"), 3, batch=1, seed=0, load=None)
    assert sorted(shards.owners[:3]) == [0, 1, 2]
    assert [*shards.owners[:3]] == [*shards.owners[3:]]
