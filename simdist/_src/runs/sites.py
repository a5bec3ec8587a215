"""The cluster that ``--sites``, ``--site``, ``--link`` and related options describe, as scenario overrides."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Any

from simdist._src.base.errors import InputError
from simdist._src.base.machine.limits import HOST_LIMIT
from simdist._src.clock.network.builtin_topologies.sites import Sites
from simdist._src.clock.timing.compute.settings import ComputeSettings, describe_fastest_device
from simdist._src.runs.batch_split import describe_groups, split_batch
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.site_specs import SiteSpec, parse_link

#: Settings that give the rate of the links between sites, directly or from a file.
_RATE_KEYS = ("network.bandwidth", "network.trace")
#: The setting with one entry per site that replaces each setting of all sites.
_LIST_KEYS = {
    "network.bandwidth": "network.bandwidths",
    "network.upload": "network.uploads",
    "network.latency": "network.latencies",
    "network.server_bandwidth": "network.server_bandwidths",
}


@dataclass(frozen=True)
class SiteLayout:
    """Sites whose GPUs share one wide-area link per site (topology ``sites``).

    Attributes:
        sites: number of sites. None means two if a link is given, and otherwise one.
        gpus_per_site: number of GPUs at each site. None means one server of eight.
        link: the link's rate and one-way latency, such as ``"1Gbit/s,30ms"``. Either may come from other settings.
        specs: each site's own GPUs and link, whose values replace those of ``link``. ``sites`` repeats a single one.
    """

    sites: int | None = None
    gpus_per_site: int | None = None
    link: str | None = None
    specs: tuple[SiteSpec, ...] = ()

    def __bool__(self) -> bool:
        return self != SiteLayout()

    def check_settings(self, fixed: Mapping[str, Any]) -> None:
        """Raise InputError if a fixed override contradicts the layout."""
        for option, count in (("--sites", self.sites), ("--gpus-per-site", self.gpus_per_site)):
            if count is not None and (not isinstance(count, int) or count < 1):
                raise InputError(f"{option}: got {count!r}; expected a positive integer")
        if self.specs and self.gpus_per_site:
            raise InputError(
                f"--gpus-per-site: got {self.gpus_per_site}, but --site or --cluster gives the GPUs; expected one of "
                "these options"
            )
        if len(self.specs) > 1 and self.sites not in (None, len(self.specs)):
            raise InputError(
                f"--sites: got {self.sites} with {len(self.specs)} listed sites; expected no --sites, or one --site "
                "to repeat"
            )
        if len(self.specs) == 1 and self.sites is None and (self.link or self.specs[0].link):
            raise InputError("--site: got one site with a link; expected further sites, or --sites N to repeat it")
        for key, value in self._describe_cluster(fixed).items():
            if key in fixed and fixed[key] != value:
                options = "--site, --cluster or --link" if self.specs else "--sites, --gpus-per-site and --link"
                raise InputError(f"{key}: got {fixed[key]!r}, but {options} set it too; expected it once")

    def split_batches(self, points: Mapping[str, Scenario], given: Collection[str]) -> dict[str, Scenario]:
        """Divide each scenario's batch among the listed sites by speed, given the keys that the user has set."""
        return {
            name: split_batch(point, "accumulate" not in given) if self.specs else point
            for name, point in points.items()
        }

    @property
    def names(self) -> tuple[str, ...]:
        """The name of each listed site; an empty string if it has none."""
        return tuple(spec.name for spec in self._list_specs())

    def build_overrides(self, given: Mapping[str, Any]) -> dict[str, Any]:
        """Return the network and mesh settings to apply before the overrides ``given``.

        By default, each site holds one replica, sharded over its GPUs. Mesh axes in ``given`` keep their sizes, and
        ``shards`` and ``replicas`` take up the remaining GPUs. Replicas have equal sizes, so with unequal sites they
        have the largest size that divides each site.

        Raises:
            InputError: if the link's rate is missing, or the mesh does not match the number of GPUs.
        """
        network, counts = self._describe_cluster(given), [spec.gpus.workers for spec in self._list_specs()]
        has_rate = any(key.startswith(_RATE_KEYS) for key in (*network, *given))
        sites, size = len(counts) or self.sites or 1 + (has_rate or self.link is not None), network["network.site_size"]
        total = sum(counts) or sites * size
        if sites > 1 and not has_rate:
            raise InputError(
                f"--link: got {self.link!r} for {sites} sites; expected the rate and one-way latency between them, "
                "such as --link 1Gbit/s,30ms, or --network with a file from `simdist calibrate`"
            )
        mesh = {
            key: given[key] for key in ("mesh.replicas", "mesh.stages", "mesh.shards", "mesh.tensor") if key in given
        }
        if not all(isinstance(count, int) and count > 0 for count in mesh.values()):
            return network  # the scenario's validation reports the invalid value
        left, remainder = divmod(total, math.prod(mesh.values()))
        if "mesh.shards" not in mesh:
            within_site = max(1, size // mesh.get("mesh.tensor", 1))
            mesh["mesh.shards"] = left if "mesh.replicas" in mesh else math.gcd(left, within_site)
            left //= mesh["mesh.shards"] or 1
        if "mesh.replicas" not in mesh:
            mesh["mesh.replicas"], left = left, 1
        if remainder or left != 1:
            sizes = " x ".join(f"{key}={given[key]}" for key in mesh if key in given)
            raise InputError(f"got {sizes} for {sites} sites; expected a mesh that uses all {total} GPUs")
        return {**network, **mesh}

    def _list_specs(self) -> tuple[SiteSpec, ...]:
        repeats = self.sites or 1 if len(self.specs) == 1 else 1
        HOST_LIMIT.check(repeats * sum(spec.gpus.workers for spec in self.specs), "--site")
        return self.specs * repeats

    def _describe_cluster(self, given: Collection[str]) -> dict[str, Any]:
        """Return the network and compute settings. A value that all sites share goes into the setting for all."""
        defaults, specs = Sites(), self._list_specs()
        counts = [spec.gpus.workers for spec in specs]
        size = math.gcd(*counts) or self.gpus_per_site or defaults.site_size
        settings: dict[str, Any] = {"network.topology": defaults.topology, "network.site_size": size}
        settings |= parse_link(self.link)
        if not specs:
            return settings
        if len(set(counts)) > 1:
            settings["network.site_sizes"] = counts
        links = [dict(spec.link) for spec in specs]
        for number, (spec, link) in enumerate(zip(specs, links, strict=True), 1):
            if len(specs) > 1 and not any(key.startswith(_RATE_KEYS) for key in (*link, *settings, *given)):
                raise InputError(
                    f"--link: got no download rate for site {number}; expected one for this site, as in --site "
                    "8xh100,1Gbit/s,30ms, or for all, as in --link 1Gbit/s,30ms"
                )
            if "network.server_bandwidth" not in given and (
                rate := ComputeSettings().resolve_group(spec.gpus).sheet.links
            ):
                link["network.server_bandwidth"] = 8 * rate
        for key, list_key in _LIST_KEYS.items():
            first, *_ = values = [link.get(key) for link in links]
            if len(set(values)) == 1:
                settings |= {} if first is None else {key: first}
            elif None not in values and key in given:
                raise InputError(f"{key}: got a value for all sites, but each has its own; expected one or the other")
            else:
                settings[list_key] = values
        return {**settings, **_describe_gpus(specs)}


def _describe_gpus(specs: tuple[SiteSpec, ...]) -> dict[str, Any]:
    groups = [spec.gpus for spec in specs]
    first, *others = (group.device_settings for group in groups)
    if all(other == first for other in others):
        return {f"compute.{key}": value for key, value in first.items()}
    return {**describe_fastest_device(groups), **describe_groups(groups)}
