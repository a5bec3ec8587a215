"""Seconds of streams: collectives whose connections all carry equally much at once.

How long they need for that is the load of the busiest link. The rest of a stream's time, latency above all, comes as a
*tail* after the last byte has left. The smallest of max-min fair rates is that of the link with the least capacity per
message; it is full of messages that go at this rate until they end. So the last byte leaves when that link is done, in
the closed evaluation and in the replay alike.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cached_property
from itertools import repeat

import numpy as np
import numpy.typing as npt

from simdist.communication.algorithms.base import Plan, Rounds
from simdist.communication.algorithms.streaming import Edges, Stream
from simdist.network.array_types import Floats
from simdist.network.flow_simulator import Route, Window
from simdist.network.network import Network
from simdist.timing.collectives.route_sets import Index


def messages(plan: Plan, op: str, payload_bytes: int, members: int, root: int = 0) -> Rounds:
    """Return the messages of a collective as they are timed: round by round, or those of a stream all at once."""
    stream = plan.stream(op, payload_bytes, members, root) if members > 1 else None
    if stream is None:
        return plan.rounds(op, payload_bytes, members, root)
    edges = stream.edges
    return ((tuple(zip(edges.source.tolist(), edges.target.tolist(), repeat(stream.size))), 1),)


class Loads:
    """What the connections of a stream put on the links, in each of some groups that begin together.

    Attributes:
        alone: seconds for each byte that the connections carry, when only this group is at work; shape [groups].
        together: the same with all groups at work.
        used: the links that each group uses; shape [groups, links].
    """

    def __init__(self, network: Network, groups: Index, edges: Edges) -> None:
        pairs, which, times = np.unique(
            np.stack([edges.source, edges.target]), axis=1, return_inverse=True, return_counts=True
        )
        crossings = np.zeros((len(groups), len(network.links)))
        latency, pace, ahead = np.zeros((3, len(groups), pairs.shape[1]))
        for group, members in enumerate(groups.tolist()):
            for pair, (source, target, count) in enumerate(zip(*pairs.tolist(), times.tolist(), strict=True)):
                route = network.route(members[source], members[target])
                latency[group, pair] = route.latency
                pace[group, pair], ahead[group, pair] = route.window
                for link in route.links:
                    crossings[group, link] += count
        self.used = crossings > 0
        seconds = 8 / network.capacities
        self.alone: Floats = (crossings * seconds).max(axis=1, initial=0.0)
        self._near: Floats = (crossings * np.where(network.beyond, 0.0, seconds)).max(axis=1, initial=0.0)
        load = crossings.sum(axis=0) * seconds
        self.together: Floats = np.where(self.used, load, 0.0).max(axis=1, initial=0.0)
        self._latency, self._pace, self._ahead = latency, pace, ahead
        self._which = which.reshape(-1)

    @cached_property
    def _alike(self) -> tuple[Index, Index]:
        """One group of each kind, and the kind of each group."""
        _, first, kind = np.unique(
            np.column_stack([self.alone, self._near, self._latency, self._ahead]),
            axis=0,
            return_index=True,
            return_inverse=True,
        )
        return first, kind.reshape(-1)

    def over(self, stream: Stream) -> Floats:
        """Return when the collective of each group is over if all begin together (s); shape [groups]."""
        return np.maximum(self.together * stream.size + self._tails(stream), self.seconds(stream))

    def tails(self, stream: Stream) -> list[Route]:
        """Return for each group what its messages take besides their links: a way without links.

        Its latency is how long the collective goes on after its last byte has left. Its window holds them until the
        collective would be over with nothing else under way: who waits for links meanwhile waits no longer.
        """
        times = zip(self._tails(stream).tolist(), self.seconds(stream).tolist(), strict=True)
        return [Route((), tail, window=Window(0.0, tail - least)) for tail, least in times]

    def seconds(self, stream: Stream) -> Floats:
        """Return how long the collective of each group takes when only this group is at work; shape [groups]."""
        return self._priced(stream, windows=not stream.as_known)

    def _tails(self, stream: Stream) -> Floats:
        return self._priced(stream, windows=False) - self.alone * stream.size

    def _priced(self, stream: Stream, *, windows: bool) -> Floats:
        first, kind = self._alike
        found = []
        for group in first.tolist():
            carrying = float((self._near if stream.as_known else self.alone)[group] * stream.size)
            if windows:
                carrying = max(carrying, self._held(stream, group))
            found.append(stream.seconds(carrying, self._latency[group, self._which]))
        return np.array(found)[kind]

    def _held(self, stream: Stream, group: int) -> float:
        """Return for how long windows hold the last bytes of a stream back."""
        ahead = self._ahead[group]
        pace = np.maximum(self._pace[group], 2 * ahead / stream.window) / stream.connections
        return float((pace * stream.size - ahead).max())


class LoadBook:
    """Remembers loads: streams of all sizes take the same connections."""

    _REMEMBERED = 64

    def __init__(self, network: Network) -> None:
        self._network = network
        self._known: dict[tuple[Edges, bytes], Loads] = {}

    def loads(self, groups: Index | Sequence[Sequence[int]], edges: Edges) -> Loads:
        """Return the loads of some connections in groups of workers; shape [groups, members]."""
        index: npt.NDArray[np.intp] = np.asarray(groups, dtype=np.intp)
        key = edges, index.tobytes()
        if key not in self._known:
            if len(self._known) >= self._REMEMBERED:
                del self._known[next(iter(self._known))]
            self._known[key] = Loads(self._network, index, edges)
        return self._known[key]
