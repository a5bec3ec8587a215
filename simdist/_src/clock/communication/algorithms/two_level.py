"""Hierarchical algorithm for sites of nearby workers that are connected by slower links."""

from __future__ import annotations

from functools import cached_property
from typing import ClassVar

import numpy as np
import numpy.typing as npt

from simdist._src.clock.communication.algorithms.base import GroupShape, Plan, check_op, collectives
from simdist._src.clock.communication.algorithms.patterns import count_children, tree_depth
from simdist._src.clock.communication.algorithms.ring import Ring
from simdist._src.clock.communication.algorithms.transfers import IntArray, Moves, Phase, chunk_offsets


@collectives.register("two_level")
class TwoLevel(Plan):
    """Hierarchical rings within and then between sites, which minimize the bytes on the slow links.

    A site is a set of nearby workers. On sites of m ranks, each rank exchanges only its S/m part of the payload S
    with other sites. Rank c owns chunk c and has a proxy on every other site: the rank at the same position, modulo
    that site's size. Sites may differ in size. With one site, or one rank per site, this is a plain ring.

    For g sites of at most m ranks, with log2 g rounded up:

    ============== ==================================================================== =======================
    operation      stages                                                               rounds
    ============== ==================================================================== =======================
    reduce_scatter ring within sites to the proxies, ring of proxies to the owner       (m - 1) + (g - 1)
    all_gather     the reverse of reduce_scatter                                        (g - 1) + (m - 1)
    all_reduce     both                                                                 2 (m - 1) + 2 (g - 1)
    all_to_all     pairwise to the receiver's local proxy, then pairwise across sites   (m - 1) + (g - 1)
    broadcast      scatter in the root's site, tree over sites, all-gather within       1 + log2 g + (m - 1)
    ============== ==================================================================== =======================

    Let c_i be the chunk of rank i, p_i the chunks for which it is the owner or proxy (S/m), p_(i-1) those of its
    predecessor on the site, and q_i the part of p_i owned by the preceding site. Rank i sends:

    ============== ==================================================================
    reduce_scatter S - c_i, of which p_i - c_i between sites
    all_gather     S - p_(i-1) within, p_i - q_i between sites
    all_to_all     S - p_i within, m (p_i - c_i) between sites
    broadcast      S - p_(i-1) within, k p_i to k sites; the root also sends S - p_i
    ============== ==================================================================

    Modeled on Horovod's hierarchical collectives and NCCL's per-rail rings; the all-to-all follows NCCL's PXN, which
    forwards through a local GPU before crossing the network.

    Attributes:
        islands: site index of each rank; set automatically from the placement.
    """

    name: ClassVar[str] = "two_level"

    islands: tuple[int, ...] = ()

    def on(self, group: GroupShape) -> Plan:
        islands = len(set(group.islands))
        return Ring() if islands in (1, group.members) else TwoLevel(islands=group.islands)

    def phases(self, op: str, payload_bytes: int, members: int, root: int) -> tuple[Phase, ...]:
        check_op(op)
        shape, cut = self._shape(members), chunk_offsets(payload_bytes, members)
        if op == "all_to_all":
            return _exchange(shape, cut)
        within = _reduce_within(shape, cut)
        if op == "broadcast":
            return (_scatter_from(root, shape, cut), _broadcast_between(root, shape, cut), within.mirrored())
        scatter = (within, _reduce_between(shape, cut))
        gather = tuple(phase.mirrored() for phase in reversed(scatter))
        return {"reduce_scatter": scatter, "all_gather": gather, "all_reduce": (*scatter, *gather)}[op]

    def sent(self, op: str, payload_bytes: int, members: int, root: int = 0) -> tuple[int, ...]:
        check_op(op)
        shape, own = self._shape(members), np.diff(chunk_offsets(payload_bytes, members))
        part = shape.proxy_mask @ own
        scatter = payload_bytes - own
        if op == "reduce_scatter":
            return tuple(scatter.tolist())
        if op == "all_to_all":
            return tuple((payload_bytes - part + shape.size * (part - own)).tolist())
        within = payload_bytes - part[shape.before]
        if op == "broadcast":
            sent = within + count_children(shape.count)[(shape.island - shape.island[root]) % shape.count] * part
            sent[root] += payload_bytes - part[root]
            return tuple(sent.tolist())
        from_before = shape.island[None, :] == ((shape.island - 1) % shape.count)[:, None]
        gather = within + part - (shape.proxy_mask & from_before) @ own
        return tuple((gather if op == "all_gather" else scatter + gather).tolist())

    def _shape(self, members: int) -> _IslandLayout:
        assert len(self.islands) in (0, members), "the algorithm was specialized for a different group size"
        return _IslandLayout(self.islands or (0,) * members)


class _IslandLayout:
    """The assignment of ranks to islands (sets of nearby workers), numbered in order of first appearance.

    Attributes:
        island: island index of each rank.
        place: position of each rank within its island.
        size: size of each rank's island.
        count: number of islands.
        proxy: the rank that handles each rank's chunk on each island (the rank itself on its own island); shape
            [islands, members].
        before, after: predecessor and successor of each rank in its island's ring.
    """

    def __init__(self, islands: tuple[int, ...]) -> None:
        numbers = {label: number for number, label in enumerate(dict.fromkeys(islands))}
        self.members = len(islands)
        self.island = np.array([numbers[label] for label in islands])
        self.count = len(numbers)
        groups = [np.flatnonzero(self.island == number) for number in range(self.count)]
        self.place = np.zeros_like(self.island)
        for ranks in groups:
            self.place[ranks] = np.arange(len(ranks))
        self.size = np.array([len(groups[number]) for number in self.island.tolist()])
        self.proxy = np.stack([ranks[self.place % len(ranks)] for ranks in groups])
        self.before, self.after = np.zeros_like(self.island), np.zeros_like(self.island)
        for ranks in groups:
            self.before[ranks], self.after[ranks] = np.roll(ranks, 1), np.roll(ranks, -1)

    @cached_property
    def proxy_mask(self) -> npt.NDArray[np.bool_]:
        """Whether a rank sums a chunk on behalf of its island (its set of nearby workers); shape [ranks, chunks]."""
        held: npt.NDArray[np.bool_] = self.proxy[self.island] == np.arange(self.members)[:, None]
        return held


def _reduce_within(shape: _IslandLayout, cut: IntArray) -> Phase:
    """Return a ring reduce-scatter within each island of nearby workers, leaving each chunk's sum on one local rank."""
    size = shape.size[:, None]
    send_step = (shape.place[:, None] - 1 - shape.place[None, :] % size) % size
    send_step[send_step == size - 1] = -1  # A rank keeps the chunks for which it is the proxy.

    def moves(step: int) -> Moves:
        source, chunk = np.nonzero(send_step == step)
        return Moves(source, shape.after[source], cut[chunk], cut[chunk + 1], adds=True)

    return Phase(int(shape.size.max()) - 1, moves)


def _reduce_between(shape: _IslandLayout, cut: IntArray) -> Phase:
    """Return a ring reduce-scatter across islands of nearby workers, which adds up each chunk's per-island sums."""
    chunk = np.arange(shape.members)

    def moves(step: int) -> Moves:
        here, there = (shape.island + 1 + step) % shape.count, (shape.island + 2 + step) % shape.count
        return Moves(shape.proxy[here, chunk], shape.proxy[there, chunk], cut[:-1], cut[1:], adds=True).sort_by_pair()

    return Phase(shape.count - 1, moves)


def _scatter_from(root: int, shape: _IslandLayout, cut: IntArray) -> Phase:
    """Return the round in which the root scatters the chunks over its own island (its set of nearby workers)."""
    target = shape.proxy[shape.island[root]]
    chunk = np.flatnonzero(target != root)

    def moves(step: int) -> Moves:
        return Moves(np.full_like(chunk, root), target[chunk], cut[chunk], cut[chunk + 1]).sort_by_pair()

    return Phase(1 if len(chunk) else 0, moves)


def _broadcast_between(root: int, shape: _IslandLayout, cut: IntArray) -> Phase:
    """Return a binomial-tree broadcast of each chunk from the root's island of nearby workers to the other islands."""
    chunk = np.arange(shape.members)

    def moves(step: int) -> Moves:
        reach = 1 << (tree_depth(shape.count) - 1 - step)
        here = np.arange(0, shape.count - reach, 2 * reach)
        source, target = (shape.proxy[(place + shape.island[root]) % shape.count] for place in (here, here + reach))
        parts = np.tile(chunk, len(here))
        return Moves(source.ravel(), target.ravel(), cut[parts], cut[parts + 1]).sort_by_pair()

    return Phase(tree_depth(shape.count), moves)


def _exchange(shape: _IslandLayout, cut: IntArray) -> tuple[Phase, Phase]:
    """Return the two stages of a hierarchical all-to-all.

    Each rank sends every chunk to the nearby rank that forwards it. Then chunks cross to their destinations, one remote
    island per round.
    """
    origin, destination = (grid.ravel() for grid in np.indices((shape.members, shape.members)))
    proxy = shape.proxy[shape.island[origin], destination]
    start, stop = origin * cut[-1] + cut[destination], origin * cut[-1] + cut[destination + 1]
    within, between = Moves(origin, proxy, start, stop), Moves(proxy, destination, start, stop)
    step_within = (shape.place[proxy] - shape.place[origin]) % shape.size[origin] - 1
    step_between = (shape.island[destination] - shape.island[origin]) % shape.count - 1
    return (
        Phase(int(shape.size.max()) - 1, lambda step: within.where(step_within == step).sort_by_pair()),
        Phase(shape.count - 1, lambda step: between.where(step_between == step).sort_by_pair()),
    )
