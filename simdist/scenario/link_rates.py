"""Checks and diagnostics for the settings that determine link rates.

``network.bandwidth`` sets the rate of only some links, which each topology's description names. The other links take
their rates from other settings or from a file. If those links are the bottleneck, raising ``network.bandwidth`` has no
effect.
"""

from __future__ import annotations

import typing
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import lru_cache
from itertools import pairwise
from typing import TYPE_CHECKING, Any

from pydantic import BaseModel

from simdist.errors import InputError
from simdist.scenario.overrides import S, override
from simdist.settings import AbsolutePath
from simdist.units import Rate, format_rate, format_time

if TYPE_CHECKING:
    from simdist.network import Topology

#: Annotation metadata that identifies rate and file fields.
_MARKERS = [typing.get_args(alias)[1] for alias in (Rate, AbsolutePath)]
#: Relative tolerance below which two times look equal when printed with four digits.
_TIME_TOLERANCE = 5e-4
#: A window size in bytes that never limits throughput.
UNLIMITED_WINDOW = 2**60
#: A speed multiplier at which a link's transfer time is negligible.
UNLIMITED_SPEED = 1e6
#: Plausibility limits: minimum rate in bit/s and maximum latency in seconds (a geostationary link takes 0.25 s).
_MIN_RATE, _MAX_LATENCY = 1e3, 1.0


def get_other_rate_settings(network: Topology) -> dict[str, Any]:
    """Return the non-null settings other than ``bandwidth`` that set link rates, directly or through a file."""
    given = {key: getattr(network, key) for key in _list_rate_fields(type(network)) if key != "bandwidth"}
    return {key: value for key, value in given.items() if value is not None}


@lru_cache(maxsize=64)
def _list_rate_fields(topology: type[BaseModel]) -> tuple[str, ...]:
    fields = topology.model_fields.items()
    return tuple(key for key, field in fields if _contains_rate(field.annotation) or _has_marker(field.metadata))


def find_missing_units(network: Topology) -> list[str]:
    """Return a warning for each implausible rate or latency, which suggests a missing unit.

    Values from files are checked when the file is read.
    """
    rates = {"bandwidth": network.bandwidth, **get_other_rate_settings(network)}
    delays = {key: getattr(network, key) for key in type(network).model_fields if "latenc" in key}
    slow = {key: min(_flatten(value), default=_MIN_RATE) for key, value in rates.items()}
    long = {key: max(_flatten(value), default=0.0) for key, value in delays.items()}
    return [
        f"network.{key}: {value:g} means {value:g} {unit} than any real link; expected a unit, such as "
        f"{value:g}{first_unit} or {value:g}{second_unit}"
        for suspects, unit, first_unit, second_unit in (
            ({key: rate for key, rate in slow.items() if rate < _MIN_RATE}, "bit/s, slower", "Gbit/s", "Mbit/s"),
            ({key: delay for key, delay in long.items() if delay > _MAX_LATENCY}, "s, longer", "ms", "us"),
        )
        for key, value in suspects.items()
    ]


def _flatten(value: Any) -> list[float]:
    """Flatten a scalar or matrix link setting to a list of floats."""
    if isinstance(value, tuple):
        return [number for part in value for number in _flatten(part)]
    return [value] if isinstance(value, float) else []


def _has_marker(metadata: Iterable[Any]) -> bool:
    return any(each in _MARKERS for each in metadata)


def _contains_rate(annotation: Any) -> bool:
    """Return whether a type contains a rate or file field, such as ``Rate | None``, a rate matrix or a trace."""
    if isinstance(annotation, type) and issubclass(annotation, BaseModel):
        return bool(_list_rate_fields(annotation))
    return _has_marker(getattr(annotation, "__metadata__", ())) or any(map(_contains_rate, typing.get_args(annotation)))


def depends_on_bandwidth(network: Topology, workers: int, others: Iterable[float]) -> bool:
    """Return whether setting ``network.bandwidth`` to any rate in ``others`` (bit/s) changes some link's rate."""
    return _changes_links(network, workers, "bandwidth", others)


def _changes_links(network: Topology, workers: int, key: str, values: Iterable[float]) -> bool:
    hosts = network.hosts_needed(workers)

    def read_links(topology: Topology) -> list[float]:
        return [data[key] for _, _, data in topology.graph(hosts).edges(data=True)]

    current = read_links(network)
    return any(read_links(network.model_copy(update={key: value})) != current for value in values)


def check_bandwidth_used(scenarios: Sequence[S], own: float) -> None:
    """Reject a sweep over ``network.bandwidth`` that changes no link of the network.

    Args:
        scenarios: the scenarios with the requested bandwidths.
        own: the value of ``network.bandwidth`` before the sweep, in bit/s.

    Raises:
        InputError: if the link rates are the same at every bandwidth. The message names the settings that fix them.
    """
    groups: dict[str, list[S]] = {}
    for scenario in scenarios:
        groups.setdefault(_key_without_bandwidth(scenario), []).append(scenario)
    for group in groups.values():
        network = group[0].network
        rates: list[float] = [scenario.network.bandwidth for scenario in group]
        others = {own, *rates} - {network.bandwidth} or {network.bandwidth / 2}
        if not depends_on_bandwidth(network, group[0].workers, others):
            raise InputError(
                f"network.bandwidth: got {', '.join(map(format_rate, rates))}, but no link of this network uses that "
                f"setting: the rates come from {_format_settings(get_other_rate_settings(network))}; change those, or "
                "scale all links with network.speed=0.1,1,10"
            )


def check_latency_used(scenarios: Sequence[S], own: float) -> None:
    """Reject a sweep over ``network.latency`` that changes no link. ``own`` is the original value in seconds.

    Raises:
        InputError: if the link latencies stay the same.
    """
    for scenario in scenarios:
        network = scenario.network
        if not _changes_links(network, scenario.workers, "latency", [own]) and network.latency != own:
            raise InputError(
                f"network.latency: got {format_time(network.latency)}, but no link of this network uses that setting; "
                "change the latencies at their source, such as network.latencies for 'wan' or the file for 'file'"
            )


def explain_bandwidth_plateaus(priced: Sequence[tuple[S, float]], seconds: Callable[[S], float]) -> list[str]:
    """Return notes that explain where a higher bandwidth did not reduce the simulated time.

    Args:
        priced: scenarios with their simulated times in seconds.
        seconds: function that returns the simulated time of a modified scenario, used to find the bottleneck.
    """
    groups: dict[str, dict[float, tuple[S, float]]] = {}
    for scenario, duration in priced:
        groups.setdefault(_key_without_bandwidth(scenario), {}).setdefault(
            scenario.network.bandwidth, (scenario, duration)
        )
    lines = []
    for by_rate in groups.values():
        plateaus: list[list[float]] = []
        for rate, (_, duration) in sorted(by_rate.items()):
            if not plateaus or abs(duration - by_rate[plateaus[-1][0]][1]) > _TIME_TOLERANCE * duration:
                plateaus.append([])
            plateaus[-1].append(rate)
        for first, *more in plateaus:
            if more:
                lines.append(_describe_plateau(*by_rate[first], first, more[-1], seconds))
        lines += [
            f"Slower with more bandwidth, from network.bandwidth={format_rate(low)} to {format_rate(high)}: "
            f"{_explain_slowdown(scenario)}"
            for (low, (scenario, before)), (high, (_, after)) in pairwise(sorted(by_rate.items()))
            if after > before * (1 + _TIME_TOLERANCE)
        ]
    return lines


def _explain_slowdown(scenario: S) -> str:
    if scenario.network.collectives.partition("(")[0] == "nccl":
        return (
            "NCCL chooses ring or tree from the NIC rate and ignores link latency; set "
            "network.collectives=nccl(algorithm=tree) to fix the choice"
        )
    return "traffic contends on other links, or a different collective algorithm is selected (docs/time_details.md)"


def _describe_plateau(scenario: S, duration: float, first: float, last: float, seconds: Callable[[S], float]) -> str:
    bottleneck = find_limiting_settings(
        scenario, lambda faster: seconds(faster) < duration * (1 - _TIME_TOLERANCE), 2.0
    )
    return (
        f"Same time from network.bandwidth={format_rate(first)} to {format_rate(last)}: limited by "
        f"{bottleneck or 'compute or latency'}"
    )


def find_limiting_settings(scenario: S, better: Callable[[S], bool], times: float) -> str | None:
    """Name the link settings other than ``network.bandwidth`` that are the bottleneck, or return None if none is.

    Each candidate is found by speeding up its links and asking ``better`` whether that helped.

    Args:
        better: function that returns whether a copy of the scenario with faster links is fast enough.
        times: the factor by which the link rates of such a copy are multiplied.
    """
    speed = (scenario.network.speed or 1.0) * times
    if not better(override(scenario, {"network.speed": speed})):
        wider = override(scenario, {"network.window": UNLIMITED_WINDOW})
        return "network.window (bytes in flight per connection)" if better(wider) else None
    others = get_other_rate_settings(scenario.network)
    sufficient = {
        key: rate
        for key, rate in others.items()
        if isinstance(rate, float) and better(override(scenario, {f"network.{key}": rate * times}))
    }
    return _format_settings(sufficient or others)


def _format_settings(rates: Mapping[str, Any]) -> str:
    """Format setting names for a message, with the value of each scalar rate."""
    texts = [f"network.{key}" + (f"={format_rate(v)}" if isinstance(v, float) else "") for key, v in rates.items()]
    return " and ".join(texts) or "the topology itself"


def _key_without_bandwidth(scenario: S) -> str:
    network = scenario.network.model_copy(update={"bandwidth": 1.0})
    # Use a string as the key, because settings can contain unhashable lists.
    return repr(scenario.model_copy(update={"network": network}))
