"""The options ``--sites``, ``--site``, ``--link`` and ``--cluster`` for workers whose mesh is already given."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from simdist._src.base.errors import InputError
from simdist._src.base.machine.terminal import print_notice
from simdist._src.base.settings import Settings
from simdist._src.clock.network.builtin_topologies.sites import Sites
from simdist._src.clock.network.builtin_topologies.two_level import TwoLevel
from simdist._src.clock.network.builtin_topologies.wan import Wan
from simdist._src.clock.network.topology import Topology
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.scenario.timing_config import Conditions
from simdist._src.runs.site_specs import Cluster, SiteSpec, parse_cluster, parse_link
from simdist._src.runs.sweep.grid import expand_grid

if TYPE_CHECKING:
    from simdist._src.runs.scenario import Scenario, Sweep

#: Network settings that would take precedence over each part of a link.
_LINK_OVERRIDES = {
    "network.bandwidth": ("bandwidths", "upload", "uploads", "trace"),
    "network.upload": ("uploads",),
    "network.latency": ("latencies",),
}
#: Network settings that describe the sites and hosts of an earlier layout.
_LAYOUT_SETTINGS = (
    "site_sizes", "bandwidths", "uploads", "latencies", "server_bandwidths", "host_count", "workers_per_host",
    "placement", "host_bandwidth_per_worker", "host_bandwidth_shared", "host_latency",
)  # fmt: skip


@dataclass(frozen=True)
class SiteOptions:
    """Sites that the workers fill in rank order. Unlike in a plan, they change only ``network`` and ``compute``.

    Attributes:
        sites, gpus_per_site, link, specs: see :class:`simdist._src.runs.sites.SiteLayout`. The sizes follow from
            the number of workers, and a link alone applies to the sites that the network already has.
    """

    sites: int | None = None
    gpus_per_site: int | None = None
    link: str | None = None
    specs: tuple[SiteSpec, ...] = ()

    @classmethod
    def parse(
        cls, sites: int | None, gpus_per_site: int | None, link: str | None, cluster: Cluster | None
    ) -> SiteOptions:
        """Read and validate the options.

        Raises:
            InputError: if a count, link or site is invalid.
        """
        for option, count in (("--sites", sites), ("--gpus-per-site", gpus_per_site)):
            if count is not None and (not isinstance(count, int) or count < 1):
                raise InputError(f"{option}: got {count!r}; expected a positive integer")
        if not isinstance(link, str | None):
            raise InputError(f"link: got {link!r}; expected one link, such as '1Gbit/s,30ms'")
        return cls(sites, gpus_per_site, link, parse_cluster(cluster))

    def __bool__(self) -> bool:
        return self != SiteOptions()

    def place[S: Scenario | Conditions](self, settings: S, fixed: Mapping[str, Any]) -> S:
        """Return the settings with the overrides ``fixed``, on these sites."""
        if not self:
            return override(settings, fixed)
        placed = override(settings, {**self.build_overrides(override(settings, _omit_network(fixed)), fixed), **fixed})
        if self == SiteOptions(link=self.link):  # The number of sites was not given.
            print_notice(describe_sites(placed))
        return placed

    def place_sweep(self, sweep: Sweep, fixed: Mapping[str, Any], over: Mapping[str, list[Any]]) -> Sweep:
        """Return :func:`simdist._src.runs.scenario.loading.extend_sweep` with every run on these sites.

        Raises:
            InputError: if the runs of one method need different sites.
        """
        from simdist._src.runs.scenario.loading import extend_sweep  # Imported lazily: it loads torch.

        if not self:
            return extend_sweep(sweep, fixed, over)
        sweep = extend_sweep(sweep, _omit_network(fixed), over)
        network = {key: fixed[key] for key in fixed if key not in _omit_network(fixed)}
        placed = {}
        notes = []
        for label, keys in (sweep.methods or {"": {}}).items():
            points = expand_grid(sweep.base, _omit_network(sweep.over), _omit_network({**keys, **sweep.fixed}))
            given = {**keys, **sweep.fixed, **fixed}
            first, *others = (self.build_overrides(point.scenario, given, sweep.over) for point in points)
            if any(other != first for other in others):
                counts = sorted({point.scenario.workers for point in points})
                raise InputError(
                    f"--sites: got runs of {counts} workers; expected --gpus-per-site N instead, or a method for each"
                )
            placed[label] = {**first, **keys}
            if self == SiteOptions(link=self.link):
                notes.append(describe_sites(override(points[0].scenario, first)))
        for note in dict.fromkeys(notes):
            print_notice(note)
        if sweep.methods:
            return extend_sweep(sweep.model_copy(update={"methods": placed}), network, {})
        return extend_sweep(sweep, {**placed[""], **network}, {})

    def build_overrides(
        self, timed: Scenario | Conditions, fixed: Mapping[str, Any], varied: Collection[str] = ()
    ) -> dict[str, Any]:
        """Return the overrides that put the workers on these sites, except for keys that are fixed or varied.

        Raises:
            InputError: if the workers do not fill the sites, or the options contradict each other or ``fixed``.
        """
        if not self:
            return {}
        given = {**dict.fromkeys(varied), **fixed}
        for key in {"network", "network.topology"}.intersection(given):
            if given[key] != Sites().topology:
                raise InputError(f"{key}: got it with --sites, --site, --link or --cluster; expected one network")
        network = timed.network
        is_link_only = self == SiteOptions(link=self.link) and "network.topology" not in given
        if is_link_only and isinstance(network, Sites | TwoLevel | Wan):
            changes = self._replace_link(timed, fixed)
        else:
            changes = self._replace_sites(timed, fixed, given)
        stale = [name for key in changes for name in _LINK_OVERRIDES.get(key, ())]
        if "network.topology" in changes:
            stale += _LAYOUT_SETTINGS
            if not isinstance(network, Sites):  # Another topology's own settings go with it.
                stale = [name for name in stale if name in Topology.model_fields]
        changes = {**_reset("network", network, stale), **changes}
        return {key: value for key, value in changes.items() if key not in given}

    def _replace_link(self, timed: Scenario | Conditions, fixed: Mapping[str, Any]) -> dict[str, Any]:
        network = timed.network
        if len(network.clusters(network.hosts_needed(timed.workers))) == 1:
            raise InputError(f"--link: got {self.link!r}, but all workers are at one site; expected --sites N with it")
        changes = parse_link(self.link)
        for key in changes.keys() & fixed.keys():
            raise InputError(f"{key}: got {fixed[key]!r}, but --link sets it too; expected it once")
        if isinstance(network, TwoLevel) and "network.latency" in changes:
            changes["network.latency"] /= 2  # Its routes between sites have two such links.
        return changes

    def _replace_sites(
        self, timed: Scenario | Conditions, fixed: Mapping[str, Any], given: Mapping[str, Any]
    ) -> dict[str, Any]:
        from simdist._src.runs.sites import SiteLayout  # Imported lazily: it loads torch.

        layout = SiteLayout(*self._size_sites(timed.workers), self.link, self.specs)
        layout.check_settings(fixed)
        planned = layout.build_overrides({key: value for key, value in given.items() if not key.startswith("mesh.")})
        gpus = planned.pop("mesh.replicas") * planned.pop("mesh.shards")
        if gpus != timed.workers:
            raise InputError(
                f"{'--site' if self.specs else '--sites'}: got {gpus} GPUs for {timed.mesh.describe_size()}; expected "
                "one GPU for each worker"
            )
        if not self.specs:
            return planned
        if any(group.batch_share < 1 for group in timed.compute.groups):
            raise InputError("--site: got a plan whose batch is divided among its GPUs; expected a new `simdist plan`")
        return {**_reset("compute", timed.compute, ["groups"]), **planned}

    def _size_sites(self, workers: int) -> tuple[int | None, int | None]:
        """Return the number of sites and of GPUs at each."""
        if self.specs or (self.sites and self.gpus_per_site):
            return self.sites, self.gpus_per_site
        count = self.gpus_per_site or self.sites or 2
        if workers % count:
            raise InputError(
                f"{'--gpus-per-site' if self.gpus_per_site else '--sites'}: got {count}; expected a divisor of the "
                f"{workers} workers, or --site for each site"
            )
        return (workers // count, count) if self.gpus_per_site else (count, workers // count)


#: Leaves every network as it is.
NO_SITES = SiteOptions()


def _omit_network(changes: Mapping[str, Any]) -> dict[str, Any]:
    """Return overrides without those of the network, which may be valid only once the sites are in place."""
    return {key: value for key, value in changes.items() if key.partition(".")[0] != "network"}


def describe_sites(timed: Scenario | Conditions) -> str:
    """Return a sentence on where the workers are."""
    sizes = list(Counter(timed.network.network(timed.workers).islands).values())
    if len(timed.network.clusters(timed.network.hosts_needed(timed.workers))) == 1:
        return "All workers are at one site"
    counts = f"{sizes[0]} each" if len(set(sizes)) == 1 else " + ".join(map(str, sizes))
    return f"The workers are at {len(sizes)} sites ({counts})"


def _reset(section: str, settings: Settings, names: Collection[str]) -> dict[str, Any]:
    """Return the overrides that restore the defaults of those of the named settings that exist and differ."""
    fields = type(settings).model_fields
    defaults = {name: fields[name].default for name in names if name in fields}
    return {f"{section}.{name}": value for name, value in defaults.items() if getattr(settings, name) != value}
