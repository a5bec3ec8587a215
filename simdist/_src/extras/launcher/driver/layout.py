"""The ranks, nodes and sites of a launch, from torchrun's options and those of a plan."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

from simdist._src.base.errors import InputError
from simdist._src.clock.network.builtin_topologies.sites import Sites
from simdist._src.runs.scenario.launch_settings import LaunchSettings, configure_launch
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.scenario.timing_config import FAST_CLUSTER
from simdist._src.runs.site_specs import SiteSpec

#: The number of GPUs in a node unless an option gives it.
SERVER_SIZE = Sites().server_size
#: Settings with which users place ranks or name links themselves, so that nodes must not replace their topology.
_PLACING_KEYS = ("network.topology", "network.workers_per_host", "network.placement", "network.host_", "network.trace")


@dataclass(frozen=True)
class LaunchLayout:
    """The placement of the ranks. Fields that are None are derived from the others.

    Attributes:
        workers, nodes, per_node: the number of ranks, of nodes at all sites together, and of ranks in a node.
        sites, gpus_per_site, link, specs: see :class:`simdist._src.runs.sites.SiteLayout`.
    """

    workers: int | None = None
    nodes: int | None = None
    per_node: int | None = None
    sites: int | None = None
    gpus_per_site: int | None = None
    link: str | None = None
    specs: tuple[SiteSpec, ...] = ()

    @property
    def has_sites(self) -> bool:
        """Whether any of a plan's options is given."""
        return self != LaunchLayout(self.workers, self.nodes, self.per_node)

    def configure(
        self, section: Mapping[str, Any], changes: Mapping[str, Any], varied: Mapping[str, list[Any]] | None = None
    ) -> LaunchSettings:
        """Return the settings of :func:`configure_launch` on this layout, given the values that it will be retimed for.

        Raises:
            InputError: if the options give no number of ranks, or contradict each other or ``changes``.
        """
        for option, count in (("--nnodes", self.nodes), ("--sites", self.sites)):
            if count is not None and (not isinstance(count, int) or count < 1):
                raise InputError(f"{option}: got {count!r}; expected a positive integer")
        given = {**changes, **(varied or {})}
        layout, cluster = self._place_sites(changes, given) if self.has_sites else self._place_nodes(given)
        workers, per_node = layout._count_ranks()
        script = {**section, "workers_per_node": None if per_node == workers else per_node}
        settings = configure_launch(script, workers, {**cluster, **changes})
        # Sites have the network settings of a preset's plan.
        is_default = self.has_sites and cluster and "network" not in given
        defaults = {f"network.{key}": value for key, value in FAST_CLUSTER.items()} if is_default else {}
        return override(settings, {key: value for key, value in defaults.items() if key not in cluster | given})

    def _count_ranks(self) -> tuple[int, int]:
        """Return the number of ranks in all, and in a node."""
        workers = self.workers
        if workers is None:
            if self.per_node is None and self.nodes is None:
                raise InputError(
                    "--workers: got no number of ranks; expected, for example, `simdist launch --workers 8 train.py`"
                )
            workers = (self.per_node or 1) * (self.nodes or 1)
        if self.per_node is None and self.nodes is None:
            return workers, workers
        per_node = self.per_node or workers // (self.nodes or 1)
        if per_node * (self.nodes or workers // max(1, per_node)) != workers:
            raise InputError(f"--workers: got {workers}; expected the product of --nproc-per-node and --nnodes")
        return workers, per_node

    def _place_nodes(self, given: Mapping[str, Any]) -> tuple[LaunchLayout, dict[str, Any]]:
        """Return this layout, and the overrides that make each of several nodes a server with one link."""
        workers, per_node = self._count_ranks()
        if per_node in (1, workers) or any(key == "network" or key.startswith(_PLACING_KEYS) for key in given):
            return self, {}
        return self, {"network.topology": "sites", "network.site_size": per_node, "network.server_size": per_node}

    def _place_sites(self, fixed: Mapping[str, Any], given: Mapping[str, Any]) -> tuple[LaunchLayout, dict[str, Any]]:
        """Return the layout with the ranks that fill the sites, and the overrides for their network and GPUs."""
        from simdist._src.runs.sites import SiteLayout  # Imported lazily: it loads torch.

        asked = self._count_ranks()[0] if self.workers or (self.nodes and self.per_node) else None
        sites = SiteLayout(*self._size_sites(asked), self.link, self.specs)
        sites.check_settings(fixed)
        planned = sites.build_overrides(given)
        cluster = {key: value for key, value in planned.items() if not key.startswith("mesh.")}
        workers = math.prod(planned[key] for key in planned.keys() - cluster.keys())
        if asked not in (None, workers):
            raise InputError(f"--workers: got {asked} ranks; expected one for each of the {workers} GPUs of the sites")
        size = cluster["network.site_size"]  # divides every site
        if not (self.nodes or self.per_node):
            per_node = size if size <= SERVER_SIZE else math.gcd(size, SERVER_SIZE)
            return replace(self, workers=workers, per_node=per_node), cluster
        layout = replace(self, workers=workers)
        if size % (per_node := layout._count_ranks()[1]):
            raise InputError(
                f"--nproc-per-node: got {per_node}; expected a divisor of {size}, so that nodes fill sites"
            )
        return layout, {**cluster, "network.server_size": per_node}

    def _size_sites(self, workers: int | None) -> tuple[int | None, int | None]:
        """Return the number of sites and of GPUs at each, as far as the ranks and nodes determine them."""
        if self.specs:
            return self.sites, self.gpus_per_site
        if self.gpus_per_site is not None:
            filled = max(1, workers // max(1, self.gpus_per_site)) if workers else None
            return self.sites or filled, self.gpus_per_site
        sites = self.sites or max(2, self.nodes or 1)
        if workers and workers % sites:
            raise InputError(f"--sites: got {sites}; expected a divisor of the {workers} ranks, or --site for each")
        return sites, workers // sites if workers else self.per_node


def review_nodes(settings: LaunchSettings) -> list[str]:
    """Return a note if the ranks of a node are not on one server or island of the network."""
    per_node = settings.launch.workers_per_node or 1
    if per_node == 1:
        return []
    islands = settings.network.network(settings.workers).islands
    if all(island == islands[rank - rank % per_node] for rank, island in enumerate(islands)):
        return []
    note = (
        f"the {per_node} ranks of a node share no fast links in the topology {settings.network.topology!r}; use "
        f"--nnodes or --sites without a topology, or --set network.workers_per_host={per_node}"
    )
    return [note]
