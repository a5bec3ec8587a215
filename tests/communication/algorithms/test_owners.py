"""Collectives between all ranks and the owners move each owner's chunk once between it and every other rank."""

import numpy as np
import pytest

from simdist.communication.algorithms import Bruck, Direct, GroupShape, HalvingDoubling, Ring
from simdist.communication.algorithms.owners import OwnerExchange
from simdist.program.transfer_labels import OWNER_OPS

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
