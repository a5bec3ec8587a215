"""The times of a synchronous run on one site alone. The same global batch gives the same losses without training."""

from __future__ import annotations

from typing import Any

from simdist.codecs import Cast
from simdist.codecs.config import get_cached_codec
from simdist.errors import InputError
from simdist.machine.gc_control import disable_full_gc
from simdist.results.compare.one_site import OneSiteTimes
from simdist.runs.estimate.core import build_meta_task
from simdist.runs.estimate.one_site import build_one_site_overrides
from simdist.runs.estimate.whole_run import plan_whole_run
from simdist.runs.user_state import preserve_user_state
from simdist.scenario import Scenario
from simdist.scenario.overrides import override
from simdist.units import format_size


def is_exact(scenario: Scenario) -> bool:
    """Return whether a scenario's losses depend, up to rounding, on its global batch but not on its replicas."""
    codecs = [get_cached_codec(name) for kind, name in scenario.codecs.items() if kind != "params"]
    return (
        scenario.schedule.averages_exactly
        and scenario.optimizer.unwrap().averages_exactly
        and all(isinstance(codec, Cast) and codec.dtype.itemsize >= 2 for codec in codecs)
        and not (scenario.compression.replicas or scenario.compression.shards or scenario.attack or scenario.privacy)
        and (scenario.clip_grad_norm is None or scenario.clip_grad_scope == "global")
    )


@disable_full_gc()
@preserve_user_state()
def plan_one_site(scenario: Scenario) -> OneSiteTimes:
    """Plan all steps of a scenario on one of its sites, at the same global batch.

    Each worker takes a larger micro-batch if that fits in memory, and otherwise more micro-batches.

    Raises:
        InputError: if the run does not fit one site, or cannot be planned.
    """
    if (site := build_one_site_overrides(scenario)) is None:
        raise InputError("all workers are at one site already")
    if site.keys() & {"mesh.shards", "mesh.stages", "mesh.tensor"}:
        raise InputError("a replica's workers do not fit one site")
    if any(group.batch_share < 1 for group in scenario.compute.groups):
        raise InputError("the sites have unequal shares of the batch")
    factor, uneven = divmod(scenario.mesh.replicas, site["mesh.replicas"])
    if uneven:
        raise InputError(f"the batch does not divide among the {site['mesh.replicas']} replicas of one site")
    accumulated = {"accumulate": scenario.accumulate * factor}
    layouts: list[dict[str, Any]] = [accumulated, {**accumulated, "accumulate_sync": "every"}]
    # In a pipeline, more micro-batches are faster than larger ones.
    if isinstance(batch := getattr(scenario.workload, "batch", None), int) and scenario.mesh.stages == 1:
        layouts.insert(0, {"workload.batch": batch * factor})
    for layout in layouts:
        alone = override(scenario, {**site, **layout, "engine": {}})
        recorded, steps = plan_whole_run(alone, build_meta_task(override(alone, {"steps": 1})))
        if recorded.bottleneck_bytes_per_step:
            raise InputError("the links within a site are slow links too")
        if recorded.memory.fits():
            return OneSiteTimes(alone.workers, steps.simulate_times(alone)[0]["simulated_seconds"])
    raise InputError(
        f"the run does not fit one site, where it needs {format_size(recorded.memory.reserved())} per worker"
    )
