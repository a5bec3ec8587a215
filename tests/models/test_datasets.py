"""User datasets: loading, validation, and random numbers seeded by each example's position in the run."""

from __future__ import annotations

import itertools
import re
from typing import Any

import pytest
import torch
from torch import Tensor
from torch.utils.data import default_collate

from simdist._src.base.errors import InputError, RunError
from simdist._src.models.data.dataset_batching import DatasetBatches
from simdist.workloads import ModuleWorkload
from tests.models import user_datasets as user

CPU = torch.device("cpu")


def data(dataset: Any, **changes: Any) -> DatasetBatches:
    settings: dict[str, Any] = {
        "seed": 0,
        "batch": 4,
        "take": None,
        "collate": default_collate,
        "dtype": torch.float32,
        "device": CPU,
        "validation_fraction": 0.2,
        "validation_batches": 16,
    }
    return DatasetBatches(dataset, "data.py:make", **{**settings, **changes})


def same(one: Any, other: Any) -> bool:
    return all(torch.equal(x, y) for x, y in zip(one, other, strict=True))


@pytest.mark.slow
def test_a_transform_in_getitem_counts() -> None:
    """Also of a class derived from TensorDataset; a plain TensorDataset is what its tensors are."""
    one, other = data(user.scaled()), data(user.scaled_before())
    assert all(same(one.batch(slot, 1), other.batch(slot, 1)) for slot in range(4))
    assert all(same(x, y) for x, y in zip(one.validation, other.validation, strict=True))


@pytest.mark.slow
def test_a_list_of_items_is_a_dataset() -> None:
    items = [user.Items()[i] for i in range(user.COUNT)]
    assert same(data(items).batch(1, 2), data(user.Items()).batch(1, 2))


@pytest.mark.slow
def test_an_iterable_dataset_is_read_once_in_order() -> None:
    for stream in (user.Stream(), user.generator()):
        assert same(data(stream).batch(1, 2), data(user.Items()).batch(1, 2))
    first = data(user.Endless(), take=40)
    assert first.examples == 32
    assert same(first.batch(0, 1), data(user.Endless(), take=40).batch(0, 1))


@pytest.mark.slow
@pytest.mark.parametrize("make", [user.Jittered, user.RarelyJittered])
def test_random_items_are_keyed_by_their_place_in_the_step(make: Any) -> None:
    """Two slots of 4 see what one of 8 does; another step and another seed do not."""
    few, many = data(make()), data(make(), batch=8)
    for step in range(1, 6):
        parts = [torch.cat(pair) for pair in zip(few.batch(2, step), few.batch(3, step), strict=True)]
        assert same(parts, many.batch(1, step))
    assert same(few.batch(0, 1), data(make()).batch(0, 1))
    if make is user.Jittered:
        whole = few.batch(0, 1)[0]
        assert not torch.equal(whole.frac(), torch.zeros_like(whole))
        assert not same(few.batch(0, 1), data(make(), seed=1).batch(0, 1))


@pytest.mark.slow
@pytest.mark.parametrize("which", range(4))
def test_a_generator_of_ones_own_is_found_however_seldom_it_shows(which: int) -> None:
    """Its draws depend on who asked before: on the number of workers."""
    with pytest.raises(InputError, match=r"data\.py:make.*own random generator"):
        data(user.seldom_own()[which])


@pytest.mark.slow
def test_a_collation_is_held_to_what_examples_are() -> None:
    with pytest.raises(InputError, match=r"collate.*own random generator"):
        data(user.Items(), collate=user.noisy)
    counted = itertools.count()
    with pytest.raises(InputError, match="collated batch differs"):
        data(user.Items(), collate=lambda items: torch.full((len(items),), float(next(counted))))
    one, other = data(user.Items(), collate=user.masked), data(user.Items(), collate=user.masked)
    assert same(one.batch(2, 3), other.batch(2, 3))
    assert not same(one.batch(2, 3), one.batch(2, 4))


def test_a_generator_that_is_seeded_by_the_example_is_fine() -> None:
    few, many = data(user.Reseeded()), data(user.Reseeded(), batch=8)
    parts = [torch.cat(pair) for pair in zip(few.batch(2, 1), few.batch(3, 1), strict=True)]
    assert same(parts, many.batch(1, 1))


@pytest.mark.slow
def test_examples_that_change_in_the_course_of_a_run_fail_it() -> None:
    found = data(user.Curriculum())

    def train() -> None:
        for step in range(1, 1_000):
            found.batch(0, step)

    with pytest.raises(RunError, match=r"example \d+ changed.*step \d+"):
        train()


@pytest.mark.slow
def test_items_are_asked_for_as_a_data_loader_does() -> None:
    loader = torch.utils.data.DataLoader(user.Several(), batch_size=user.COUNT)
    (inputs, _) = next(iter(loader))
    drawn = data(user.Several()).batch(0, 1)[0]
    assert set(drawn[:, 0].tolist()) <= set(inputs[:, 0].tolist())
    assert drawn[:, 0].remainder(2).count_nonzero() == 0


@pytest.mark.slow
def test_examples_of_one_buffer_keep_their_values() -> None:
    assert same(data(user.OneBuffer()).batch(1, 2), data(user.Items()).batch(1, 2))


@pytest.mark.slow
def test_a_mapping_of_any_kind_is_a_batch() -> None:
    batch = data(user.Items(), collate=user.encoded).batch(0, 1)
    assert type(batch) is dict
    assert batch["inputs"].shape == (4, 4)


@pytest.mark.slow
def test_validation_examples_are_fixed_and_never_trained_on() -> None:
    one, other = data(user.Items()), data(user.Items(), seed=5, batch=3)
    assert all(same(x, y) for x, y in zip(one.validation, other.validation, strict=True))
    assert [len(x) for x, _ in one.validation] == [12]
    held_out = {float(row[0]) for x, _ in one.validation for row in x}
    drawn = {float(row[0]) for step in range(100) for row in one.batch(0, step)[0]}
    assert len(drawn) == one.examples == 48
    assert not held_out & drawn


@pytest.mark.slow
def test_dicts_and_nests_are_collated_as_by_a_data_loader() -> None:
    batch = data(user.Dicts()).batch(0, 1)
    assert batch["inputs"].shape == (4, 3)
    assert batch["labels"].dtype == torch.int64
    assert batch["id"][0].startswith("item ")
    (inputs, masks), labels = data(user.Nested()).batch(0, 1)
    assert masks["mask"].dtype == torch.bool
    assert len(inputs) == len(labels) == 4


def test_floating_point_numbers_are_brought_to_the_runs_format_and_that_is_said() -> None:
    doubles = data(user.Doubles())
    assert doubles.batch(0, 1)[0].dtype == torch.float32
    (note,) = doubles.notes
    assert re.search(r"'data\.py:make'.*float64.*float32", note)
    assert not data(user.Items(), dtype=torch.float64).notes


@pytest.mark.slow
def test_the_hash_is_of_what_the_items_are() -> None:
    assert data(user.Items()).sha256() == data(user.Items(), seed=3, batch=1).sha256()
    assert data(user.Jittered()).sha256() == data(user.Jittered()).sha256()
    hashes = {data(make()).sha256() for make in (user.Items, user.Jittered, user.Dicts, user.scaled)}
    assert len(hashes) == 4


@pytest.mark.slow
def test_examples_of_several_sizes_need_a_collation_to_one() -> None:
    with pytest.raises(InputError, match=r"not collate.*workload\.collate"):
        data(user.Ragged())
    assert data(user.Ragged(), collate=user.padded).batch(0, 1)[0].shape == (4, 4)


def test_an_example_that_differs_is_named_before_the_run() -> None:
    with pytest.raises(InputError, match=r"example 41 .*stack.*\[1, 4\] float32"):
        data(user.RaggedLater()).sha256()


@pytest.mark.slow
def test_collated_batches_may_differ_in_shape() -> None:
    found = data(user.Ragged(), collate=user.to_longest, batch=1)
    assert len({found.batch(0, step)[0].shape for step in range(40)}) > 1


@pytest.mark.slow
def test_a_dataset_that_fails_is_named_with_the_example() -> None:
    with pytest.raises((InputError, RunError), match=r"\[41\].*OSError: image 41\.png is truncated"):
        data(user.Breaks()).sha256()


@pytest.mark.parametrize(
    ("dataset", "changes", "message"),
    [
        (user.number(), {}, r"returned int.*__getitem__"),
        (user.empty(), {}, "empty dataset"),
        (user.two(), {}, r"2 examples.*validation_fraction 0\.2.* 5 examples"),
        (user.OwnGenerator(), {}, r"example 0 differs.*generator"),
        (user.Items(), {"take": 3}, r"workload\.examples: got 3 .*length"),
        (user.Stream(), {"take": 99}, r"workload\.examples: got 99.* 60 examples"),
        ([None] * 20, {}, "do not collate"),
        (["text"] * 20, {}, r"returned str.*tensors"),
        (user.Items(), {"collate": lambda items: {"x": 1}}, r"workload\.collate returned dict.*tensors"),
        (
            torch.utils.data.DataLoader(user.Items(), batch_size=3),
            {},
            r"DataLoader.*loader\.dataset.*workload\.batch.*workload\.collate",
        ),
        ({"train": user.Items(), "test": user.Items()}, {}, r"dict.*train, test.*data\['train'\]"),
        ({"x": torch.zeros(60, 3), "y": torch.zeros(60)}, {}, r"dict.*x, y.*TensorDataset"),
        ((torch.zeros(60, 3), torch.zeros(60)), {}, "2 arrays.*60 rows.*TensorDataset"),
    ],
)
def test_what_is_no_dataset_is_refused(dataset: Any, changes: dict[str, Any], message: str) -> None:
    with pytest.raises(InputError, match=message):
        data(dataset, **changes)


def test_an_endless_one_must_say_how_much_is_wanted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("simdist._src.models.data.dataset_items.MAX_ITERABLE_EXAMPLES", 500)
    with pytest.raises(InputError, match=r"500 examples.*workload\.examples"):
        data(user.Endless())


def test_pictures_and_texts_are_hashed_without_their_addresses() -> None:
    class Picture:
        def tobytes(self) -> bytes:
            return b"pixels"

    def collate(items: list[Any]) -> Tensor:
        return torch.zeros(len(items))

    hashes = {data([Picture() for _ in range(20)], collate=collate).sha256() for _ in range(3)}
    assert len(hashes) == 1


def linear() -> torch.nn.Module:
    return torch.nn.Linear(3, 2)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("validation", "batches", "expected"),
    [
        (user.Endless, 2, ["validation stops after the first 16 examples"]),
        (user.generator, 2, ["validation stops after the first 16 examples"]),
        (user.Stream, 8, []),
        (user.Items, 2, ["validation uses 16 of 60 examples"]),
    ],
)
def test_a_validation_set_that_is_cut_gets_a_note(validation: Any, batches: int, expected: list[str]) -> None:
    loss = "torch.nn.functional:cross_entropy"
    workload = ModuleWorkload(
        model=linear, loss=loss, dataset=user.Items, validation=validation, validation_batches=batches
    )
    notes = workload.build(0, torch.float32, CPU).notes
    assert [note.partition(";")[0] for note in notes if note.startswith("validation")] == expected
