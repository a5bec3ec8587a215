"""The network between workers, with shared link capacities and one fixed route per pair of workers."""

from __future__ import annotations

import math
import threading
from collections import Counter, deque
from collections.abc import Hashable, Sequence
from copy import copy
from functools import cached_property
from numbers import Real
from typing import Any, NamedTuple, TypeAlias

import networkx as nx
import numpy as np
import numpy.typing as npt

from simdist._src.base.errors import InputError, suggest
from simdist._src.base.settings import is_built_in
from simdist._src.clock.network.array_types import Floats, Links
from simdist._src.clock.network.bandwidth_variation import GOLDEN_STRIDE, CoarseVariation, Variation
from simdist._src.clock.network.flow_simulator import Route, WindowLimit
from simdist._src.clock.network.link_settings import LONG_ROUND_TRIP_SECONDS, LinkSettings
from simdist._src.clock.network.max_min_fairness import Sharing
from simdist._src.clock.network.routing import RouteFinder, RoutingPolicy
from simdist._src.clock.network.traces.replay import find_replaced_links

_LOOPBACK = Route((), 0.0)
#: The instants from which the mean rates of a span are estimated.
_INSTANTS_PER_SPAN = 16
#: The mantissas of these rates are multiples of its inverse, which changes a rate by under 2%.
_RATE_STEPS = 64
_PATH_RESULTS = "paths"
#: The built-in settings that reach a network only as the rates and latencies of its links. All others identify routes.
_LINK_VALUES = frozenset(
    {"bandwidth", "bandwidths", "upload", "uploads", "speed", "jitter", "trace", "outages", "latency", "latencies"}
)

Index: TypeAlias = "npt.NDArray[np.intp]"


class _Routing(NamedTuple):
    """The routes and route-derived caches shared by networks that differ only in link bandwidths.

    Networks share this object if two cache keys match. ``layout`` covers the topology and the routing policy.
    ``limits`` covers the workers' hosts and all other settings. ``paths`` is equal if all routes cross the same links,
    whatever their latencies.
    """

    layout: object
    limits: object
    paths: object
    finder: RouteFinder
    by_hosts: dict[tuple[str, str], Route]
    derived: dict[Hashable, Any]


#: A bandwidth search reuses one routing for many networks. A ranking has one per latency and number of connections.
_recent_routings = deque[_Routing](maxlen=16)


class IntraHostLinks:
    """The simulated links between workers on the same machine (such as NVLink), for all hosts with several workers.

    ``hosts`` names each worker's host. A host has per-worker links if ``settings.host_bandwidth_per_worker`` is set,
    and a shared link if ``settings.host_bandwidth_shared`` is set. Network-wide link indices start at ``first``.

    Attributes:
        links: link names: ``"worker3->host0 inside"``, ``"host0 inside->worker3"`` or ``"host0 inside"`` (shared).
        capacities: capacity of each link in bit/s.
        out, into: index of each worker's outgoing and incoming link, or -1 if it has none; shape [workers].
    """

    def __init__(self, hosts: Sequence[str], settings: LinkSettings, first: int) -> None:
        self._hosts = hosts
        self._latency = settings.host_latency
        members: dict[str, list[int]] = {}
        for worker, host in enumerate(hosts):
            members.setdefault(host, []).append(worker)
        shared_hosts = {host: workers for host, workers in members.items() if len(workers) > 1}
        self.links: list[str] = []
        self.capacities: list[float] = []
        self.out, self.into = np.full((2, len(hosts)), -1, dtype=np.intp)
        self._shared: dict[str, Links] = {}

        def add(name: str, rate: float) -> int:
            self.links.append(name)
            self.capacities.append(rate)
            return first + len(self.links) - 1

        for host, workers in shared_hosts.items():
            if settings.host_bandwidth_shared is not None:
                self._shared[host] = (add(f"{host} inside", settings.host_bandwidth_shared),)
            if settings.host_bandwidth_per_worker is not None:
                for worker in workers:
                    self.out[worker] = add(f"worker{worker}->{host} inside", settings.host_bandwidth_per_worker)
                    self.into[worker] = add(f"{host} inside->worker{worker}", settings.host_bandwidth_per_worker)

    def route(self, source: int, target: int) -> Route:
        """Return the route between two workers on the same host."""
        ends = ((int(self.out[source]),), (int(self.into[target]),)) if self.out[source] >= 0 else ((), ())
        return Route((*ends[0], *self._shared.get(self._hosts[source], ()), *ends[1]), self._latency, self._latency)


class AccessPoints(NamedTuple):
    """The points at which each worker attaches to the network; every array has shape [workers].

    Attributes:
        host: index of the worker's host.
        site: index of the host's only neighbor, usually a switch, or of the host itself if it has several neighbors.
        up, down: indices of the links from the host to ``site`` and back; -1 if ``site`` is the host.
        out, into: indices of the worker's outgoing and incoming intra-host links; -1 if it has none.
    """

    host: Index
    site: Index
    up: Index
    down: Index
    out: Index
    into: Index


class Network:
    """The link capacities and worker-to-worker routes of a network graph.

    A link is one directed edge, or both directions of a half-duplex edge. Workers on the same host (graph node) are
    joined by :class:`~simdist._src.clock.network.network.IntraHostLinks` only if an intra-host bandwidth is configured.

    Attributes:
        links: name of each link: the edge's ``name`` attribute, or else ``"host0->switch"`` (``"a<->b"`` if
            half-duplex). See :class:`~simdist._src.clock.network.network.IntraHostLinks` for intra-host names.
        link_of: maps each directed edge of the graph to its index in ``links``.
        capacities: nominal payload bandwidth of each link in bit/s.
        latencies: one-way seconds of each link, and of the other direction if it is half-duplex; shape [links, 2].
            Intra-host links have zeros.
        variation: the factors by which the capacities change over time, or None.
        traced_links: indices of the links whose rates a trace replaces.
        sharing: the max-min fair allocator for these capacities.
        hosts: host of each worker.
        islands: island index of each worker; an island is a set of nearby workers.
        servers: physical machine of each worker. One machine may contain several hosts.
        cards: index of the NIC that each worker uses on its server.
        long_distance_mask: marks long-distance links between switches. A host's NIC does not reveal their bandwidth.
        has_latency: whether any link or setting delays a message.
        evens_chunks: whether messages that differ by one byte are timed as equal.
        first_window: initial slow-start window in bytes; infinite if slow start is disabled.
        parallel_connections: connections over which each transfer is spread.
        route_results: a cache for results that follow from the routes, shared by networks that differ only in rates.

    Args:
        graph: directed edges with ``bandwidth`` (bit/s), ``latency`` (s), and optionally ``name`` and ``duplex``, which
            overrides the argument ``links.duplex``.
        hosts: graph node of each worker; workers may share a node.
        links: link settings, not the names in ``self.links`` (default: full duplex, no headers, constant bandwidth).
        routing: ``shortest`` or ``ecmp`` (see :mod:`simdist._src.clock.network.routing`).
        ecmp_seed: seed of the hash that assigns host pairs to paths.
        islands: island index of each worker (default: a single island).
        servers: (server name, NIC index) of each worker (default: its host and NIC 0).
        slow: indices of the links that follow a trace which names none.

    Raises:
        InputError: if a worker's host is not in the graph, the hosts are not connected, or a link is invalid.
    """

    def __init__(
        self,
        graph: nx.DiGraph[str],
        hosts: Sequence[str],
        *,
        links: LinkSettings | None = None,
        routing: RoutingPolicy = "shortest",
        ecmp_seed: int = 0,
        islands: Sequence[int] | None = None,
        servers: Sequence[tuple[str, int]] | None = None,
        slow: frozenset[int] = frozenset(),
    ) -> None:
        settings = LinkSettings() if links is None else links
        self.hosts = tuple(hosts)
        self.islands = (0,) * len(self.hosts) if islands is None else tuple(islands)
        servers = [(host, 0) for host in self.hosts] if servers is None else servers
        self.servers = tuple(server for server, _ in servers)
        self.cards = tuple(card for _, card in servers)
        assert len(self.islands) == len(self.hosts) == len(self.servers)
        _check_reachable(graph, self.hosts)
        names, bandwidths, link_of = _capacities(graph, settings.duplex)
        self._inside = IntraHostLinks(self.hosts, settings, len(names))
        self.links = (*names, *self._inside.links)
        self.link_of = link_of
        nominal = np.concatenate([bandwidths * settings.efficiency, self._inside.capacities])
        self._set_rates(nominal * (settings.speed or 1.0), settings.variation(names, bandwidths, slow))
        self.traced_links = find_replaced_links(settings.trace, names, slow)
        edges = tuple((one, other, link_of[one, other], data["latency"]) for one, other, data in graph.edges(data=True))
        self.long_distance_mask = np.zeros(len(self.links), dtype=bool)
        self.latencies = np.zeros((len(self.links), 2))
        host_nodes = set(self.hosts)
        for one, other, link, latency in edges:
            self.latencies[link, int(one > other)] = latency
            if 2 * latency >= LONG_ROUND_TRIP_SECONDS and not {one, other} & host_nodes:
                self.long_distance_mask[link] = True
        self.has_latency = any([settings.message_overhead, settings.host_latency, *(edge[3] for edge in edges)])
        self._routing = routing
        self._overhead = settings.message_overhead
        self._window_over = settings.window_over
        self._windows: dict[float, WindowLimit] = {}
        self.evens_chunks = settings.evens_chunks(len(self.hosts))
        self.first_window = settings.first_window
        self.parallel_connections = settings.parallel_connections or 1.0
        # A RouteFinder searches on demand and so changes its own state; each thread needs its own.
        layout = threading.get_ident(), tuple(graph), edges, routing, ecmp_seed
        ignored = _LINK_VALUES if is_built_in(settings) else ()  # a user's windows may follow from a rate
        limits = self.hosts, type(settings), {key: repr(value) for key, value in settings if key not in ignored}
        alike = [known for known in tuple(_recent_routings) if known.layout == layout]
        shared = next((known for known in alike if known.limits == limits), None)
        if shared is None:
            finder = alike[0].finder if alike else RouteFinder(graph, link_of, routing, ecmp_seed)
            # In a tree, no latency can change a route.
            is_tree = nx.is_forest(nx.Graph([edge[:2] for edge in edges])) if edges else True
            paths = threading.get_ident(), [edge[:3] for edge in edges] if is_tree else layout, routing, limits
            results = (known.derived[_PATH_RESULTS] for known in tuple(_recent_routings) if known.paths == paths)
            shared = _Routing(layout, limits, paths, finder, {}, {_PATH_RESULTS: next(results, {})})
            _recent_routings.append(shared)
        self._paths = shared.finder
        self._routes = shared.by_hosts
        self.route_results = shared.derived

    def _set_rates(self, capacities: Floats, variation: Variation | None) -> None:
        self.capacities = capacities
        self.variation = variation
        self.sharing = Sharing(capacities, variation, self.links)
        for cached in ("_undisturbed", "capacity_order", "order_results"):
            vars(self).pop(cached, None)

    @property
    def nominal(self) -> Network:
        """This network without jitter and outages, and with the peak rates of a trace."""
        return self._undisturbed or self

    @cached_property
    def _undisturbed(self) -> Network | None:
        if self.variation is None:
            return None
        capacities = self.capacities.copy()
        capacities[: len(self.links) - len(self._inside.links)] *= self.variation.nominal
        return self._copy(capacities, None)

    def shift(self, fraction: float) -> Network:
        """Return this network from a later time on; see :meth:`Variation.shift`."""
        variation = self.variation and self.variation.shift(fraction)
        return self._copy(self.capacities, variation) if variation else self.nominal

    def coarsen(self, interval: float) -> Network:
        """Return this network with at most two changes of rates in ``interval`` seconds; see ``CoarseVariation``."""
        return self._copy(self.capacities, CoarseVariation(self.variation, interval)) if self.variation else self

    def draw_constant_rates(self, count: int, seconds: float) -> list[tuple[Network, int]]:
        """Return constant networks for ``count`` evenly spread spans of so many ``seconds``, and how often each occurs.

        A collective waits for its slowest link. Links with equal nominal rates thus all get the lowest rate among them,
        which also keeps workers symmetric. Its mean over the span is rounded, so that similar spans share a network.
        Spans in which a link is down are left out, and so are all if the rates do not vary in the long run.
        """
        nominal, kinds = np.unique(self.nominal.capacities, return_inverse=True)
        drawn = Counter[tuple[float, ...]]()
        for number in range(count):
            if (shifted := self.shift((number + 0.5) / count)).varies:
                lowest = np.full((_INSTANTS_PER_SPAN, len(nominal)), np.inf)
                for index, row in enumerate(lowest):
                    np.minimum.at(row, kinds, shifted.sharing.capacities_at(seconds * (index * GOLDEN_STRIDE % 1)))
                mantissas, exponents = np.frexp(lowest.mean(axis=0))
                drawn[tuple(np.ldexp(np.round(mantissas * _RATE_STEPS) / _RATE_STEPS, exponents).tolist())] += 1
        return [(self._copy(np.array(rates)[kinds], None), times) for rates, times in drawn.items() if all(rates)]

    def _copy(self, capacities: Floats, variation: Variation | None) -> Network:
        other = copy(self)
        other._set_rates(capacities, variation)
        return other

    @property
    def workers(self) -> int:
        return len(self.hosts)

    @property
    def varies(self) -> bool:
        """Whether the bandwidth of any link changes over simulated time."""
        return self.sharing.varies

    @cached_property
    def capacity_order(self) -> tuple[int, ...]:
        """For each link, the number of distinct capacities below its own."""
        return tuple(np.unique(self.capacities, return_inverse=True)[1].tolist())

    @cached_property
    def order_results(self) -> dict[Hashable, Any]:
        """The part of ``route_results`` for results that also depend on :attr:`capacity_order`."""
        results: dict[Hashable, Any] = self.route_results.setdefault(self.capacity_order, {})
        return results

    @property
    def path_results(self) -> dict[Hashable, Any]:
        """A cache that is also shared by networks with other latencies, if their routes cross the same links."""
        results: dict[Hashable, Any] = self.route_results.setdefault(_PATH_RESULTS, {})
        return results

    def route(self, source: int, target: int) -> Route:
        """Return the route from one worker to another. A worker's route to itself has no links and no latency."""
        if source == target:
            return _LOOPBACK
        pair = self.hosts[source], self.hosts[target]
        if pair[0] == pair[1]:
            return self._inside.route(source, target)
        route = self._routes.get(pair)
        if route is None:
            links, latency = self._paths.route(*pair)
            if latency not in self._windows:
                self._windows[latency] = self._window_over(latency)
            route = self._routes[pair] = Route(links, latency + self._overhead, latency, self._windows[latency])
        return route

    @cached_property
    def ends(self) -> AccessPoints | None:
        """The switch and links by which each worker's host attaches to the network.

        None with multi-path (ECMP) routing, or if the hosts' links differ in latency.
        """
        if self._routing != "shortest":
            return None
        # Site indices by (node, is a neighbor), as a host can be both its own site and another host's only neighbor.
        numbers: dict[tuple[str, bool], int] = {}
        rows = []
        latencies = set()
        for host in dict.fromkeys(self.hosts):
            access = self._paths.find_access_link(host)
            if access is None:
                rows.append((numbers.setdefault((host, False), len(numbers)), -1, -1))
            else:
                gate, up, down, *seconds = access
                rows.append((numbers.setdefault((gate, True), len(numbers)), up, down))
                latencies.add(tuple(seconds))
        if len(latencies) > 1:
            return None
        number_of = {host: number for number, host in enumerate(dict.fromkeys(self.hosts))}
        number = np.array([number_of[host] for host in self.hosts], dtype=np.intp)
        site, up, down = np.array(rows, dtype=np.intp).T[:, number]
        return AccessPoints(number, site, up, down, self._inside.out, self._inside.into)


def _capacities(graph: nx.DiGraph[str], duplex: str) -> tuple[list[str], Floats, dict[tuple[str, str], int]]:
    """Return each link's name, each link's bandwidth in bit/s, and a map from directed edge to link index."""
    names: list[str] = []
    bandwidths: list[float] = []
    link_of: dict[tuple[str, str], int] = {}
    for source, target, data in graph.edges(data=True):
        where = f"link {source!r} -> {target!r}"
        bandwidth = _require_number(data, "bandwidth", where)
        if not bandwidth > 0 or _require_number(data, "latency", where) < 0:
            raise InputError(
                f"got bandwidth {bandwidth:g} and latency {data['latency']:g} on {where}; "
                "expected a bandwidth above zero and a latency of zero or more"
            )
        half = data.get("duplex", duplex) == "half"
        back = link_of.get((target, source)) if half else None
        if back is not None:
            if bandwidths[back] != bandwidth:
                raise InputError(
                    f"got bandwidths {bandwidths[back]:g} and {bandwidth:g} for the two directions of {where}, which "
                    "is half-duplex; expected one bandwidth, as both share it, or duplex: full"
                )
            link_of[source, target] = back
            continue
        link_of[source, target] = len(names)
        names.append(str(data.get("name", f"{source}<->{target}" if half else f"{source}->{target}")))
        bandwidths.append(bandwidth)
    return names, np.array(bandwidths, dtype=np.float64), link_of


def _require_number(link: dict[str, Any], key: str, where: str) -> float:
    value = link.get(key)
    if type(value) is float and math.isfinite(value):  # checking for an abstract class is slow
        return value
    if isinstance(value, bool) or not isinstance(value, Real) or not math.isfinite(value):
        raise InputError(f"got {key} {value!r} on {where}; expected a number")
    return float(value)


def _check_reachable(graph: nx.DiGraph[str], hosts: tuple[str, ...]) -> None:
    for worker, host in enumerate(hosts):
        if host not in graph:
            raise InputError(
                f"got a network without the host {host!r} of worker {worker}; expected a node for every worker."
                f"{suggest(host, [str(node) for node in graph.nodes()])}"
            )
    first = hosts[0]
    reached = {first, *nx.descendants(graph, first)}
    reaching = {first, *nx.ancestors(graph, first)}
    for worker, host in enumerate(hosts):
        if host not in reached or host not in reaching:
            one, other = (first, host) if host not in reached else (host, first)
            raise InputError(
                f"got a disconnected network: host {one!r} cannot reach host {other!r} (worker {worker}); "
                "expected a path of links from every worker's host to every other"
            )
