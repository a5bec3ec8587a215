"""What says how fast the links of a network are: ``network.bandwidth``, or something else, which then is said.

``network.bandwidth`` is the rate of the links that a topology's first line speaks of. Others have theirs from other
settings or from a file, and where those are what a step waits for, more bandwidth changes nothing.
"""

from __future__ import annotations

import typing
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import pairwise
from typing import TYPE_CHECKING, Any

from pydantic import BaseModel

from simdist.errors import InputError
from simdist.scenario.overrides import S, override
from simdist.settings import AbsolutePath
from simdist.units import Rate, format_rate, format_time

if TYPE_CHECKING:
    from simdist.network import Topology

#: what marks the types of rates and of files
_MARKERS = [typing.get_args(alias)[1] for alias in (Rate, AbsolutePath)]
#: seconds closer than this (relative) are the same to who reads four digits of them
_SAME = 5e-4
#: bytes of a window that holds nobody back
_OPEN = 2**60
#: bit/s that every link has, and seconds that none takes (a geostationary satellite's 0.25)
_LEAST, _MOST = 1e3, 1.0


def other_rates(network: Topology) -> dict[str, Any]:
    """Return the settings that give links a rate beside ``bandwidth``, themselves or by a file, and are not null."""
    given = {key: getattr(network, key) for key in type(network).model_fields if key != "bandwidth"}
    fields = type(network).model_fields
    return {
        key: value
        for key, value in given.items()
        if value is not None and (_rates(fields[key].annotation) or _marked(fields[key].metadata))
    }


def without_unit(network: Topology) -> list[str]:
    """Say which rates and latencies no real link has: somebody forgot the unit. Files are checked as they are read."""
    rates = {"bandwidth": network.bandwidth, **other_rates(network)}
    delays = {key: getattr(network, key) for key in type(network).model_fields if "latenc" in key}
    slow = {key: min(_flat(value), default=_LEAST) for key, value in rates.items()}
    long = {key: max(_flat(value), default=0.0) for key, value in delays.items()}
    return [
        f"network.{key}: {value:g} means {value:g} {unit} than any real link; expected a unit, such as {value:g}{one} "
        f"or {value:g}{other}"
        for found, unit, one, other in (
            ({key: rate for key, rate in slow.items() if rate < _LEAST}, "bit/s, slower", "Gbit/s", "Mbit/s"),
            ({key: delay for key, delay in long.items() if delay > _MOST}, "s, longer", "ms", "us"),
        )
        for key, value in found.items()
    ]


def _flat(value: Any) -> list[float]:
    """Return the numbers of a setting of one link, or of a matrix."""
    if isinstance(value, tuple):
        return [number for part in value for number in _flat(part)]
    return [value] if isinstance(value, float) else []


def _marked(metadata: Iterable[Any]) -> bool:
    return any(each in _MARKERS for each in metadata)


def _rates(annotation: Any) -> bool:
    """Whether a type has a rate or a file in it: ``Rate | None``, a matrix of rates, the settings of a trace."""
    if isinstance(annotation, type) and issubclass(annotation, BaseModel):
        return any(_marked(each.metadata) or _rates(each.annotation) for each in annotation.model_fields.values())
    return _marked(getattr(annotation, "__metadata__", ())) or any(map(_rates, typing.get_args(annotation)))


def followed(network: Topology, workers: int, others: Iterable[float]) -> bool:
    """Return whether any link is faster or slower where ``network.bandwidth`` is one of the others (bit/s)."""
    hosts = network.hosts_needed(workers)

    def rates(one: Topology) -> list[float]:
        return [data["bandwidth"] for _, _, data in one.graph(hosts).edges(data=True)]

    own = rates(network)
    return any(rates(network.model_copy(update={"bandwidth": other})) != own for other in others)


def check_followed(scenarios: Sequence[S], own: float) -> None:
    """Refuse bandwidths that no link of a network follows.

    Args:
        scenarios: with the values of ``network.bandwidth`` that are asked for.
        own: the value in whose place they come, bit/s.

    Raises:
        InputError: when links are as fast under all of them; it says what makes them so.
    """
    alike: dict[str, list[S]] = {}
    for one in scenarios:
        alike.setdefault(_all_but_bandwidth(one), []).append(one)
    for group in alike.values():
        network = group[0].network
        rates: list[float] = [one.network.bandwidth for one in group]
        others = {own, *rates} - {network.bandwidth} or {network.bandwidth / 2}
        if not followed(network, group[0].workers, others):
            raise InputError(
                f"network.bandwidth: got {', '.join(map(format_rate, rates))}, which no link of this network follows: "
                f"their rates come from {_named(other_rates(network))}; expected --over network.speed=0.1,1,10, which "
                "makes all links so many times as fast, or other values there"
            )


def check_delays(scenarios: Sequence[S], own: float) -> None:
    """Refuse values of ``network.latency`` that no link of a network follows; ``own`` is the one they come in place of.

    Raises:
        InputError: when links are as long under all of them.
    """
    for one in scenarios:
        network, hosts = one.network, one.network.hosts_needed(one.workers)
        delays = [
            [data["latency"] for _, _, data in each.graph(hosts).edges(data=True)]
            for each in (network, network.model_copy(update={"latency": own}))
        ]
        if network.latency != own and delays[0] == delays[1]:
            raise InputError(
                f"network.latency: got {format_time(network.latency)}, which no link of this network follows; expected "
                f"other values where they have theirs from, such as network.latencies of 'wan', or the file of 'file'"
            )


def unmoved(priced: Sequence[tuple[S, float]], seconds: Callable[[S], float]) -> list[str]:
    """Say where higher bandwidths gave the same seconds or more, and what decides there.

    Args:
        priced: scenarios with their simulated seconds.
        seconds: returns those of another scenario.
    """
    alike: dict[str, dict[float, tuple[S, float]]] = {}
    for one, taken in priced:
        alike.setdefault(_all_but_bandwidth(one), {}).setdefault(one.network.bandwidth, (one, taken))
    lines = []
    for by_rate in alike.values():
        stretches: list[list[float]] = []
        for rate, (_, taken) in sorted(by_rate.items()):
            if not stretches or abs(taken - by_rate[stretches[-1][0]][1]) > _SAME * taken:
                stretches.append([])
            stretches[-1].append(rate)
        for first, *more in stretches:
            if more:
                lines.append(_line(*by_rate[first], first, more[-1], seconds))
        lines += [
            f"Slower with more bandwidth, from network.bandwidth={format_rate(low)} to {format_rate(high)}: {_why(one)}"
            for (low, (one, before)), (high, (_, after)) in pairwise(sorted(by_rate.items()))
            if after > before * (1 + _SAME)
        ]
    return lines


def _why(scenario: S) -> str:
    if scenario.network.collectives.partition("(")[0] == "nccl":
        return (
            "NCCL chooses ring or tree by the rate of its network card, and does not know how long the wires are; "
            "network.collectives=nccl(algorithm=tree) holds it to one"
        )
    return "traffic meets on other links, or another plan is chosen (docs/time.md)"


def _line(scenario: S, taken: float, first: float, last: float, seconds: Callable[[S], float]) -> str:
    found = deciding(scenario, lambda faster: seconds(faster) < taken * (1 - _SAME), 2.0)
    return (
        f"The same seconds from network.bandwidth={format_rate(first)} to {format_rate(last)}: "
        f"{found or 'computing or latency'} decides there"
    )


def deciding(scenario: S, better: Callable[[S], bool], times: float) -> str | None:
    """Return which settings of links beside ``network.bandwidth`` are in the way; None: none of them is.

    Args:
        better: whether a scenario reaches what this one does not.
        times: how many times as fast links are made to see that.
    """
    speed = (scenario.network.speed or 1.0) * times
    if not better(override(scenario, {"network.speed": speed})):
        wider = override(scenario, {"network.window": _OPEN})
        return "network.window, what a connection may have under way," if better(wider) else None
    others = other_rates(scenario.network)
    alone = {
        key: rate
        for key, rate in others.items()
        if isinstance(rate, float) and better(override(scenario, {f"network.{key}": rate * times}))
    }
    return _named(alone or others)


def _named(rates: Mapping[str, Any]) -> str:
    """Name settings, with their value where that is a rate."""
    texts = [f"network.{key}" + (f"={format_rate(v)}" if isinstance(v, float) else "") for key, v in rates.items()]
    return " and ".join(texts) or "the topology itself"


def _all_but_bandwidth(scenario: S) -> str:
    network = scenario.network.model_copy(update={"bandwidth": 1.0})
    return repr(scenario.model_copy(update={"network": network}))  # as text: settings may hold lists
