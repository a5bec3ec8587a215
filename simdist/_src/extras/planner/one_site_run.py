"""The times of a run on one site alone, at the same global batch. It keeps the losses measured across sites."""

from __future__ import annotations

from typing import Any

from simdist._src.base.errors import InputError
from simdist._src.base.machine.gc_control import disable_full_gc
from simdist._src.base.settings.units import format_size
from simdist._src.extras.planner.core import build_meta_task
from simdist._src.extras.planner.whole_run import plan_whole_run
from simdist._src.reports.simulation.one_site_plan import OneSitePlan
from simdist._src.runs.one_site import build_one_site_overrides
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.user_state import preserve_user_state
from simdist._src.worker.codecs import Cast
from simdist._src.worker.codecs.config import get_cached_codec


def is_wide_cast(name: str) -> bool:
    """Return whether a codec only casts to a dtype of at least 16 bits."""
    codec = get_cached_codec(name)
    return isinstance(codec, Cast) and codec.dtype.itemsize >= 2


def is_exact(scenario: Scenario) -> bool:
    """Return whether a scenario's losses depend, up to rounding, on its global batch but not on its replicas."""
    return (
        scenario.schedule.averages_exactly
        and scenario.optimizer.unwrap().averages_exactly
        and all(is_wide_cast(name) for kind, name in scenario.codecs.items() if kind != "params")
        and not (scenario.compression.replicas or scenario.compression.shards or scenario.attack or scenario.privacy)
        and (scenario.clip_grad_norm is None or scenario.clip_grad_scope == "global")
    )


@disable_full_gc()
@preserve_user_state()
def record_one_site(scenario: Scenario) -> OneSitePlan:
    """Plan all steps of a scenario on one of its sites, at the same global batch.

    Each worker takes a larger micro-batch if that fits in memory, and otherwise more micro-batches.

    Raises:
        InputError: if the run does not fit one site, or cannot be planned.
    """
    if (site := build_one_site_overrides(scenario)) is None:
        raise InputError("all workers are at one site already")
    if any(group.batch_share < 1 for group in scenario.compute.groups):
        raise InputError("the sites have unequal shares of the batch")
    if scenario.schedule.server_replicas or not scenario.schedule.timeless:
        raise InputError("its steps depend on a server or on timing")
    list_layouts = (
        _list_merged_stages if site.keys() & {"mesh.shards", "mesh.stages", "mesh.tensor"} else _list_larger_batches
    )
    for layout in list_layouts(scenario, site):
        alone = override(scenario, {**site, **layout, "engine": {}})
        recorded, steps = plan_whole_run(alone, build_meta_task(override(alone, {"steps": 1})))
        if recorded.bottleneck_bytes_per_step:
            raise InputError("the links within a site are slow links too")
        if recorded.memory.fits():
            return OneSitePlan(steps, alone)
    raise InputError(
        f"the run does not fit one site, where it needs {format_size(recorded.memory.reserved())} per worker"
    )


def _list_larger_batches(scenario: Scenario, site: dict[str, Any]) -> list[dict[str, Any]]:
    """Return overrides that give the global batch to the whole replicas of a site, the fastest first."""
    factor, uneven = divmod(scenario.mesh.replicas, site["mesh.replicas"])
    if uneven:
        raise InputError(f"the batch does not divide among the {site['mesh.replicas']} replicas of one site")
    accumulated = {"accumulate": scenario.accumulate * factor}
    layouts: list[dict[str, Any]] = [accumulated, {**accumulated, "accumulate_sync": "every"}]
    # In a pipeline, more micro-batches are faster than larger ones.
    if isinstance(batch := getattr(scenario.workload, "batch", None), int) and scenario.mesh.stages == 1:
        layouts.insert(0, {"workload.batch": batch * factor})
    return layouts


def _list_merged_stages(scenario: Scenario, site: dict[str, Any]) -> list[dict[str, Any]]:
    """Return overrides that fit a pipeline into a site, the fewest stages first.

    Each stage keeps its shards, on which the losses of some optimizers depend.
    """
    mesh = scenario.mesh
    kept = {"mesh.shards": mesh.shards, "mesh.tensor": mesh.tensor, "mesh.experts": mesh.experts}
    sizes = kept | site
    groups, uneven = divmod(sizes["mesh.shards"] * sizes["mesh.tensor"], mesh.shards * mesh.tensor)
    micro_batches = mesh.replicas * scenario.accumulate
    layouts = []
    for stages in range(1, min(groups, mesh.stages) + 1):
        replicas, spare = divmod(groups, stages)
        if not (uneven or spare or micro_batches % replicas):
            layout: dict[str, Any] = {
                "mesh.replicas": replicas,
                "mesh.stages": stages,
                "accumulate": micro_batches // replicas,
            }
            layouts.append(kept | layout)
    if not layouts:
        raise InputError("a replica's workers do not fit one site")
    return layouts
