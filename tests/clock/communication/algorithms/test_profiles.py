"""Algorithm selection: profiles match their libraries, ``auto`` picks the fastest, and settings are validated."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from simdist._src.clock.communication.algorithms import (
    OPS,
    DoubleBinaryTree,
    GroupShape,
    Plan,
    Ring,
    TwoLevel,
    collectives,
    collectives_named,
)
from simdist._src.clock.communication.algorithms.auto import CANDIDATES
from simdist._src.clock.communication.algorithms.gloo import GlooDirect, GlooPair, GlooRing, compute_gloo_offsets
from simdist._src.clock.network.builtin_topologies.star import Star
from simdist._src.clock.network.flow_simulator import drain
from simdist.errors import InputError
from tests.clock.communication.algorithms.catalogue import REGISTERED
from tests.clock.communication.algorithms.invariants import deliver, sent_and_received

PROFILES = [name for name, kind in collectives.items() if not issubclass(kind, Plan)]
KiB, MiB = 1024, 1024 * 1024


def alone(plan: Plan) -> float:
    raise AssertionError("this profile does not look at the network")


def chosen(profile: str, op: str, payload: int, members: int) -> str:
    return collectives_named(profile).choose(op, payload, GroupShape.flat(members), 0, alone).name


def by_messages(op: str, payload: int, members: int) -> dict[str, float]:
    """A toy network: each round costs 5 and its longest message."""
    return {
        plan.name: sum(
            repeat * (5 + max(size for *_, size in messages))
            for messages, repeat in plan.rounds(op, payload, members)
            if messages
        )
        for plan in (one.on(GroupShape.flat(members)) for one in CANDIDATES)
    }


@pytest.mark.slow(quick=2)
@pytest.mark.parametrize("profile", PROFILES)
@settings(max_examples=25)
@given(
    op=st.sampled_from(OPS), payload=st.integers(0, 600), scale=st.sampled_from([1, 1000]), islands=st.integers(1, 4)
)
def test_whatever_a_profile_chooses_delivers(profile: str, op: str, payload: int, scale: int, islands: int) -> None:
    shape = GroupShape(9, tuple(member % islands for member in range(9)))
    plan = collectives_named(profile).choose(op, payload * scale, shape, 0, lambda plan: float(len(plan.name)))
    deliver(op, payload, 9, 0, plan.phases(op, payload, 9, 0))
    sent, _ = sent_and_received(plan.rounds(op, payload, 9), 9)
    assert sent == plan.sent(op, payload, 9)


# -- auto -----------------------------------------------------------------------------------------------------------


def test_auto_knows_every_plan() -> None:
    assert sorted(plan.name for plan in CANDIDATES) == sorted(REGISTERED)


@settings(max_examples=25)
@given(op=st.sampled_from(OPS), payload=st.integers(0, 3000), members=st.integers(1, 9))
def test_auto_takes_the_cheapest_and_the_first_of_equals(op: str, payload: int, members: int) -> None:
    costs = by_messages(op, payload, members)
    plan = collectives_named("auto").choose(
        op, payload, GroupShape.flat(members), 0, lambda plan: float(costs[plan.name])
    )
    assert plan.name == next(name for name, cost in costs.items() if cost == min(costs.values()))


def test_auto_prices_no_schedule_twice() -> None:
    priced: list[Plan] = []

    def seconds(plan: Plan) -> float:
        priced.append(plan)
        return 1.0

    collectives_named("auto").choose("all_to_all", 800, GroupShape.flat(8), 0, seconds)
    schedules = {plan.rounds("all_to_all", 800, 8) for plan in priced}
    assert len(schedules) == len(priced) < len(CANDIDATES)


# -- gloo -----------------------------------------------------------------------------------------------------------


def test_gloo_scatters_by_a_whole_all_reduce() -> None:
    """What ProcessGroupGloo does for ``reduce_scatter_tensor``: twice the bytes of a ring's reduce-scatter."""
    gloo = collectives_named("gloo")
    scatter = gloo.choose("reduce_scatter", 800, GroupShape.flat(4), 0, alone)
    reduce = gloo.choose("all_reduce", 800, GroupShape.flat(4), 0, alone)
    assert scatter.rounds("reduce_scatter", 800, 4) == reduce.rounds("all_reduce", 800, 4)
    assert scatter.total_sent("reduce_scatter", 800, 4) == 2 * Ring().total_sent("reduce_scatter", 800, 4)


def test_gloo_s_root_sends_all_its_copies_at_once() -> None:
    tree = collectives_named("gloo").choose("broadcast", 100, GroupShape.flat(8), 0, alone)
    assert tree.rounds("broadcast", 100, 8) == (
        (((1, 0, 0), (2, 0, 0), (4, 0, 0)), 1),
        (((0, 1, 100), (0, 2, 100), (0, 4, 100)), 1),
        (((1, 3, 100), (1, 5, 100), (2, 6, 100)), 1),
        (((3, 7, 100),), 1),
    )


@given(payload=st.integers(0, 10 * MiB), members=st.integers(2, 64))
def test_gloo_cuts_whole_numbers_and_leaves_the_rest_to_the_last(payload: int, members: int) -> None:
    sizes = np.diff(compute_gloo_offsets(payload, members)).tolist()
    assert sum(sizes) == payload
    assert sizes == sorted(sizes, reverse=True)
    full = [size for size in sizes if size == sizes[0]]
    assert len([size for size in sizes[len(full) :] if size]) <= 1, "only one chunk is cut short"


def test_gloo_s_only_empty_messages_say_that_a_receiver_is_ready() -> None:
    """Of four bytes only one member has any to pass on; before each pass everybody tells its sender to go on."""
    plan = collectives_named("gloo").choose("all_reduce", 4, GroupShape.flat(4), 0, alone)
    ready = ((0, 1, 0), (1, 2, 0), (2, 3, 0), (3, 0, 0))
    rounds = [messages for messages, repeat in plan.rounds("all_reduce", 4, 4) for _ in range(repeat)]
    assert [len(messages) for messages in rounds] == [4, 1, 1, 1, 4, 1, 1, 1]
    assert rounds[0] == rounds[4] == ready


@given(payload=st.integers(0, 10**6))
def test_a_late_member_s_all_gather_of_two_takes_three_halves(payload: int) -> None:
    first, second = GlooPair().rounds("all_gather", payload, 2)
    assert [message[:2] for message in first[0]] == [(0, 1), (1, 0)]
    assert [message[:2] for message in second[0]] == [(1, 0)]
    times = [max(size for *_, size in messages) for messages, _ in (first, second)]
    assert abs(sum(times) - payload * 3 / 4) <= 2


@pytest.mark.parametrize("members", range(2, 12))
def test_a_late_member_hears_the_nearer_half_afterwards(members: int) -> None:
    """Its words to them stand behind its data: (n - 1 + n // 2) messages' time on alike links, not n - 1."""
    (first, _), (second, _) = GlooDirect().rounds("all_to_all", 100 * members, members)
    assert second == tuple((source, 0, 100) for source in range(1, members // 2 + 1))
    star = Star(bandwidth=8e6, latency=0).network(members)
    seconds = [
        drain(star.sharing, [star.route(*message[:2]) for message in messages], [size for *_, size in messages]).max()
        for messages in (first, second)
    ]
    assert seconds == pytest.approx([(members - 1) * 1e-4, members // 2 * 1e-4])


@pytest.mark.parametrize(("op", "members"), [("all_to_all", 4), ("all_gather", 2)])
def test_gloo_s_words_cross_on_a_long_way(op: str, members: int) -> None:
    """And whether they do is asked of the network; nothing else is."""
    plans = [
        collectives_named(f"gloo(apart={apart}, barrier=true)").choose(
            op, 800, GroupShape.flat(members), 0, lambda plan: 0.002
        )
        for apart in ("3ms", "0", "1ms", "2.1ms")
    ]
    assert plans[0] == plans[3] != plans[1] == plans[2]
    assert collectives_named("gloo").choose("all_gather", 800, GroupShape.flat(3), 0, alone) == GlooRing()


@pytest.mark.parametrize(("name", "expected"), [("gloo", GlooPair()), ("gloo(apart=0)", GlooRing())])
def test_without_a_barrier_the_later_of_two_gloo_ranks_stays_late(name, expected) -> None:
    assert collectives_named(name).choose("all_gather", 800, GroupShape.flat(2), 0, lambda plan: 1.0) == expected


# -- mpi ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("op", "members", "switches"),
    [
        ("all_reduce", 8, {2 * KiB: "recursive_doubling", 2 * KiB + 1: "halving_doubling"}),
        ("all_gather", 8, {512 * KiB - 1: "recursive_doubling", 512 * KiB: "ring"}),
        ("all_gather", 6, {80 * 1024 - 1: "bruck", 80 * 1024: "ring"}),
        ("reduce_scatter", 6, {512 * KiB - 1: "halving_doubling", 512 * KiB: "pairwise"}),
        ("all_to_all", 8, {8 * 256: "bruck", 8 * 256 + 8: "direct", 8 * 32 * KiB + 8: "pairwise"}),
        ("all_to_all", 4, {4 * 256: "direct", 4 * 32 * KiB + 4: "pairwise"}),
        ("broadcast", 8, {12 * KiB: "binomial_tree", 512 * KiB: "halving_doubling", MiB: "scatter_all_gather"}),
        ("broadcast", 9, {12 * KiB: "binomial_tree", 512 * KiB: "scatter_all_gather"}),
        ("broadcast", 4, {64 * MiB: "binomial_tree"}),
    ],
)
def test_mpi_switches_where_mpich_does(op: str, members: int, switches: dict[int, str]) -> None:
    assert {payload: chosen("mpi", op, payload, members) for payload in switches} == switches


# -- names ----------------------------------------------------------------------------------------------------------


def test_settings_are_named_in_parentheses() -> None:
    assert collectives_named("double_binary_tree(chunk=1MiB)") == DoubleBinaryTree(chunk=MiB)
    assert collectives_named("two_level") == TwoLevel()


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("rnig", r"collectives 'rnig'.*ring.*mean 'ring'"),
        ("double_binary_tree(chnk=1MiB)", r"setting 'chnk'.*mean 'chunk'"),
        ("double_binary_tree(chunk=0)", "chunk: got 0.*above zero"),
        ("double_binary_tree(1MiB)", r"expected settings as name\(key=value"),
        ("ring(chunk=1MiB)", "unknown setting 'chunk'"),
        ("simdist._src.base.settings.units:parse_rate", "expected a subclass of simdist.communication.algorithms.Plan"),
        ("simdist.communication.algorithms:Plan", "expected a subclass of"),
    ],
)
def test_what_is_no_plan_is_answered_with_what_is(text: str, message: str) -> None:
    with pytest.raises(InputError, match=message):
        collectives_named(text)
