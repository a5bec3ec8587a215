"""Checks and diagnostics for the settings that determine link rates.

``network.bandwidth`` sets the rate of only some links, which each topology's description names. The other links take
their rates from other settings or from a file. If those links are the bottleneck, raising ``network.bandwidth`` has no
effect.
"""

from __future__ import annotations

import typing
from collections.abc import Iterable, Mapping, Sequence
from functools import lru_cache
from itertools import pairwise
from typing import TYPE_CHECKING, Any

from pydantic import BaseModel

from simdist._src.base.errors import InputError, join_first
from simdist._src.base.settings import AbsolutePath
from simdist._src.base.settings.units import Rate, Seconds, format_rate, format_time
from simdist._src.clock.network import Topology
from simdist._src.clock.network.route_latency import count_latencies
from simdist._src.runs.scenario.timing_config import Conditions

if TYPE_CHECKING:
    from simdist._src.runs.scenario.scenario import Scenario

#: Annotation metadata that identifies rate and file fields, and times.
_RATE_MARKERS = tuple(typing.get_args(alias)[1] for alias in (Rate, AbsolutePath))
_TIME_MARKERS = (typing.get_args(Seconds)[1],)
#: Relative tolerance below which two times look equal when printed with four digits.
_TIME_TOLERANCE = 5e-4
#: A window size in bytes that never limits throughput.
UNLIMITED_WINDOW = 2**60
#: The most sites or single links that a description of links lists.
_MAX_SITES = 6
#: Plausibility limits: minimum rate in bit/s and maximum latency in seconds (a geostationary link takes 0.25 s).
_MIN_RATE, _MAX_LATENCY = 1e3, 1.0


def get_other_rate_settings(network: Topology) -> dict[str, Any]:
    """Return the non-null settings other than ``bandwidth`` that set link rates, directly or through a file."""
    given = {key: getattr(network, key) for key in _list_fields(type(network), _RATE_MARKERS) if key != "bandwidth"}
    return {key: value for key, value in given.items() if value is not None}


@lru_cache(maxsize=64)
def _list_fields(topology: type[BaseModel], markers: tuple[Any, ...]) -> tuple[str, ...]:
    return tuple(
        key
        for key, field in topology.model_fields.items()
        if _contains_marker(field.annotation, markers) or any(each in markers for each in field.metadata)
    )


def list_rate_keys(network: Topology) -> list[str]:
    """Return the settings that hold link rates, the slowest first. ``bandwidth`` stands for its overrides too."""
    others = {key: _flatten(value) for key, value in get_other_rate_settings(network).items()}
    rates = {key: min(values) for key, values in others.items() if values and key not in network.bandwidth_overrides}
    rates = {"bandwidth": network.bandwidth, **rates}
    return sorted(rates, key=rates.__getitem__)


def list_latency_keys(network: Topology) -> list[str]:
    """Return the settings that hold a latency or overhead above zero, the longest first."""
    keys = _list_fields(type(network), _TIME_MARKERS)
    longest = {key: max(_flatten(getattr(network, key)), default=0.0) for key in keys}
    return sorted(filter(longest.__getitem__, keys), key=longest.__getitem__, reverse=True)


def describe_latency(network: Topology, key: str, workers: int) -> str:
    """Name a latency setting, with its value unless it has several, and the one-way latency if that differs."""
    value = getattr(network, key)
    if key == "latency" and (count := count_latencies(network, workers)) not in (0, 1):
        return f"network.latency={format_time(value)}, {format_time(count * value)} one way"
    return f"network.{key}" + (f"={format_time(value)}" if isinstance(value, float) else "")


def describe_links(network: Topology, workers: int, keys: Sequence[str], rate: float | None) -> str:
    """Name links by the settings that give their rate, or by their topology if ``keys`` is ``["speed"]``.

    Args:
        rate: the rate that is meant, in bit/s, if the settings have one for each direction or site.
    """
    if keys == ["speed"]:
        return f"topology {network.topology}"
    if rate is None:
        return _format_settings({key: getattr(network, key) for key in list_matrices(network, keys[0]) or keys})
    count = len(network.clusters(network.hosts_needed(workers)))
    texts = []
    for key in keys:
        if not isinstance(value := getattr(network, key), tuple):
            texts.append(f"network.{key}={format_rate(rate)}")
        elif sites := [str(number) for number, entry in enumerate(value[:count], 1) if entry == rate]:
            plural = "s" * (len(sites) > 1)
            texts.append(f"site{plural} {join_first(sites, _MAX_SITES)} ({format_rate(rate)} in network.{key})")
    return " and ".join(texts)


def list_matrices(network: Topology, key: str) -> list[str]:
    """Return the settings that replace the setting ``key`` with a rate for each site, or for each pair of sites."""
    overrides = network.bandwidth_overrides if key == "bandwidth" else ()
    return [other for other in overrides if isinstance(getattr(network, other, None), tuple)]


def describe_named_links(network: Topology, names: Sequence[str], capacity: float, source: str) -> str:
    """Name single links, given the bit/s that they offer to payloads and the setting or topology that they are from."""
    rate = float(f"{capacity / network.efficiency / (network.speed or 1.0):.6g}")
    return f"{join_first(names, _MAX_SITES)} ({format_rate(rate)} in {source})"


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


def _contains_marker(annotation: Any, markers: tuple[Any, ...]) -> bool:
    """Return whether a type contains a marked field, as ``Rate | None``, a rate matrix and a trace contain a rate."""
    if isinstance(annotation, type) and issubclass(annotation, BaseModel):
        return bool(_list_fields(annotation, markers))
    is_marked = any(each in markers for each in getattr(annotation, "__metadata__", ()))
    return is_marked or any(_contains_marker(part, markers) for part in typing.get_args(annotation))


def depends_on_bandwidth(network: Topology, workers: int, others: Iterable[float]) -> bool:
    """Return whether setting ``network.bandwidth`` to any rate in ``others`` (bit/s) changes some link's rate."""
    if network.trace is None:
        return _changes_links(network, workers, "bandwidth", others)

    replaced = network.network(workers).traced_links

    def read_untraced_rates(bandwidth: float) -> list[float]:
        built = network.model_copy(update={"bandwidth": bandwidth, "trace": None}).network(workers)
        return [rate for link, rate in enumerate(built.capacities.tolist()) if link not in replaced]

    own = read_untraced_rates(network.bandwidth)
    return any(read_untraced_rates(rate) != own for rate in others)


def _changes_links(network: Topology, workers: int, key: str, values: Iterable[float]) -> bool:
    hosts = network.hosts_needed(workers)

    def read_links(topology: Topology) -> list[float]:
        return [data[key] for _, _, data in topology.graph(hosts).edges(data=True)]

    current = read_links(network)
    return any(read_links(network.model_copy(update={key: value})) != current for value in values)


def check_bandwidth_used[S: Scenario | Conditions](scenarios: Sequence[S], own: float) -> None:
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


def describe_uncrossed_bandwidth(slow_link_bytes: Iterable[float | None]) -> list[str]:
    """Return a note if no message crosses a link with ``network.bandwidth``, given such bytes for each rate."""
    if any(slow_link_bytes):
        return []
    return [
        (
            "network.bandwidth: no message crosses a link with this rate, so it does not affect the times; spread the "
            "workers over servers or sites, as with --sites 2"
        )
    ]


def check_latency_used[S: Scenario | Conditions](scenarios: Sequence[S], own: float) -> None:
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


def explain_bandwidth_plateaus[S: Scenario | Conditions](priced: Sequence[tuple[S, float]]) -> list[str]:
    """Return notes on where a higher bandwidth did not reduce the simulated time.

    Args:
        priced: scenarios with their simulated times in seconds.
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
        lines += [
            f"Same time from network.bandwidth={format_rate(first)} to {format_rate(more[-1])}"
            for first, *more in plateaus
            if more
        ]
        lines += [
            f"Slower with more bandwidth, from network.bandwidth={format_rate(low)} to {format_rate(high)}: "
            f"{_explain_slowdown(scenario)}"
            for (low, (scenario, before)), (high, (_, after)) in pairwise(sorted(by_rate.items()))
            if after > before * (1 + _TIME_TOLERANCE)
        ]
    return lines


def _explain_slowdown[S: Scenario | Conditions](scenario: S) -> str:
    if scenario.network.collectives.partition("(")[0] == "nccl":
        return (
            "NCCL picks algorithms without regard to latency, which network.collectives=nccl(algorithm=tree) prevents"
        )
    return "traffic contends on other links, or a different collective algorithm is selected (docs/time_details.md)"


def _format_settings(rates: Mapping[str, Any]) -> str:
    """Format setting names for a message, with the value of each scalar rate."""
    texts = [f"network.{key}" + (f"={format_rate(v)}" if isinstance(v, float) else "") for key, v in rates.items()]
    return " and ".join(texts) or "the topology itself"


def _key_without_bandwidth[S: Scenario | Conditions](scenario: S) -> str:
    network = scenario.network.model_copy(update={"bandwidth": 1.0})
    # Use a string as the key, because settings can contain unhashable lists.
    return repr(scenario.model_copy(update={"network": network}))
