"""Collectives between all ranks and the owners move each owner's chunk once between it and every other rank."""

import numpy as np
import pytest

from analysis.fidelity.owners.__main__ import compare
from simdist._src.clock.communication.algorithms import (
    Bruck,
    Direct,
    GroupShape,
    HalvingDoubling,
    Ring,
    collectives_named,
)
from simdist._src.clock.communication.algorithms.owners import OwnerExchange
from simdist._src.clock.network.builtin_topologies.star import Star
from simdist._src.clock.timing.collectives.selection import AlgorithmSelector
from simdist._src.worker.program.transfer_labels import OWNER_OPS

CHUNK = 120
GROUPS = [GroupShape.flat(2), GroupShape.flat(5), GroupShape(4, (0, 0, 1, 1), (0, 0, 1, 1), (0, 1, 0, 1))]


@pytest.mark.parametrize("op", OWNER_OPS)
@pytest.mark.parametrize("chosen", [Ring(), Direct(), Bruck()], ids=lambda plan: plan.name)
def test_each_rank_sends_and_receives_only_the_chunks_of_owners(op, chosen):
    even, owners_send = OWNER_OPS[op]
    for group in GROUPS:
        members = group.members
        plan = OwnerExchange.from_plan(chosen.on(group), even, group)
        for owners in range(1, members):
            moved = np.zeros((members, members), dtype=np.int64)
            for messages, repeat in plan.rounds(op, owners * CHUNK, members, owners - 1):
                for source, target, size in messages:
                    moved[source, target] += repeat * size
            assert not moved.diagonal().any()
            assert plan.sent(op, owners * CHUNK, members, owners - 1) == tuple(moved.sum(axis=1))
            # A rank needs all chunks but its own, or contributes to them.
            others = CHUNK * (owners - (np.arange(members) < owners))
            assert moved.sum(axis=0 if owners_send else 1).tolist() == others.tolist()


@pytest.mark.parametrize(
    ("chosen", "even", "name"),
    [
        (Ring(), "all_to_all", "ring"),
        (HalvingDoubling(), "all_to_all", "pairwise"),
        (Bruck(), "all_to_all", "direct"),
        (Bruck(), "all_gather", "ring"),
        (Direct(), "all_gather", "direct"),
    ],
)
def test_the_algorithm_follows_the_chosen_one(chosen, even, name):
    assert OwnerExchange.from_plan(chosen, even, GroupShape.flat(8)).name == name


def simulate(library, op, owners, chunk=CHUNK, **links):
    """Return the seconds and the total bytes of a collective on four ranks, whose links carry a byte per second."""
    network = Star(**{"bandwidth": 8, "latency": 0} | links).network(4)
    selector = AlgorithmSelector(network, (1, 4), collectives_named(library))
    [plan] = selector.select_plans("shards", op, owners * chunk, owners - 1)
    seconds = selector.uncontended_seconds((0, 1, 2, 3), op, owners * chunk, owners - 1, plan)
    return seconds, plan.total_sent(op, owners * chunk, 4, owners - 1)


@pytest.mark.parametrize(
    ("op", "times", "sent"),
    [
        ("reduce_to_owners", [1.5, 2.25, 3.75], 3.75),
        ("gather_from_owners", [3, 3, 6], 3),
        ("all_to_owners", [3, 4, 4], 3),
        ("owners_to_all", [3, 4, 4], 3),
    ],
)
def test_gloo_has_the_closed_form_of_its_calls(op, times, sent):
    for owners, chunks in enumerate(times, start=1):
        assert simulate("gloo", op, owners) == (pytest.approx(chunks * CHUNK), sent * owners * CHUNK)


@pytest.mark.external
def test_gloo_agrees_with_real_links():
    table = compare()
    assert table.error.abs().groupby(table.op).median().max() < 0.15
    assert table.framing.between(1514 / 1448, 1.2).all()


@pytest.mark.parametrize("op", ["reduce_to_owners", "gather_from_owners"])
def test_nccl_adds_a_launch_and_a_hop_for_each_owner(op):
    assert simulate("nccl", op, 1, bandwidth=1e9) == pytest.approx(simulate("nccl", "broadcast", 1, bandwidth=1e9))
    for owners in (1, 2, 3):
        assert simulate("nccl", op, owners) == (pytest.approx(owners * CHUNK, rel=1e-3), 3 * owners * CHUNK)
        assert simulate("nccl", op, owners, bandwidth=1e12, latency=0.5)[0] == pytest.approx(2 + owners, rel=1e-3)
