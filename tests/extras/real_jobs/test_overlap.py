"""On real gloo ranks, ``buckets`` and ``one_hop`` change when messages are sent, but neither updates nor bytes."""

from collections import Counter

import pytest
import torch
from torch import nn

from simdist.errors import InputError
from simdist.optim import OrthDion
from tests.extras.real_jobs import overlap_checks
from tests.extras.real_jobs.overlap_checks import BUCKETS, DEPTH, HARMLESS_LOOPS, RANK, SPOILING_LOOPS, WIDTH
from tests.extras.real_jobs.torchrun import run_torchrun

#: The longest chain of messages that depend on each other.
EXCHANGES = {"orth_dion": 2, "recipe": 2, "adamw": 1, "powersgd": 2}


@pytest.fixture(scope="module", params=["quick", pytest.param("all", marks=[pytest.mark.slow, pytest.mark.cover(0)])])
def ranks(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp("ranks")
    run_torchrun(4, overlap_checks.__file__, folder, request.param)
    return [torch.load(folder / f"{rank}.pt") for rank in range(4)]


def select(results, loops, buckets):
    """Return the results of these loops and numbers of buckets, of which there must be some."""
    selected = {key: found for key, found in results.items() if key[1] in loops and key[3] in buckets}
    assert selected
    return selected.items()


def sum_bytes(calls):
    return sum(size for _, size in calls)


def is_overlapped(found, step=-1):
    """Return whether a step sent nothing but its flags on the script's own process group."""
    own = [size for group, size in found["calls"][step] if group == found["main group"]]
    return len(own) == 1 and own[0] < 100 < sum_bytes(found["calls"][step])


@pytest.mark.slow
def test_updates_do_not_depend_on_the_schedule(ranks):
    for found in ranks:
        for (*run, buckets), result in found.items():
            expected = found[(*run, None)]["params"]
            torch.testing.assert_close(result["params"], expected, rtol=0, atol=1e-9, msg=f"{run}, {buckets} buckets")


@pytest.mark.slow
def test_a_bucket_has_one_collective_for_each_dependent_message(ranks):
    for (method, _, (replicas, _), buckets), found in select(ranks[0], ["plain"], [1, BUCKETS]):
        groups = [group for group, _ in found["calls"][-1]]
        counts = Counter(groups if buckets == 1 else [group for group in groups if group != found["main group"]])
        assert is_overlapped(found) == (buckets > 1)
        assert len(counts) == min(buckets, 2)
        if replicas == 2:
            assert max(counts.values()) == EXCHANGES[method] * buckets / len(counts)


@pytest.mark.slow
def test_replicas_issue_their_collectives_in_one_order(ranks):
    for key, found in ranks[0].items():
        orders = [[[group for group, _ in step] for step in one["calls"]] for one in (found, ranks[2][key])]
        assert orders[0] == orders[1], key


@pytest.mark.slow
def test_replicas_send_the_closed_form_although_the_matrices_do_not_divide(ranks):
    numbers = DEPTH * (2 * WIDTH * RANK + WIDTH) + 2 * 32 * WIDTH
    results = {key: found for key, found in ranks[0].items() if key[0] == "orth_dion"}
    for (_, _, (replicas, shards), buckets), found in select(results, ["plain"], [None, 1, BUCKETS]):
        flags = 4 if buckets == BUCKETS else 0
        assert sum_bytes(found["calls"][-1]) == 2 * (replicas - 1) / replicas * (8 * numbers / shards + flags)


@pytest.mark.slow
def test_a_loop_that_spoils_the_overlap_is_told_once_and_then_sends_nothing_twice(ranks):
    for key, found in select(ranks[3], SPOILING_LOOPS, [BUCKETS]):
        assert [text.partition(":")[0] for text in found["warnings"]] == ["buckets"], key
        assert [group for group, _ in found["calls"][-1]] == [found["main group"]] * EXCHANGES["recipe"], key


@pytest.mark.slow
def test_a_zero_gradient_sends_the_usual_messages(ranks):
    for _, found in select(ranks[0], ["zero gradient"], [BUCKETS]):
        assert found["calls"][2] == found["calls"][1]


@pytest.mark.slow
def test_other_loops_keep_the_overlap(ranks):
    for key, found in select(ranks[0], HARMLESS_LOOPS, [BUCKETS]):
        assert is_overlapped(found), key
        assert not [text for text in found["warnings"] if text.startswith("buckets")], key


@pytest.mark.parametrize("buckets", [0, -1, 2.0, True, "8"])
def test_the_number_of_buckets_is_a_positive_integer(buckets):
    with pytest.raises(InputError, match=f"buckets: got {buckets!r}"):
        OrthDion(nn.Linear(4, 4), lr=0.1, rank=1, buckets=buckets)
