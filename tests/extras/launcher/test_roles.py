"""Which ranks stand for those that did not run with ``--shapes-only``."""

import pytest

from simdist._src.extras.launcher.protocol import Call, ScriptSpec
from simdist._src.extras.launcher.shapes.roles import MissingRanksError, RankTrace, Roles
from simdist._src.extras.launcher.shapes.sample import RankSample, fill_absent

WORLD = tuple(range(8))


def make_call(op, size=4, peer=0, **fields):
    return Call(0, op, "workers", WORLD, "float32", (size,), (size,), peer, **fields)


def assign(calls, groups=(WORLD,)):
    traces = {rank: RankTrace([], own) for rank, own in calls.items()}
    return Roles(len(WORLD), traces, dict.fromkeys(calls, groups))


def list_missing(*args):
    with pytest.raises(MissingRanksError) as raised:
        assign(*args)
    return raised.value.ranks


def test_a_rank_copies_the_nearest_earlier_one_except_rank_0():
    roles = assign({rank: [make_call("all_reduce"), None] for rank in (0, 2, 5, 7)})
    assert [roles.sources[rank] for rank in WORLD] == [0, 2, 2, 2, 2, 5, 5, 7]
    assert roles.peers == {(0, 2, 5, 7)}


def test_a_pipeline_is_copied_as_a_whole():
    calls = {rank: [make_call("receive" if rank % 2 else "send", peer=rank ^ 1)] for rank in (0, 1, 6, 7)}
    assert [assign(calls).sources[rank] for rank in WORLD] == [0, 1, 6, 7, 6, 7, 6, 7]


@pytest.mark.parametrize("last", [[make_call("all_reduce", 5)], [make_call("all_reduce"), None], []])
def test_all_ranks_of_a_role_must_run_if_two_differ(last):
    assert list_missing({0: [make_call("all_reduce")], 1: [make_call("all_reduce")], 7: last}) == list(WORLD)


def test_a_root_and_a_member_of_another_group_must_run():
    assert list_missing({rank: [make_call("reduce", peer=3)] for rank in (0, 1, 7)}) == [3]
    assert list_missing({rank: [] for rank in (0, 1, 7)}, (WORLD, (4, 5))) == [4]


def test_ranks_that_created_other_groups_determine_nothing():
    with pytest.raises(MissingRanksError) as raised:
        Roles(8, dict.fromkeys((0, 7), RankTrace([], [])), {0: [WORLD], 7: [WORLD, (6, 7)]})
    assert raised.value.ranks == list(WORLD)


@pytest.mark.parametrize(
    ("call", "needed"),
    [
        (make_call("all_reduce"), []),
        (make_call("broadcast", peer=4), [4]),
        (make_call("broadcast", peer=4, placeholder=1.0), []),
        (make_call("send", peer=5), [5]),
        (make_call("receive", peer=None), [2, 3, 4, 5, 6]),
    ],
)
def test_a_call_starts_the_ranks_without_which_it_has_no_result(call, needed):
    sample = RankSample(ScriptSpec("train.py", (), 8))
    assert sample.take_wanted({}) == [0, 1, 7]
    sample.add_call(0, call)
    assert sample.take_wanted({}) == needed


def test_at_most_64_ranks_run_unless_the_user_names_them():
    sample = RankSample(ScriptSpec("train.py", (), 65))
    sample.require(range(2, 63), "a reason")
    assert len(sample.take_wanted({})) == 64
    sample.require(None, "another reason")
    with pytest.raises(MissingRanksError, match="another reason"):
        sample.take_wanted({})


def test_an_absent_rank_contributes_what_its_predecessor_does():
    assert fill_absent({0: "a", 2: "b", 5: "c"}, 7) == list("abbbbcc")
