"""Simulated times of the rows of an nccl-tests table: exactly, and quickly for many values of one link's settings."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from functools import cache
from typing import Any, NamedTuple

import numpy as np

from simdist._src.clock.communication.algorithms import Nccl, Plan, collectives_named
from simdist._src.clock.communication.algorithms.pipelining import Edges, Floats, Stream
from simdist._src.clock.network.link_settings import LONG_ROUND_TRIP_SECONDS
from simdist._src.clock.network.network import Network
from simdist._src.clock.timing.collectives.pipelined_durations import StreamLoads
from simdist._src.clock.timing.collectives.selection import AlgorithmSelector
from simdist._src.extras.calibration.nccl_reader import NcclTable
from simdist._src.extras.calibration.result import build_topology

#: Bandwidth (bit/s) and latency (s) of the two probe networks: the fitted link never limits the first, and always the
#: second. Only the second is a long-distance link.
_FAST, _SLOW = (1e15, 1e-4), (1e3, 1e-2)


class LinkKeys(NamedTuple):
    """The dotted keys of the bandwidth and the latency of one kind of link."""

    bandwidth: str
    latency: str


def build_network(table: NcclTable, settings: Mapping[str, Any]) -> Network:
    """Build the network of a table's GPUs. If it uses only some GPUs of each server, the others' NICs stay idle."""
    topology = build_topology(settings)
    fields = topology.model_dump(include={"server_size", "cards", "site_size"})
    sizes = {"server_size": table.gpus}
    if fields.get("cards"):
        sizes["cards"] = math.gcd(max(1, fields["cards"] * table.gpus // fields["server_size"]), table.gpus)
    if "site_size" in fields:
        sizes["site_size"] = table.servers * table.gpus
    return topology.model_copy(update=sizes).network(table.servers * table.gpus)


def simulate_table(table: NcclTable, settings: Mapping[str, Any]) -> Floats:
    """Return the simulator's seconds for each row of a table."""
    ranks = tuple(range(table.servers * table.gpus))
    collectives = collectives_named(build_topology(settings).collectives)
    selector = AlgorithmSelector(build_network(table, settings), (1, len(ranks)), collectives)
    seconds = []
    for size in table.seconds:
        (plan,) = selector.select_plans("workers", table.operation, size)
        seconds.append(selector.uncontended_seconds(ranks, table.operation, size, 0, plan))
    return np.array(seconds)


class _Probe(NamedTuple):
    """What two networks reveal about the connections of an algorithm.

    Attributes:
        fast, slow: seconds to send one byte on every connection, in each network.
        near: ``slow`` without the long-distance links, which NCCL does not see.
        latency, latency_slope: each connection's seconds if the link has no latency, and its crossings of the link.
        farthest: the connection with the longest latency.
    """

    fast: float
    slow: float
    near: float
    latency: Floats
    latency_slope: Floats
    farthest: int


class TableModel:
    """A table's simulated times as a function of one kind of link, without building a network for each value.

    The routes do not depend on that link's settings. A transfer takes the longer of a constant and a time inversely
    proportional to the bandwidth, and each connection's latency is linear in the link's, so two networks determine
    both.
    """

    def __init__(self, table: NcclTable, settings: Mapping[str, Any], keys: LinkKeys) -> None:
        self._table = table
        self._ranks = table.servers * table.gpus
        self._topology = build_topology(settings)
        # Within a server, the probes' latencies must stay small enough that NVLink remains the shortest path.
        self._scale = 1e-7 if table.servers == 1 else 1.0
        self._networks = [
            build_network(table, {**settings, keys.bandwidth: bandwidth, keys.latency: latency * self._scale})
            for bandwidth, latency in (_FAST, _SLOW)
        ]
        profile = collectives_named(self._topology.collectives)
        assert isinstance(profile, Nccl), "nccl-tests measures the nccl profile"
        (shape,) = AlgorithmSelector(self._networks[0], (1, self._ranks), profile).get_shapes("workers")
        self._plans = profile.list_candidates(table.operation, shape)
        self._probes: dict[Edges, _Probe] = {}
        self._streams: dict[Plan, list[Stream]] = {}

    def at_bandwidth(self, bandwidth: float) -> Callable[[float], Floats]:
        """Return the function from the link's latency to the seconds of each row."""
        plans = self._plans
        candidates = [self._get_streams(plan) for plan in plans]

        @cache
        def choose(latency: float) -> list[Stream]:
            if len(plans) == 1:
                return candidates[0]
            blind = [self._get_streams(plan.model_copy(update={"far": False})) for plan in plans]
            costs = [[self._time(stream, bandwidth, latency) for stream in rows] for rows in blind]
            return [candidates[plan][row] for row, plan in enumerate(np.argmin(costs, axis=0))]

        def predict(latency: float) -> Floats:
            # Latency affects NCCL's choice only through windows and long-distance links. A round trip has four links.
            streams = choose(latency if 5 * latency >= LONG_ROUND_TRIP_SECONDS else 0.0)
            return np.array([self._time(stream, bandwidth, latency) for stream in streams])

        return predict

    def _get_streams(self, plan: Plan) -> list[Stream]:
        if plan not in self._streams:
            streams = [plan.stream(self._table.operation, size, self._ranks, 0) for size in self._table.seconds]
            assert None not in streams, "all algorithms of the nccl profile are pipelined"
            self._streams[plan] = [stream for stream in streams if stream is not None]
        return self._streams[plan]

    def _time(self, stream: Stream, bandwidth: float, latency: float) -> float:
        if stream.edges not in self._probes:
            self._probes[stream.edges] = self._probe(stream.edges)
        probe = self._probes[stream.edges]
        slow = probe.near if stream.as_known and 2 * latency >= LONG_ROUND_TRIP_SECONDS else probe.slow
        transfer = max(probe.fast, slow * _SLOW[0] / bandwidth) * stream.size
        latencies = probe.latency + probe.latency_slope * latency
        if not stream.as_known:
            window = self._topology.window_over(float(latencies[probe.farthest]))
            pace = max(window.pace, 2 * window.ahead / stream.window) / stream.connections
            transfer = max(transfer, pace * stream.size - window.ahead)
        return stream.seconds(transfer, latencies)

    def _probe(self, edges: Edges) -> _Probe:
        fast, slow = (StreamLoads(network, np.arange(self._ranks)[None], edges) for network in self._networks)
        low, high = _FAST[1] * self._scale, _SLOW[1] * self._scale
        slope = (slow.edge_latencies[0] - fast.edge_latencies[0]) / (high - low)
        latency = fast.edge_latencies[0] - slope * low
        near = float(slow.seconds(Stream(edges, 1, lambda transfer, _: transfer, as_known=True))[0])
        return _Probe(
            float(fast.alone[0]), float(slow.alone[0]), near, latency, slope, int(slow.edge_latencies[0].argmax())
        )
