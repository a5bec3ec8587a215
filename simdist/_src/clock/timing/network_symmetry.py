"""The search for workers, channels, connections and links with equal times, of which one each is simulated.

A *channel* is a process group, or the sender and receiver of point-to-point messages. A *connection* is a pair of its
ranks between which messages flow. Connections start with one color if they send equally many bytes in every round.

After :mod:`color refinement <simdist._src.clock.timing.color_refinement>`, connections of one color belong to channels
of one color and cross links of the same colors, and all links of a color carry equally many connections of each color.
Max-min fair rates depend only on capacities and on the number of messages per link, so connections of one color have
the same rate. By induction over the events of the simulation, they also have the same times. The reduction is exact.
"""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from copy import copy
from itertools import chain
from typing import NamedTuple
from weakref import WeakKeyDictionary

import numpy as np

from simdist._src.clock.network.flow_simulator import Route
from simdist._src.clock.network.max_min_fairness import Sharing
from simdist._src.clock.network.network import Index, Network
from simdist._src.clock.network.round_script import RoundScript
from simdist._src.clock.timing.collectives.timed_messages import MessageTable, list_routes
from simdist._src.clock.timing.color_refinement import (
    Colors,
    Edges,
    absorb,
    assign_colors,
    number_classes,
    refine,
    refine_until_stable,
)


class ChannelKind(NamedTuple):
    """Channels that send the same messages with the same algorithms.

    Attributes:
        members: the workers of each channel; shape [channels, ranks].
        connections: as in :class:`MessageTable`, for all of their messages together.
        colors: equal for connections that send the same bytes in every round; shape [connections].
    """

    members: Index
    connections: Index
    colors: Colors

    @classmethod
    def from_tables(cls, members: Index, tables: Sequence[MessageTable]) -> ChannelKind:
        """Describe channels that each run the collectives in ``tables``."""
        connections = np.unique(np.concatenate([np.empty(0, dtype=np.intp), *(table.connections for table in tables)]))
        colors = np.zeros(len(connections), dtype=np.uint64)
        for table in tables:
            messages = refine(table.round.astype(np.uint64), table.size.astype(np.uint64))
            colors = absorb(colors, np.searchsorted(connections, table.connections)[table.connection], messages)
        return cls(members, connections, number_classes(colors)[1].astype(np.uint64))

    def describe(self) -> Hashable:
        """Return a cache key, which collectives of other sizes share if the same connections are alike."""
        return self.members.shape, *(part.tobytes() for part in self)


def list_channel_routes(network: Network, kinds: Sequence[ChannelKind]) -> list[Route]:
    """Return the route of each connection of each channel."""
    return [route for kind in kinds for route in list_routes(network, kind.members, kind.connections)]


def color_delays(routes: Sequence[Route]) -> Colors:
    """Return colors that are equal for routes with the same latencies and window."""
    return assign_colors([route[1:] for route in routes])


class NetworkSymmetry:
    """The classes of workers and channels, and the network as one channel of each class sees it.

    Args:
        workers: equal for workers that do the same work from the same time on.
        kinds: the channels, which are numbered consecutively over all kinds.
        routes: the result of :func:`list_channel_routes`.
        memberships: the edges between the sets ``workers`` and ``channels``, in both directions.

    Attributes:
        representatives: the first worker of each class.
        worker_of: the class of each worker; shape [workers].
        channel_of: for each channel, the first one of its class.
        sharing: the fair-rate model over one link of each class.
        saves_work: whether any worker or connection stands for another.
    """

    def __init__(
        self,
        network: Network,
        workers: Colors,
        kinds: Sequence[ChannelKind],
        routes: Sequence[Route],
        memberships: Sequence[Edges],
    ) -> None:
        self._kinds = [kind for kind in kinds for _ in range(len(kind.members))]
        counts = np.array([len(kind.connections) for kind in self._kinds], dtype=np.intp)
        self._offsets = np.cumsum(counts) - counts
        crossings = _list_crossings(routes)
        ownership = Edges("channels", np.repeat(np.arange(len(counts)), counts), "connections", np.arange(len(routes)))
        sizes = np.concatenate([workers[:0], *(kind.colors for kind in self._kinds)])
        initial = {
            "workers": workers,
            "channels": assign_colors(map(id, self._kinds)),
            "connections": refine(color_delays(routes), sizes),
            "links": assign_colors(network.capacities.tolist()),
        }
        edges = [ownership, crossings, crossings.reverse(), ownership.reverse(), *memberships]
        colors = refine_until_stable(initial, edges)
        self.representatives, self.worker_of = number_classes(colors["workers"])
        first_channels, channel_classes = number_classes(colors["channels"])
        self.channel_of: list[int] = first_channels[channel_classes].tolist()
        self._links, link_classes = number_classes(colors["links"])
        self.sharing = self._build_sharing(network)
        first_connections, self._classes = number_classes(colors["connections"])
        self.saves_work = len(self.representatives) < len(workers) or len(first_connections) < len(routes)
        # A link is listed once for each connection of the class that crosses it.
        crossed: list[list[int]] = [[] for _ in first_connections]
        kept = np.isin(crossings.targets, self._links)
        hops = np.column_stack([self._classes[crossings.sources[kept]], link_classes[crossings.targets[kept]]])
        for connection, link in hops.tolist():
            crossed[connection].append(link)
        self._crossed = dict(zip(first_connections.tolist(), (tuple(sorted(links)) for links in crossed), strict=True))
        self._routes = self._build_routes(routes)
        #: By table and channel, the messages, and each one's class of connections with its number of copies.
        self._reduced = WeakKeyDictionary[MessageTable, dict[int, tuple[RoundScript, dict[int, int]]]]()

    def with_capacities(self, network: Network) -> NetworkSymmetry:
        """Return a copy with the link capacities of ``network``; routes, and which links are equal, must match."""
        other = copy(self)
        other.sharing = self._build_sharing(network)
        return other

    def with_delays(self, routes: Sequence[Route]) -> NetworkSymmetry:
        """Return a copy with the delays of ``routes``; their links and :func:`color_delays` must match."""
        other = copy(self)
        other._routes = self._build_routes(routes)
        return other

    def _build_routes(self, routes: Sequence[Route]) -> list[Route]:
        return [Route(links, *routes[first][1:]) for first, links in self._crossed.items()]

    def _build_sharing(self, network: Network) -> Sharing:
        return Sharing(network.capacities[self._links], names=[network.links[link] for link in self._links.tolist()])

    def get_route(self, channel: int) -> Route:
        """Return the route that stands for the first connection of a channel, and for all others of its class."""
        return self._routes[int(self._classes[self._offsets[channel]])]

    def reduce_messages(self, channel: int, table: MessageTable) -> tuple[RoundScript, list[Route]]:
        """Return a channel's collective with only one connection of each class, and the routes that it refers to."""
        known = self._reduced.setdefault(table, {})
        if channel not in known:
            known[channel] = self._select_messages(channel, table)
        script, copies = known[channel]
        routes = ((self._routes[number], count) for number, count in copies.items())
        return script, [route if count == 1 else route._replace(links=route.links * count) for route, count in routes]

    def _select_messages(self, channel: int, table: MessageTable) -> tuple[RoundScript, dict[int, int]]:
        own = self._offsets[channel] + np.searchsorted(self._kinds[channel].connections, table.connections)
        classes, first, route_of = np.unique(self._classes[own], return_index=True, return_inverse=True)
        copies = np.ones(len(classes), dtype=np.intp)
        kept = np.flatnonzero(np.isin(table.connection, first))
        if len(table.repeats) == 1 and len(set(table.size[kept].tolist())) == 1:
            # Parallel rings repeat a connection. One message that crosses its links as often stands for them.
            _, distinct, copies = np.unique(route_of[table.connection[kept]], return_index=True, return_counts=True)
            kept = kept[distinct]
        used = route_of[table.connection[kept]]
        script = RoundScript.encode(table.repeats, table.round[kept], used, table.size[kept])
        return script, dict(zip(classes.tolist(), copies.tolist(), strict=True))


def _list_crossings(routes: Sequence[Route]) -> Edges:
    connections = np.repeat(np.arange(len(routes)), [len(route.links) for route in routes])
    links = np.fromiter(chain.from_iterable(route.links for route in routes), dtype=np.intp)
    return Edges("connections", connections, "links", links)
