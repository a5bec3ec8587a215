"""Faster event simulation that covers only one of each set of equivalent workers, groups, messages and links.

Each of these gets a *color* that labels its set. Colors are refined until the partition is *equitable*: messages of one
color belong to process groups of one color and cross links of the same colors, all links of a color carry equally many
messages of each color, and so on (Grohe, Kersting, Mladenov & Selman 2014, "Dimension reduction via colour
refinement"). Max-min fair rates depend only on capacities and on the number of messages per link, so all messages of
one color have the same rate. By induction over the events of the simulation, they also have the same times. The
reduction is exact.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterator, Mapping, Sequence
from copy import copy
from dataclasses import dataclass
from operator import itemgetter
from typing import TypeAlias

import numpy as np
import numpy.typing as npt

from simdist.communication.algorithms.base import Plan, Round, Rounds
from simdist.network.flow_simulator import Route, WindowLimit
from simdist.network.max_min_fairness import Sharing
from simdist.network.network import Network
from simdist.timing.collectives.route_sets import Index
from simdist.timing.event.types import MeshGroups

Colors: TypeAlias = "npt.NDArray[np.uint64]"

#: The (sender, receiver) group ranks of each message.
RankPairs: TypeAlias = "tuple[tuple[int, int], ...]"


_PAIR = itemgetter(0, 1)
_SIZE = itemgetter(2)


def list_patterns(rounds: Rounds) -> Iterator[tuple[RankPairs, bool]]:
    """Yield each nonempty round's (sender, receiver) rank pairs, and whether its messages all have the same size."""
    for transfers, _ in rounds:
        if transfers:
            yield tuple(map(_PAIR, transfers)), len(set(map(_SIZE, transfers))) == 1


@dataclass(frozen=True)
class MessagePattern:
    """The sender-receiver rank pairs of one round of a collective, and the process groups that use them.

    Attributes:
        groups: indices, within the mesh axis, of the groups whose algorithm uses this pattern.
        uniform: whether all messages have the same size in every round with this pattern. If not, each message of a
            group is treated as distinct by the symmetry search.
    """

    axis: str
    pairs: RankPairs
    groups: tuple[int, ...]
    uniform: bool

    @property
    def size(self) -> int:
        """Total number of messages over all groups."""
        return len(self.pairs) * len(self.groups)


class StepSymmetry:
    """Classes of workers, process groups, messages and links that behave identically in one training step.

    Attributes:
        worker_of: the class of each worker; shape [workers].
        representatives: a representative worker of each class; shape [classes].
        sharing: fair-rate model over one representative link per class.
        saves_work: whether any worker or message stands for another.
        reduced_rounds: a cache of :meth:`reduce_rounds` with the algorithm of each entry, which copies share.

    Args:
        patterns: the sender-receiver pairs of all rounds of the step's collectives.
        ways: per mesh axis, a label for each process group, equal for groups that use the same collective algorithms.
        workers: a label for each worker, equal for workers with the same start time and task durations.
    """

    def __init__(
        self,
        network: Network,
        groups: MeshGroups,
        patterns: Sequence[MessagePattern],
        ways: Mapping[str, Colors],
        workers: Colors,
    ) -> None:
        self._groups = groups
        sent_in = {item: _PatternMessages.of(item, number, network, groups) for number, item in enumerate(patterns)}
        links = assign_colors(network.capacities.tolist())
        group = dict(ways)
        count = -1
        while True:
            crossing = np.zeros(len(links), dtype=np.uint64)
            member = {axis: hash_colors(workers)[index].sum(axis=1) for axis, index in groups.index.items()}
            for sent in sent_in.values():
                sent.colour(group, links)
                np.add.at(crossing, sent.link, hash_colors(sent.colours)[sent.message])
                np.add.at(member[sent.axis], sent.group, hash_colors(sent.colours + np.uint64(1)))
            links = refine(links, crossing)
            group = {axis: refine(values, member[axis]) for axis, values in group.items()}
            for axis, index in groups.index.items():
                values = np.zeros(len(workers), dtype=np.uint64)
                values[index] = group[axis][:, None]
                workers = refine(workers, values)
            colorings = [workers, links, *group.values(), *(sent.colours for sent in sent_in.values())]
            before, count = count, sum(len(np.unique(colors)) for colors in colorings)
            if count == before:
                break
        _, first, which = np.unique(workers, return_index=True, return_inverse=True)
        self.representatives: Index = first
        self.worker_of: Index = which.reshape(-1)
        _, link, place = np.unique(links, return_index=True, return_inverse=True)
        self._links: Index = link
        self.sharing = self._build_sharing(network)
        self._routes: list[Route] = []
        self._classes = {
            (pattern.axis, pattern.pairs): (pattern.groups, sent.classes(link, place.reshape(-1), self._routes))
            for pattern, sent in sent_in.items()
        }
        self._representative_group = {axis: find_first_of_color(values) for axis, values in group.items()}
        self._group_cache: dict[tuple[str, int], tuple[int, tuple[int, ...]]] = {}
        self.saves_work = len(first) < network.workers or len(self._routes) < sum(item.size for item in patterns)
        self.reduced_rounds: dict[Hashable, tuple[Plan, Rounds]] = {}

    @property
    def messages(self) -> range:
        """``range(n)``, where n is the number of sets of messages with identical timing in the step."""
        return range(len(self._routes))

    def with_capacities(self, network: Network) -> StepSymmetry:
        """Return a copy with the link capacities of ``network``; routes, and which links are equal, must match."""
        other = copy(self)
        other.sharing = self._build_sharing(network)
        return other

    def _build_sharing(self, network: Network) -> Sharing:
        return Sharing(network.capacities[self._links], names=[network.links[link] for link in self._links.tolist()])

    def group(self, axis: str, of_class: int) -> tuple[int, tuple[int, ...]]:
        """Return the process group that is simulated on behalf of the class ``of_class`` of equivalent workers.

        The result is the group's index on the mesh axis and the classes of the workers in it.
        """
        cached = self._group_cache.get((axis, of_class))
        if cached is None:
            own = self._groups.index_of(axis, int(self.representatives[of_class]))
            number = int(self._representative_group[axis][own])
            members = self.worker_of[self._groups.index[axis][number]]
            cached = self._group_cache[axis, of_class] = number, tuple(dict.fromkeys(members.tolist()))
        return cached

    def reduce_rounds(self, axis: str, number: int, rounds: Rounds) -> Rounds:
        """Keep one of each class of identically timed messages in the rounds of the ``number``-th group of ``axis``.

        In each (source, target, bytes), the class's index replaces both ranks, which is what :meth:`route` expects.
        """
        return tuple((self._reduce_round(axis, number, transfers), repeat) for transfers, repeat in rounds)

    def _reduce_round(self, axis: str, number: int, transfers: Round) -> Round:
        if not transfers:
            return ()
        pairs = tuple(map(_PAIR, transfers))
        groups, by_group = self._classes[axis, pairs]
        classes = by_group[groups.index(number)].tolist()
        sizes = dict(zip(classes, map(_SIZE, transfers), strict=True))
        return tuple((index, index, size) for index, size in sizes.items())

    def route(self, source: int, target: int) -> Route:
        """Return the route that stands for a class of messages with identical timing.

        Both arguments must be the class's index. A link is listed once per message of the class that crosses it.
        """
        assert source == target
        return self._routes[target]


@dataclass(eq=False)
class _PatternMessages:
    """All messages of one sender-receiver pattern, with their process groups, links and colors (class labels)."""

    axis: str
    group: Index
    alike: Colors
    seconds: tuple[tuple[float, float, WindowLimit], ...]
    message: Index
    link: Index
    hop: Colors
    colours: Colors

    @classmethod
    def of(cls, pattern: MessagePattern, number: int, network: Network, groups: MeshGroups) -> _PatternMessages:
        members = [groups.by_axis[pattern.axis][group] for group in pattern.groups]
        routes = [
            network.route(workers[source], workers[target]) for workers in members for source, target in pattern.pairs
        ]
        lengths = [len(route.links) for route in routes]
        hops = [hop for length in lengths for hop in range(length)]
        seconds = tuple(route[1:] for route in routes)
        place = np.tile(np.arange(len(pattern.pairs), dtype=np.uint64), len(members))
        initial = refine(assign_colors(seconds), np.zeros_like(place) if pattern.uniform else place)
        initial = refine(initial, np.full_like(place, number))
        return cls(
            pattern.axis,
            np.repeat(np.array(pattern.groups, dtype=np.intp), len(pattern.pairs)),
            initial,
            seconds,
            np.repeat(np.arange(len(routes)), lengths),
            np.array([link for route in routes for link in route.links], dtype=np.intp),
            np.array(hops, dtype=np.uint64),
            initial,
        )

    def colour(self, group: Mapping[str, Colors], links: Colors) -> None:
        """Relabel the messages so that equal labels imply equal labels of their process ``group`` and ``links``."""
        crossed = np.zeros(len(self.alike), dtype=np.uint64)
        np.add.at(crossed, self.message, hash_colors(links[self.link] + hash_colors(self.hop)))
        self.colours = refine(refine(self.alike, group[self.axis][self.group]), crossed)

    def classes(self, link: Index, class_of: Index, routes: list[Route]) -> Index:
        """Append one route per set of equivalent messages to ``routes``; return each message's index in ``routes``.

        The result has shape [groups, messages]. Link i is represented by the equivalent link ``link[class_of[i]]``.
        """
        _, first, which = np.unique(self.colours, return_index=True, return_inverse=True)
        which = which.reshape(-1)
        representative = np.isin(self.link, link)  # crossings of the representative links
        crossings: list[list[int]] = [[] for _ in first]
        for message, crossed in zip(
            which[self.message[representative]].tolist(), class_of[self.link[representative]].tolist(), strict=True
        ):
            crossings[message].append(crossed)
        before = len(routes)
        routes.extend(
            Route(tuple(sorted(links)), *self.seconds[message])
            for links, message in zip(crossings, first.tolist(), strict=True)
        )
        groups = len(np.unique(self.group))
        return (before + which).reshape(groups, -1)


def find_first_of_color(colors: Colors) -> Index:
    """Return, for each element, the index of the first element with the same color (class label)."""
    _, first, which = np.unique(colors, return_index=True, return_inverse=True)
    return first[which.reshape(-1)]


def assign_colors(values: Sequence[object]) -> Colors:
    """Return class labels that are equal where ``values`` are, numbered from 0 in order of first appearance."""
    numbers: dict[object, int] = {}
    return np.array([numbers.setdefault(value, len(numbers)) for value in values], dtype=np.uint64)


def hash_colors(colors: Colors) -> Colors:
    """Hash class labels to 64 bits (splitmix64: Steele, Lea & Flood 2014), so that sums distinguish multisets."""
    mixed = (colors + np.uint64(1)) * np.uint64(0x9E3779B97F4A7C15)
    mixed = (mixed ^ (mixed >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
    mixed = (mixed ^ (mixed >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
    return mixed ^ (mixed >> np.uint64(31))


def refine(colors: Colors, more: Colors) -> Colors:
    """Return new class labels that are equal only where both ``colors`` and ``more`` are equal."""
    return hash_colors(hash_colors(colors) + more)
