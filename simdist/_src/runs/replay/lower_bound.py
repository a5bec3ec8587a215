"""A check that no replay beats the hardware: each link's bytes over its capacity, and each worker's passes.

The bound adds up the recording and knows nothing of order, overlap or contention, so it shares no fault with a clock.
"""

from __future__ import annotations

import math
import warnings
from collections.abc import Hashable
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

import numpy as np

from simdist._src.base.errors import SimdistError
from simdist._src.clock.communication.descriptors import ComputeOp, WaveOps
from simdist._src.clock.network.network import Network
from simdist._src.clock.network.relaxed_network import UNLIMITED_RATE, PrebuiltTopology
from simdist._src.clock.timing.compute.roofline import PASSES, ComputeModel
from simdist._src.clock.timing.link_loads import LinkLoads
from simdist._src.runs.replay.recording import RecordedSteps, Replay
from simdist._src.runs.scenario.timing_config import HasTimingConfig
from simdist._src.runs.storage.schemas import Column
from simdist._src.runs.timing_builders import build_compute

#: The ledger divides each tensor among the ranks, but a clock divides buckets, which moves a few bytes between links.
_TOLERANCE = 0.01
#: Links whose rates change more often within a run are not checked.
_MAX_RATE_CHANGES = 256

#: The sums over each recording, which hold at any link rate.
_sums: WeakKeyDictionary[RecordedSteps, dict[Hashable, Any]] = WeakKeyDictionary()


class LowerBoundError(SimdistError):
    """A simulated time below the physical limit, which is a bug in simdist."""


def check_lower_bound(
    recording: RecordedSteps, replayed: Replay, conditions: HasTimingConfig, steady: range | None = None
) -> None:
    """Raise LowerBoundError if any step of a replay ends before a link or a worker can have done its work.

    It only warns of a shortfall that the lockstep clock's separate steps explain, since the user can avoid that.

    Args:
        steady: the indices of steps that are taken to repeat, by default those of a cycle. They must last as long as
            all their own transfers need, whereas the end of a run may leave some in flight.
    """
    ends = np.array(replayed.columns["simulated_seconds"])
    network = replayed.network
    # A search for the bottleneck lifts the limits on purpose.
    if (
        not len(ends)
        or isinstance(conditions.network, PrebuiltTopology)
        or conditions.network.bandwidth >= UNLIMITED_RATE
    ):
        return
    if recording.is_cycle:
        if network.varies or conditions.compute.stragglers is not None:  # its periods differ
            return
        steady = range(len(ends))
    known = _sums.setdefault(recording, {})

    def find_violation(least: Column, times: Column) -> str | None:
        if steady is not None:
            least, times = (np.diff(np.append(0.0, ends)[[steady.start, steady.stop]]) for ends in (least, times))
        early = np.flatnonzero(times + replayed.error_seconds < (1 - _TOLERANCE) * least)
        if not len(early):
            return None
        steps = f"steps 1 to {early[0] + 1}" if steady is None else f"a steady period of {len(steady)} steps"
        return f"got {times[early[0]]:.4g} simulated seconds for {steps}; expected at least {least[early[0]]:.4g}"

    key: Hashable = repr(conditions.compute), len(ends)
    if key not in known:
        known[key] = _accumulate_passes(recording, build_compute(conditions), len(ends))
    if violation := find_violation(known[key], ends):
        raise _describe_bug(violation, "one worker's forward and backward passes")
    if not network.links:
        return
    key = network.links, repr(conditions.network.collectives), conditions.compute.nccl_gpu, len(ends)
    if key not in known:
        known[key] = _count_loads(replayed, conditions, is_exact=False)
    # Most replays pass even if nothing may be in flight, and with the loads that the first network had.
    if not find_violation(_find_busiest_link(known[key], network.capacities)[1], ends):
        return
    arrivals = ends if steady is not None else replayed.list_arrivals()
    capacities = _find_peak_capacities(network, arrivals[np.isfinite(arrivals)].max(initial=0.0))
    if not find_violation(_find_busiest_link(known[key], capacities)[1], arrivals):
        return
    link, least = _find_busiest_link(_count_loads(replayed, conditions, is_exact=True), capacities)
    if (violation := find_violation(least, arrivals)) is None:
        return
    overlaps = np.cumsum(replayed.list_overlaps())[np.searchsorted(ends, arrivals).clip(max=len(ends) - 1)]
    if find_violation(least, arrivals + overlaps):
        raise _describe_bug(violation, f"the bytes on the link {network.links[link]!r}")
    warnings.warn(
        f"the simulated time is less than the bytes on the link {network.links[link]!r} need, because in lockstep, "
        "workers that are a step ahead do not compete with the others for links; train or plan with "
        "engine.lockstep=false",
        stacklevel=1,
    )


def _describe_bug(violation: str, cause: str) -> LowerBoundError:
    return LowerBoundError(
        f"{violation}, which {cause} need. This is a bug in simdist, not in your settings; please report it with your "
        "command and scenario"
    )


def _accumulate_passes(recording: RecordedSteps, model: ComputeModel, steps: int) -> Column:
    """Return the most seconds that any worker has spent in passes by the end of each step: [steps]."""
    workers: dict[int, list[int]] = {}
    for worker in range(model.workers):
        workers.setdefault(id(model.get_worker_model(worker)), []).append(worker)
    slowness = np.array([model.slowness_at_step(step + 1) for step in range(steps if model.stragglers else 1)])
    most = np.zeros(steps)
    for members in workers.values():
        own = model.get_worker_model(members[0])
        # Measured times replace the recorded work, and a worker with a smaller batch leaves some of it out.
        if own.profile is None and own.batch_share >= 1:
            seconds = recording.sum_by_step(partial(_time_passes, own), members)[:steps]
            factors = slowness[:, members]
            if seconds.shape[1] == len(factors) == 1:
                factors = factors.max()
            most = np.maximum(most, np.cumsum(seconds * factors, axis=0).max(axis=1))
    return most


def _time_passes(model: ComputeModel, wave: WaveOps) -> float:
    return sum(model.roofline(op) for op in wave if isinstance(op, ComputeOp) and op.purpose in PASSES)


def _count_loads(replayed: Replay, conditions: HasTimingConfig, is_exact: bool) -> LinkLoads:
    steps = replayed.list_transfers()
    if any(group.batch_share < 1 for group in conditions.compute.groups):
        # The ledger counts a full batch within each replica, also where micro-batches are left out.
        distinct = {id(entries): entries for entries in steps}
        kept = {key: [entry for entry in entries if entry.axis == "replicas"] for key, entries in distinct.items()}
        steps = [kept[id(entries)] for entries in steps]
    return LinkLoads(steps, replayed.network, conditions.mesh.shape, is_exact)


def _find_busiest_link(loads: LinkLoads, capacities: Column) -> tuple[int, Column]:
    """Return the link that needs the longest, and its seconds up to each step, given the rates in bit/s."""
    link = int(np.argmax(loads.totals / capacities))
    return link, 8 * loads.accumulate(link) / capacities[link]


def _find_peak_capacities(network: Network, seconds: float) -> Column:
    """Return a rate in bit/s that each link does not exceed in the first ``seconds``."""
    if network.variation is None:
        return network.capacities
    peaks = np.ones(len(network.links))
    now = 0.0
    for _ in range(_MAX_RATE_CHANGES):
        factors = network.variation.factors(now)
        peaks[: len(factors)] = np.maximum(peaks[: len(factors)], factors)
        now = network.variation.next_change(now)
        if now >= seconds:
            return network.capacities * peaks
    return peaks * math.inf
