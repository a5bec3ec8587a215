"""How much bandwidth a recorded run needs to keep its workers useful: the table that the DiLoCo papers print.

Compute utilisation is the share of simulated time in which workers run the model forward and backward
(``useful_work.py``), over all recorded steps (Douillard et al. 2025, Streaming DiLoCo, arXiv 2501.18512: Gbit/s
needed for a compute utilisation). What an optimizer or a compression computes is no part of it, so that a wasteful one
never needs less. Nothing of the run's own network changes but ``network.bandwidth``.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from simdist.communication.descriptors import StepOps
from simdist.compat.recordings import lacks_costs
from simdist.errors import InputError
from simdist.files.import_trust import reading
from simdist.results.compare.comparison import Comparison
from simdist.results.io.run_reader import Run
from simdist.results.summary_tables.utilization import LONGER, TARGETS, Utilisation, UtilisationTable
from simdist.runs.clock_builders import build_compute, build_pricer
from simdist.runs.resume_validation import check_keys
from simdist.runs.retime.inputs import conditions_of, finite, recorded_steps
from simdist.scenario.link_rates import deciding, followed
from simdist.scenario.overrides import override
from simdist.scenario.timing_config import Conditions
from simdist.timing.compute.useful_work import useful_seconds
from simdist.timing.lockstep_clock import LockstepClock

#: bandwidths in bit/s at which every run is priced, two to a decade: at the last one links cost their latency only
GRID = tuple(10.0 ** (half / 2) for half in range(6, 31))
#: the same for links with rates of their own, as multiples of these
SPEEDS = tuple(10.0 ** (half / 2) for half in range(-8, 11))
#: times as fast as stated: links of which nothing is felt any more
UNLIMITED = 1e6
#: a network on which nothing takes time, whatever is sent
FREE = {"topology": "star", "bandwidth": 1e24, "latency": 0.0}
#: other links are said to be in the way where without them utilisation would be so many times as high
FELT = 1.05
#: bandwidths are found to one percent
PRECISION = 1.01


def utilisations_of(comparison: Comparison, changes: Mapping[str, Any] | None = None) -> UtilisationTable:
    """Return how the steps of the shown methods go over bandwidth: those of each one's first seed."""
    runs = [replace(run, label=label) for label, run in comparison.first_seeds.items()]
    return utilisations(runs, changes)


def utilisations(runs: Sequence[Run], changes: Mapping[str, Any] | None = None) -> UtilisationTable:
    """Return how the steps of finished runs go over bandwidth; runs that differ in values only are priced once.

    Args:
        changes: keys of ``network``, ``compute`` and ``overlap`` to values that replace the runs' own.

    Raises:
        InputError: for other keys, or values that do not fit.
    """
    changes = changes or {}
    check_keys(changes)
    rows: list[Utilisation] = []
    left_out: dict[str, str] = {}
    trained, earlier = set[str](), list[str]()
    known: dict[tuple[tuple[StepOps, ...], str], Utilisation] = {}
    given = {key: [value] for key, value in changes.items()}
    with reading(changes):
        for run in runs:
            try:
                with finite(run.path):
                    scenario = override(conditions_of(run.path, given), changes)
                    program = tuple(recorded_steps(run.path, scenario))
                    checkpointed = run.scenario.get("activation_checkpointing") == "full"
                    # as text: settings may hold lists
                    sections = (scenario.mesh, scenario.network, scenario.compute, scenario.overlap, checkpointed)
                    key = (program, repr(sections))
                    if key not in known:
                        known[key] = _searched(scenario, program, checkpointed)
            except InputError as error:
                left_out[run.label] = str(error)
                continue
            workload, samples = _trained_on(run.scenario, scenario.workers)
            trained.add(workload)
            if lacks_costs(program):
                earlier.append(run.label)
            rows.append(replace(known[key], label=run.label, samples=samples))
    if changes and not rows and left_out:
        label, reason = next(iter(left_out.items()))
        raise InputError(f"{label}: {reason}")
    under = [f"{key}={value}" for key, value in changes.items()]
    units = {str(run.summary.get("loss_unit")) for run in runs}
    unit = (
        f"{units.pop().removeprefix('nats per ')}s" if units in ({"nats per token"}, {"nats per byte"}) else "examples"
    )
    return UtilisationTable(rows, left_out, under, len(trained) <= 1, earlier, unit)


def _trained_on(scenario: Mapping[str, Any], workers: int) -> tuple[str, float]:
    """Return what a run trains, as text, and the size of its steps in a unit that runs of the same text share."""
    workload = dict(scenario.get("workload") or {})
    batch = workload.pop("batch", 1)
    if not isinstance(batch, int | float):
        workload["batch"], batch = batch, 1
    return repr(sorted(workload.items())), float(batch * workers * scenario.get("accumulate", 1))


def _searched(scenario: Conditions, program: Sequence[StepOps], checkpointed: bool) -> Utilisation:
    """Return a run's average step over bandwidth, and what else is in its way where a target is never met.

    Raises:
        InputError: where nothing says what is useful.
    """
    useful = useful_seconds(program, build_compute(scenario), checkpointed=checkpointed) / max(1, len(program))
    if not useful:
        raise InputError(
            "got a run that computes nothing under the purposes 'forward' and 'backward', so that nothing says how "
            "much of its time is useful; expected a schedule that labels them: "
            'worker.labelled("forward", unit).compute(...)'
        )

    def seconds(under: Conditions) -> float:
        """Return how long an average step takes under some network."""
        clock = LockstepClock(build_pricer(under))
        return [clock.advance(ops).simulated_seconds for ops in program][-1] / len(program)

    free = seconds(override(scenario, {"network": FREE}))
    if build_pricer(scenario).network.varies:
        needed, within = (dict.fromkeys(asked, math.nan) for asked in (TARGETS, LONGER))
        return Utilisation("", useful, free, {}, needed, within, own=seconds(scenario))
    network = scenario.network
    if network.has_own_links or not followed(network, scenario.workers, (GRID[0], GRID[-1])):
        own = network.speed or 1.0
        found = search(
            lambda times: seconds(override(scenario, {"network.speed": own * times})), useful, free, grid=SPEEDS
        )
        return replace(found, over="speed")

    def at(bandwidth: float) -> Conditions:
        return override(scenario, {"network.bandwidth": bandwidth})

    found = search(lambda bandwidth: seconds(at(bandwidth)), useful, free)
    if None not in found.needed.values():
        return found
    least = found.curve[GRID[-1]]
    in_the_way = deciding(at(GRID[-1]), lambda faster: seconds(faster) * FELT < least, UNLIMITED)
    return replace(found, in_the_way=in_the_way or "")


def search(
    seconds: Callable[[float], float],
    useful: float,
    free: float,
    targets: Sequence[float] = TARGETS,
    longer: Sequence[float] = LONGER,
    grid: Sequence[float] | None = None,
) -> Utilisation:
    """Find the bandwidths from which on a step takes no longer than each of the targets allows.

    More bandwidth does not always help: plans change with it, and one collective may get in the way of another. So a
    target is met from X on if it is met at X and at every greater bandwidth that was tried (:data:`GRID` and more).

    Args:
        seconds: of the step under a bandwidth in bit/s.
        useful, free: see :class:`Utilisation`.
        targets: utilisations.
        longer: shares by which a step may take longer than on a free network.
        grid: what is tried in any case; None: :data:`GRID`.
    """
    curve = {bandwidth: seconds(bandwidth) for bandwidth in grid or GRID}
    needed = {target: _first(seconds, curve, useful / target) for target in targets}
    within = {share: _first(seconds, curve, free * (1 + share)) for share in longer}
    return Utilisation("", useful, free, dict(sorted(curve.items())), needed, within)


def _first(seconds: Callable[[float], float], curve: dict[float, float], most: float) -> float | None:
    """Return the bandwidth from which on a step takes ``most`` seconds, or None; whatever is tried joins the curve."""
    missed = [bandwidth for bandwidth, taken in curve.items() if taken > most]
    if not missed:
        return min(curve)
    low = max(missed)
    high = min((bandwidth for bandwidth in curve if bandwidth > low), default=None)
    while high is not None and high > low * PRECISION:
        middle = math.sqrt(low * high)
        curve[middle] = seconds(middle)
        low, high = (low, middle) if curve[middle] <= most else (middle, high)
    return high
