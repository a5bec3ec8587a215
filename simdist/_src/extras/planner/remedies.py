"""Settings that relieve an estimate's bottleneck. Each is planned before it is suggested."""

from __future__ import annotations

import warnings
from collections.abc import Iterator
from typing import Any, NamedTuple

from simdist._src.base.errors import InputError
from simdist._src.base.settings.registry import format_call, parse_call
from simdist._src.base.settings.units import format_rate
from simdist._src.clock.network.topology import scale_rates
from simdist._src.extras.planner import core
from simdist._src.extras.planner.core import RunEstimate, SimulatorCache
from simdist._src.extras.planner.memory_fit import change_plan
from simdist._src.runs.replay.bottleneck import Bottleneck
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.scenario.timing_config import resize_shards

#: A remedy must raise the throughput by at least this factor.
MIN_SPEEDUP = 1.05
#: The factor by which a remedy lowers a rank, or raises an interval or a rate.
_FACTOR = 4


class Remedy(NamedTuple):
    """Overrides that speed up a plan.

    Attributes:
        step_seconds: the step time with these overrides.
        speedup: the factor by which they raise the examples per second.
    """

    settings: dict[str, Any]
    step_seconds: float
    speedup: float


def find_remedy(plan: RunEstimate, simulators: SimulatorCache | None = None) -> Remedy | None:
    """Return the most specific change that relieves the plan's bottleneck, or None if it is compute-bound.

    If the plan fits in memory, the changed plan must fit too.
    """
    for settings in _list_changes(plan):
        try:
            with warnings.catch_warnings():
                warnings.simplefilter("ignore")  # warnings would concern settings that the user did not give
                changed = core.plan(change_plan(plan.scenario, settings), simulators)
        except InputError:  # the change does not apply to this method or model
            continue
        speedup = plan.step_seconds / changed.step_seconds * changed.scenario.accumulate / plan.scenario.accumulate
        if speedup >= MIN_SPEEDUP and (changed.memory.fits() or not plan.memory.fits()):
            return Remedy(settings, changed.step_seconds, speedup)
    return None


def _list_changes(plan: RunEstimate) -> Iterator[dict[str, Any]]:
    """Yield the changes worth trying, from the most to the least specific."""
    scenario, bottleneck = plan.scenario, plan.bottleneck
    if bottleneck.limit == "compute":
        return
    if bottleneck.limit in ("window", "buffer"):
        window = {"network.window": "1GiB"} if bottleneck.limit == "window" else {}
        yield window | (_enlarge_buffer(scenario) if bottleneck.has_buffers or not window else {})
    if bottleneck.limit != "waiting" and bottleneck.traffic:
        largest = bottleneck.traffic[0]
        if largest.axis in ("shards", "secondary_shards", "expert_shards", "experts"):
            yield from _list_smaller_shard_groups(scenario)
        if bottleneck.limit != "latency":
            yield from _list_smaller_messages(scenario, largest.purpose, largest.axis)
        if isinstance(every := getattr(scenario.schedule, "every", None), int) and scenario.lockstep:
            yield {"schedule.every": _FACTOR * every}
    if bottleneck.limit == "bandwidth" and not scenario.lockstep:
        yield from _list_faster_links(scenario, bottleneck)  # cheaper to plan than more micro-batches
    yield {"accumulate": _FACTOR * scenario.accumulate}
    if bottleneck.limit == "bandwidth":
        yield from _list_faster_links(scenario, bottleneck)


def _enlarge_buffer(scenario: Scenario) -> dict[str, Any]:
    name, settings = parse_call("collectives", scenario.network.collectives)
    return {"network.collectives": format_call(name, {**settings, "buffer": "64MiB"})}


def _list_smaller_shard_groups(scenario: Scenario) -> Iterator[dict[str, Any]]:
    """If the mesh shards across sites or servers, yield one that shards within them, then one that reshards so."""
    mesh, topology = scenario.mesh, scenario.network
    hosts = topology.hosts_needed(scenario.workers)
    groups, remainder = divmod(len(topology.clusters(hosts)), mesh.replicas * mesh.stages)
    if groups > 1 and not remainder and mesh.shards % groups == 0:
        shards = mesh.shards // groups
        yield {"mesh.replicas": mesh.replicas * groups, **resize_shards(mesh, shards)}
        if shards not in (1, mesh.shape.secondary_shards):
            yield {"mesh.reshard_after_forward": shards}


def _list_smaller_messages(scenario: Scenario, purpose: str, axis: str) -> Iterator[dict[str, Any]]:
    """Yield changes that shrink the messages of a ledger purpose on a mesh axis."""
    compression = scenario.compression.replicas
    is_divided = scenario.mesh.shards * scenario.mesh.tensor > 1
    if purpose == "optimizer":
        yield from _list_lower_ranks("optimizer", scenario.optimizer)
    elif purpose.startswith("activation"):
        yield {"wire.activations": "int8", "wire.activation_grads": "int8"}
    elif axis == "replicas" and compression is not None:
        if is_divided and getattr(compression, "matrices", None) == "shard":
            yield {"compression.replicas.matrices": "whole"}
        yield from _list_lower_ranks("compression.replicas", compression)
    elif purpose == "outer_sync":
        yield {"wire.outer": "int8"}
    elif purpose == "grad_reduce":
        if axis == "replicas":
            yield {"compression.replicas.name": "powersgd", "compression.replicas.rank": 32}
        yield {"wire.grads": "bf16"}


def _list_lower_ranks(section: str, method: object) -> Iterator[dict[str, Any]]:
    for key in ("rank", "k", "rank_fraction", "fraction"):
        if value := getattr(method, key, None):
            yield {f"{section}.{key}": max(1, value // _FACTOR) if isinstance(value, int) else value / _FACTOR}


def _list_faster_links(scenario: Scenario, bottleneck: Bottleneck) -> Iterator[dict[str, Any]]:
    if bottleneck.link is not None and bottleneck.link != "speed":
        link = "bandwidth" if bottleneck.link in scenario.network.bandwidth_overrides else bottleneck.link
        rates = scale_rates(scenario.network, link, _FACTOR, bottleneck.rate)
        changed = {key: rate for key, rate in rates.items() if rate != getattr(scenario.network, key, None)}
        if all(isinstance(rate, float) for rate in changed.values()):
            yield {f"network.{key}": format_rate(rate) for key, rate in changed.items()}
    yield {"network.speed": _FACTOR * (scenario.network.speed or 1.0)}
