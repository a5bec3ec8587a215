"""Placement of workers on hosts."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import zip_longest
from typing import Annotated, Any, Literal

from pydantic import BeforeValidator

from simdist._src.base.errors import InputError, suggest
from simdist._src.base.machine.limits import HOST_LIMIT
from simdist._src.base.settings import Coerced, PositiveInt, Settings

_STRATEGIES = ("packed", "spread")


def _is_host_index(value: Any) -> bool:
    return isinstance(value, int) and not isinstance(value, bool) and value >= 0


def _parse_placement(value: Any) -> Any:
    if isinstance(value, (list, tuple)) and value and all(map(_is_host_index, value)):
        return tuple(value)
    if isinstance(value, str) and value in _STRATEGIES:
        return value
    hint = suggest(value, _STRATEGIES) if isinstance(value, str) else ""
    raise ValueError(
        f"got {value!r}; expected 'packed', 'spread', or the index of every worker's host, such as [0, 0, 1, 1].{hint}"
    )


class PlacementSettings(Settings):
    """Settings for the number of hosts and the assignment of workers to them.

    Attributes:
        host_count: number of hosts; null uses as many as the workers need.
        workers_per_host: maximum number of workers per host; they share the host's network links. Model GPUs that each
            have a NIC as separate hosts, as topology ``rail-optimised`` does.
        placement: ``packed`` fills hosts in order. ``spread`` assigns workers round-robin over clusters of nearby hosts
            (sites or pods) and over the hosts within each cluster. A list gives each worker's host index and
            ignores ``workers_per_host``.
    """

    host_count: PositiveInt | None = None
    workers_per_host: PositiveInt = 1
    placement: Annotated[Coerced[Literal["packed", "spread"] | tuple[int, ...]], BeforeValidator(_parse_placement)] = (
        "packed"
    )

    @property
    def sharing(self) -> str:
        """A description of how workers share ``bandwidth``, for reports; empty if each has its own link."""
        return f"{self.workers_per_host} workers behind each host's link" if self.workers_per_host > 1 else ""

    def hosts_needed(self, workers: int) -> int:
        """Return the number of hosts, including unused ones, in a network for the given number of workers.

        Raises:
            InputError: if the workers do not fit, the placement list is invalid, or the host limit is exceeded.
        """
        count = self._hosts_needed(workers)
        HOST_LIMIT.check(count, "network.host_count" if self.host_count else "network.placement")
        return count

    def _hosts_needed(self, workers: int) -> int:
        if isinstance(self.placement, tuple):
            if len(self.placement) != workers:
                raise InputError(
                    f"network.placement: got {len(self.placement)} hosts for {workers} workers; expected one index "
                    "for each worker"
                )
            last = max(self.placement)
            if self.host_count is not None and last >= self.host_count:
                raise InputError(
                    f"network.placement: got host {last} of {self.host_count} hosts; expected indices from 0 to "
                    f"{self.host_count - 1}, or network.host_count={last + 1}"
                )
            return self.host_count or last + 1
        needed = -(-workers // self.workers_per_host)
        if self.host_count is not None and needed > self.host_count:
            raise InputError(
                f"network.host_count: got {self.host_count} hosts with room for {self.workers_per_host} each, for "
                f"{workers} workers; expected at most {self.host_count * self.workers_per_host} workers, "
                f"network.host_count={needed}, or "
                f"network.workers_per_host={-(-workers // self.host_count)}"
            )
        return self.host_count or needed

    def place(self, workers: int, clusters: Sequence[int]) -> tuple[int, ...]:
        """Return the index of each worker's host.

        Args:
            workers: number of workers.
            clusters: cluster index of each host. Its length must equal ``hosts_needed(workers)``.

        Raises:
            InputError: see :meth:`hosts_needed`.
        """
        assert len(clusters) == self.hosts_needed(workers)
        if isinstance(self.placement, tuple):
            return self.placement
        if self.placement == "packed":
            return tuple(worker // self.workers_per_host for worker in range(workers))
        order = self._spread_order(clusters)
        return tuple(next(order) for _ in range(workers))

    def _spread_order(self, clusters: Sequence[int]) -> Iterator[int]:
        """Yield host indices round-robin over the clusters and their hosts, each ``workers_per_host`` times."""
        by_cluster: dict[int, list[int]] = {}
        for host, cluster in enumerate(clusters):
            by_cluster.setdefault(cluster, []).append(host)
        slots = [hosts * self.workers_per_host for hosts in by_cluster.values()]
        return (host for turn in zip_longest(*slots) for host in turn if host is not None)
