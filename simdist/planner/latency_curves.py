"""A method's step times over bandwidths at other latencies, from few further replays."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

from simdist.machine.forked_call import ForkedBatches
from simdist.network.bottleneck_links import scale_rates
from simdist.planner.core import SimulatorCache
from simdist.planner.ranking import RankedMethod
from simdist.planner.retiming import change_network, find_slow_link, retime_step, scale_slow_links
from simdist.scenario import Scenario

#: Multiples of the slow links' latency at which a ranking's page shows step times.
LATENCY_FACTORS = (0.1, 1.0, 10.0)
#: The largest relative error of a step time that is not replayed.
TOLERANCE = 0.03


def list_latency_factors(scenario: Scenario) -> tuple[float, ...]:
    """Return :data:`LATENCY_FACTORS`, or only 1 if a file gives the latencies or there are none."""
    network = scenario.network
    is_fixed = network.has_own_links or network.trace is not None or scale_latency(scenario, 2.0).network == network
    return (1.0,) if is_fixed else LATENCY_FACTORS


def scale_latency(scenario: Scenario, factor: float) -> Scenario:
    """Return a copy of a scenario whose slow links have ``factor`` times the latency."""
    network = scenario.network
    keys = [key for key in ("latency", "latencies") if key in type(network).model_fields]
    return change_network(scenario, **{key: scale_rates(network, key, factor)[key] for key in keys})


def start_latency_curves(methods: Sequence[RankedMethod]) -> list[Callable[[], dict[float, list[float]]]]:
    """Start :func:`trace_latencies` of each method on other cores, and return the functions that wait for them."""
    batches = ForkedBatches[dict[float, list[float]]]()
    simulators = SimulatorCache(size=len(LATENCY_FACTORS))
    waits = {}
    for first in (0, 1):
        for index in range(first, len(methods), 2):
            waits[index] = batches.add(partial(trace_latencies, methods[index], simulators))
        batches.start()
    return [waits[index] for index in range(len(methods))]


def trace_latencies(method: RankedMethod, simulators: SimulatorCache) -> dict[float, list[float]]:
    """Return the step times at the bandwidths of a method's curve, by latency factor."""
    estimate = method.plan
    useful = estimate.utilisation * estimate.step_seconds
    own, _ = find_slow_link(estimate.scenario)
    shares = {rate / own: share for rate, share in method.curve.items()}
    known = [
        useful / share if share else retime_step(estimate, scale_slow_links(estimate.scenario, multiple))
        for multiple, share in shares.items()
    ]

    def trace(factor: float) -> list[float]:
        if factor == 1 or estimate.bottleneck_bytes_per_step == 0:
            return known
        changed = scale_latency(estimate.scenario, factor)
        shared = simulators.get_shared(changed)
        links = [scale_slow_links(changed, multiple) for multiple in shares]
        return shift_curve(known, lambda index: retime_step(estimate, links[index], shared))

    return {factor: trace(factor) for factor in list_latency_factors(estimate.scenario)}


def shift_curve(known: Sequence[float], simulate: Callable[[int], float]) -> list[float]:
    """Return ``simulate`` at every index of a descending curve, from the ``known`` times at another latency.

    The time that latency adds between two bandwidths lies between what it adds at each. Points are simulated until
    the mean of those two is within :data:`TOLERANCE`.
    """
    last = len(known) - 1
    added = {index: simulate(index) - known[index] for index in {0, last}}
    gaps = [(0, last)]
    for low, high in gaps:
        if high - low < 2:
            continue
        shortest = known[high - 1] + min(added[low], added[high])
        if abs(added[low] - added[high]) / 2 <= TOLERANCE * shortest:
            added |= dict.fromkeys(range(low + 1, high), (added[low] + added[high]) / 2)
        else:
            middle = (low + high) // 2
            added[middle] = simulate(middle) - known[middle]
            gaps += (low, middle), (middle, high)
    return [time + added[index] for index, time in enumerate(known)]
