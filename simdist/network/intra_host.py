"""Links between workers on the same host."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from simdist.network.array_types import Links
from simdist.network.flow_simulator import Route
from simdist.network.link_settings import LinkSettings


class IntraHostLinks:
    """The internal links of all hosts that run more than one worker.

    Depending on the settings, a host has per-worker links, one shared link, both or neither.

    Attributes:
        links: link names: ``"worker3->host0 inside"``, ``"host0 inside->worker3"`` or ``"host0 inside"`` (shared).
        capacities: capacity of each link in bit/s.
        out, into: index of each worker's outgoing and incoming link, or -1 if it has none; shape [workers].

    Args:
        hosts: the host of each worker.
        settings: provides the intra-host bandwidths and latency.
        first: network-wide index of the first link created here.
    """

    def __init__(self, hosts: Sequence[str], settings: LinkSettings, first: int) -> None:
        self._hosts, self._latency = hosts, settings.host_latency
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
