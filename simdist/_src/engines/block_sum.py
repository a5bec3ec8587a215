"""Summation of one tensor per simulated rank, when the ranks are hosted by several OS processes (*blocks*).

A large sum is computed like a ring all-reduce: each process sums one slice of the elements and sends it to the others.
Processes on the same machine first reduce among themselves, to save traffic between machines. Every element is added in
the same order (:mod:`simdist._src.engines.collective_ops`), so the result does not depend on the slicing.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import groupby, pairwise
from typing import NamedTuple

import torch
from torch import Tensor

from simdist._src.engines.collective_ops import Subtree, combine_subtree_sums, covering_subtrees
from simdist._src.engines.ipc.base import TensorSpec

#: A sum is sliced only if that saves this many bytes per process, because slicing takes more rounds of messages.
MIN_SAVED_BYTES = 2**15


class BlockGroup:
    """A group of simulated ranks that run collectives together, split by the OS process that hosts each rank.

    Args:
        members: The global rank of each rank in the group.
        local: The global ranks that this process hosts.
        blocks: One range of global ranks per process.
        me: The index of this process in ``blocks``.
        machines: The machine of each process, if known.
    """

    def __init__(
        self, members: Sequence[int], local: range, blocks: Sequence[range], me: int, machines: Sequence[str] = ()
    ) -> None:
        self.machines = machines
        self.size = len(members)
        self.me = me
        self.local = ranks_in_block(members, local)
        #: The group ranks that each other process hosts, by ascending process index, if it hosts any.
        self.others = {
            b: ranks for b, block in enumerate(blocks) if b != me and len(ranks := ranks_in_block(members, block))
        }

    def list_subtrees(self, ranks: range) -> list[Subtree]:
        """Split ``ranks`` into the fewest ``(start, stop)`` ranges that can be summed without reordering additions.

        A group sums in a fixed pairwise order, like ``(x0 + x1) + (x2 + x3)``. Ranks 1 to 3 give ``[(1, 2), (2, 4)]``.
        """
        return covering_subtrees(0, self.size, ranks.start, ranks.stop)


def ranks_in_block(members: Sequence[int], block: range) -> range:
    """Return the group ranks of those ``members`` (worker indices) that lie in the worker range ``block``.

    >>> ranks_in_block(range(1, 8, 4), range(4, 8))
    range(1, 2)
    """
    if isinstance(members, range):
        return range(bisect_left(members, block.start), bisect_left(members, block.stop)) or range(0)
    inside = [i for i, worker in enumerate(members) if worker in block]
    return range(inside[0], inside[-1] + 1) if inside else range(0)


class _Share(NamedTuple):
    """One OS process's part of an all-reduce: the sum of ``x.flatten()[elements]`` over the simulated ``ranks``."""

    ranks: range
    elements: range

    def intersect(self, upper: _Share) -> range:
        """Return the flat tensor indices that this partial sum has in common with ``upper``, a sum over more ranks.

        The result is empty unless ``upper`` includes this sum's ranks.
        """
        if self.ranks.start not in upper.ranks:
            return range(0)
        return range(max(self.elements.start, upper.elements.start), min(self.elements.stop, upper.elements.stop))

    def cut(self, x: Tensor, elements: range) -> Tensor:
        """Return a view of the slice ``x`` at ``elements``. These indices refer to the whole tensor, not to ``x``."""
        return x.narrow(0, elements.start - self.elements.start, len(elements))


#: Maps each process index, in ascending order, to the ranks and elements that the process sums.
_Level = dict[int, _Share]
_Partial = Mapping[Subtree, Tensor]
_Arrived = Mapping[int, Iterator[Tensor]]


class BlockSum:
    """A sum of one tensor per rank of ``group``, which the OS processes that host the ranks compute together.

    The caller transports the messages. In each round, it sends the tensors ``self.outgoing[p]`` to each process p.
    ``self.incoming[p]`` lists the shapes and dtypes to expect from p. Either dict may be empty. The caller passes the
    received tensors to :meth:`receive`. Once ``self.is_complete`` is True, :meth:`total` returns the sum.

    Args:
        partial: Maps ``(start, stop)`` ranges of this process's ranks, in order, to the sum of their tensors.
        dtype: The dtype of the result, which may differ from that of the partial sums.
        select: ``select(x, ranks)`` returns the part of a partial sum x that ``ranks`` need; by default all of x.
    """

    def __init__(
        self,
        group: BlockGroup,
        partial: _Partial,
        dtype: torch.dtype,
        select: Callable[[Tensor, range], Tensor] | None = None,
    ) -> None:
        self._group = group
        self._dtype = dtype
        self._partial = partial
        self.outgoing: dict[int, list[Tensor]] = {}
        self.incoming: dict[int, list[TensorSpec]] = {}
        self.is_complete = not group.others
        if group.others:
            levels = [] if select else _plan_levels(group, next(iter(partial.values())))
            self._rounds = self._sum_slices(levels) if levels else self._sum_directly(select or (lambda x, ranks: x))
            next(self._rounds)

    def receive(self, arrived: _Arrived) -> None:
        """Advance the cross-process sum with the tensors ``arrived[p]`` from each process p; queue the next sends."""
        self.outgoing = {}
        self.incoming = {}
        try:
            self._rounds.send(arrived)
        except StopIteration:
            self.is_complete = True

    def total(self) -> Tensor:
        """Return the sum over all ranks, or the part that the local ranks need, once all messages have arrived."""
        # Leave the accumulation dtype here; the remaining arithmetic uses the run's dtype.
        total = combine_subtree_sums(0, self._group.size, dict(self._partial)).to(self._dtype)
        self._partial = {(0, self._group.size): total}
        return total

    def _sum_directly(self, select: Callable[[Tensor, range], Tensor]) -> Generator[None, _Arrived]:
        """Send this process's partial sums (over the ranks that it simulates) to all other processes in one round.

        ``select(x, ranks)`` is the part of a partial sum x that the receiving ranks need. The generator yields once to
        receive. Afterwards, ``self._partial`` holds both the local sums and the received sums.
        """
        group = self._group
        own = {node: select(x, group.local) for node, x in self._partial.items()}
        spec = TensorSpec.of(next(iter(own.values())))
        for block, ranks in group.others.items():
            self.outgoing[block] = [select(x, ranks) for x in self._partial.values()]
            self.incoming[block] = [spec] * len(group.list_subtrees(ranks))
        arrived = yield
        remote = {node: next(arrived[b]) for b, ranks in group.others.items() for node in group.list_subtrees(ranks)}
        self._partial = own | remote

    def _sum_slices(self, levels: Sequence[_Level]) -> Generator[None, _Arrived]:
        """Run an all-reduce as reduce-scatters, then all-gathers. Yields whenever processes must exchange messages.

        ``levels`` comes from :func:`_plan_levels`. Processes reduce within each machine first, then across machines.
        """
        shape = next(iter(self._partial.values())).shape
        # Slices of a contiguous tensor are views, so the messages take no memory of their own.
        self._partial = {node: x.contiguous().view(-1) for node, x in self._partial.items()}
        for lower, upper in pairwise(levels):
            yield from self._reduce_scatter(lower, upper)
        total = self.total()
        for upper, lower in pairwise(reversed(levels)):
            total = yield from self._all_gather(total, upper, lower)
        self._partial = {(0, self._group.size): total.view(shape)}

    def _reduce_scatter(self, lower: _Level, upper: _Level) -> Generator[None, _Arrived]:
        """Run one reduce-scatter of a hierarchical all-reduce among processes, replacing the local partial sums.

        Process p starts with the partial sums that ``lower[p]`` describes. It ends with those of ``upper[p]``.
        """
        group = self._group
        held = lower[group.me]
        spec = TensorSpec.of(next(iter(self._partial.values())))
        sources = {block: part for block, share in lower.items() if (part := share.intersect(upper[group.me]))}
        for block in group.others:
            if part := held.intersect(upper[block]):
                self.outgoing[block] = [held.cut(x, part) for x in self._partial.values()]
            if block in sources:
                count = len(group.list_subtrees(lower[block].ranks))
                self.incoming[block] = [replace(spec, shape=(len(sources[block]),))] * count
        arrived = yield
        pieces = defaultdict(list)
        for block, part in sources.items():
            for node in group.list_subtrees(lower[block].ranks):
                pieces[node].append(held.cut(self._partial[node], part) if block == group.me else next(arrived[block]))
        sums = {node: torch.cat(parts) if len(parts) > 1 else parts[0] for node, parts in pieces.items()}
        self._partial = {node: combine_subtree_sums(*node, sums) for node in group.list_subtrees(upper[group.me].ranks)}

    def _all_gather(self, total: Tensor, upper: _Level, lower: _Level) -> Generator[None, _Arrived, Tensor]:
        """Run one all-gather of a hierarchical all-reduce, and return this process's now larger slice of the sum.

        Process p starts with the slice ``upper[p]`` and ends with ``lower[p]``. ``total`` is this process's input.
        """
        me = self._group.me
        held = upper[me]
        sources = {block: part for block, share in upper.items() if (part := lower[me].intersect(share))}
        for block in self._group.others:
            if part := lower[block].intersect(held):
                self.outgoing[block] = [held.cut(total, part)]
            if block in sources:
                self.incoming[block] = [replace(TensorSpec.of(total), shape=(len(sources[block]),))]
        arrived = yield
        return torch.cat([held.cut(total, part) if b == me else next(arrived[b]) for b, part in sources.items()])


def _plan_levels(group: BlockGroup, sample: Tensor) -> list[_Level]:
    """Plan a hierarchical all-reduce of tensors like ``sample`` among OS processes, which each simulate several ranks.

    The levels are process, machine and whole group. ``level[p]`` specifies which slice process p sums, and over which
    ranks. Returns [] if the plan saves too few bytes compared with sending whole tensors to every process.
    """
    ranks = dict(sorted({group.me: group.local, **group.others}.items()))
    count = len(ranks)
    length = sample.numel()
    subtrees = sum(len(group.list_subtrees(members)) for members in ranks.values())
    # The traffic of all processes together without and with slicing, in multiples of the tensor's size.
    direct = subtrees * (count - 1)
    sliced = subtrees * (count - 1) / count + count - 1
    if length < count or direct == sliced or (direct - sliced) * sample.nbytes < count * MIN_SAVED_BYTES:
        return []

    def divide(teams: Sequence[Sequence[int]]) -> _Level:
        return {
            block: _Share(
                range(ranks[team[0]].start, ranks[team[-1]].stop),
                range(length * i // len(team), length * (i + 1) // len(team)),
            )
            for team in teams
            for i, block in enumerate(team)
        }

    machines = [list(team) for _, team in groupby(ranks, group.machines.__getitem__)] if group.machines else []
    within_machines = [divide(machines)] if 1 < len(machines) < count else []
    return [divide([[block] for block in ranks]), *within_machines, divide([list(ranks)])]
