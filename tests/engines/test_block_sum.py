"""Sums across processes send as much as a ring does, and keep the bits of the pairwise tree."""

import pytest
import torch

from simdist._src.engines import block_sum
from simdist._src.engines.worker_partition import split_into_blocks
from simdist.program import MeshShape, together
from tests.engines.test_block_collectives import own, run_alone, run_blocks
from tests.engines.threads import Threads


@pytest.fixture
def messages(monkeypatch):
    """The bytes of every message between blocks."""
    sizes = []
    swap = Threads.swap

    def count(self, outgoing, incoming, topic):
        sizes.extend(sum(x.nbytes for x in tensors) for tensors in outgoing.values())
        return swap(self, outgoing, incoming, topic)

    monkeypatch.setattr(Threads, "swap", count)
    return sizes


def average(*shapes):
    async def ask(worker):
        return await together(*(worker.mesh.replicas.mean(own(worker.index, *shape)) for shape in shapes))

    return ask


@pytest.mark.parametrize(
    ("mesh", "actors", "copies", "rounds"),
    [
        (MeshShape(2, 1), 2, 2, 1),
        (MeshShape(6, 1), 6, 2 * 5, 2),
        (MeshShape(8, 1), 4, 2 * 3, 2),
        (MeshShape(4, 2), 8, 2 * 2 * 3, 2),
    ],
)
def test_a_large_sum_sends_what_a_ring_does(messages, mesh, actors, copies, rounds):
    run_blocks(average((2**15 + 1,)), mesh, "fp32", split_into_blocks(mesh.workers, actors, None, 1))
    assert sum(messages) == copies * 4 * (2**15 + 1)
    assert len(messages) == rounds * actors * (actors // mesh.shards - 1)


@pytest.mark.parametrize("machines", ["aaaabbbb", "aabbccdd", "abccdddd"])
def test_links_between_machines_carry_what_a_ring_of_machines_does(monkeypatch, machines):
    crossing = []
    swap = Threads.swap

    def count(self, outgoing, incoming, topic):
        remote = [block for block in outgoing if machines[block] != machines[self.me]]
        crossing.extend(x.nbytes for block in remote for x in outgoing[block])
        return swap(self, outgoing, incoming, topic)

    monkeypatch.setattr(Threads, "swap", count)
    monkeypatch.setattr(Threads, "machines", machines)
    run_blocks(average((2**15,)), MeshShape(8, 1), "fp32", split_into_blocks(8, 8, None, 1))
    assert sum(crossing) == 2 * (len(set(machines)) - 1) * 4 * 2**15


def test_a_sum_takes_two_rounds_only_if_that_saves_enough(messages):
    # Each of four blocks sends 3 copies in one round, or 1.5 in two.
    smallest = -(-block_sum.MIN_SAVED_BYTES // 6)
    for length, rounds in ((smallest - 1, 1), (smallest, 2)):
        messages.clear()
        run_blocks(average((length,)), MeshShape(4, 1), "fp32", split_into_blocks(4, 4, None, 1))
        assert len(messages) == rounds * 12


@pytest.mark.slow
@pytest.mark.cover("pairs")
@pytest.mark.parametrize("codec", ["fp32", "bf16(accumulate=wire)", "int8(bucket=7)"])
@pytest.mark.parametrize(
    ("mesh", "actors"), [(MeshShape(7, 1), 3), (MeshShape(9, 1), 4), (MeshShape(5, 2), 4), (MeshShape(6, 1), 2)]
)
@pytest.mark.parametrize("machines", ["", "aabb", "abbb", "abac"])
def test_slices_do_not_change_the_bits(monkeypatch, mesh, actors, codec, machines):
    monkeypatch.setattr(Threads, "machines", machines)
    monkeypatch.setattr(block_sum, "MIN_SAVED_BYTES", 4)
    ask = average((5, 7), (), (2,), (3, 11))
    expected, _ = run_alone(ask, mesh, codec)
    got, _ = run_blocks(ask, mesh, codec, split_into_blocks(mesh.workers, actors, None, 1))
    torch.testing.assert_close(got, expected, rtol=0, atol=0)
