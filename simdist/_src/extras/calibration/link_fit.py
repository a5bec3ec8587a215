"""Bandwidth and latency of one link, from iperf3 and ping.

Each direction uses the receiver's goodput at its fastest number of streams. If one direction was tested with fewer
streams, its rate per stream is compared with the other's. If it is within 20% or higher, and more streams gained more
than that difference, the link is assumed to be symmetric and limited by the TCP window. For example, with 2.3 Gbit/s
out on eight streams, single streams of 290 Mbit/s each way give 2.3 Gbit/s, but 290 out and 40 back give 40 Mbit/s.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from simdist._src.base.errors import InputError
from simdist._src.base.files.iperf3_reader import Transfer
from simdist._src.base.settings.units import format_rate, format_size, format_time
from simdist._src.clock.network.network import Network
from simdist._src.clock.network.route_latency import ONE_WAY, separate_hosts
from simdist._src.extras.calibration.concurrency import merge_concurrent
from simdist._src.extras.calibration.ping_reader import Ping
from simdist._src.extras.calibration.result import Calibration, Comparison, build_topology, round_significant
from simdist._src.runs.storage.grouping import group_by

#: iperf3 sends UDP at 1 Mbit/s per stream, with binary or decimal prefix, unless -b is given.
_DEFAULT_UDP_RATES = (0.99e6, 1.06e6)
#: The smallest usual window. ``network.window`` applies to every link, and a smaller one would throttle NVLink.
_MIN_WINDOW = 2**20
#: Rates below this fraction of another count as different from it.
_DIFFERENT = 0.8


class _Test(NamedTuple):
    """Transfers with the same direction, protocol and number of streams, and their median rate in bit/s."""

    source: str
    target: str
    protocol: str
    streams: int
    rate: float

    @property
    def stream_rate(self) -> float:
        """The rate of one connection in bit/s."""
        return self.rate / self.streams

    def __str__(self) -> str:
        streams = f", {self.streams} streams" if self.streams > 1 else ""
        return f"{self.protocol} {self.source} to {self.target}{streams}"


def fit_link(transfers: Sequence[Transfer], pings: Sequence[Ping], known: Mapping[str, Any]) -> Calibration:
    """Fit ``network.bandwidth`` to iperf3's goodput and ``network.latency`` to ping's round trip.

    Args:
        known: dotted keys that are kept. Without ``network.topology``, the latency is fitted for any topology.

    Raises:
        InputError: if iperf3 only sent UDP at its default rate, or the topology has no link that these keys set.
    """
    settings, notes = dict(known), list[str]()
    tests = _group_transfers(transfers, notes)
    round_trips = _group_pings(pings, notes)
    if round_trips and "network.latency" not in known:
        base, unit = (_measure_round_trip({**known, "network.latency": seconds}) for seconds in (0, 1))
        if unit == base:
            raise InputError("got a topology whose first two hosts are not joined by network.latency; expected another")
        latency = max(0.0, (max(round_trips.values()) - base) / (unit - base))
        settings["network.latency"] = format_time(latency)
    if tests:
        slowest, related = _find_slowest(tests, max(round_trips.values(), default=0.0), notes)
        rate = slowest.rate / _build_network(known)[1]
        settings = {"network.bandwidth": format_rate(round_significant(rate)), **settings}
        if round_trips and known.keys().isdisjoint(("network.window", "network.wan_window")):
            settings |= _fit_window(related, settings, notes)
    if not (tests and round_trips):
        missing = "latency is not set; add ping's output" if tests else "bandwidth is not set; add iperf3's output"
        if f"network.{missing.split()[0]}" not in known:
            notes.append(f"network.{missing}")
    comparisons = [Comparison(str(test), "bit/s", test.rate, _predict_rate(settings, test)) for test in tests]
    comparisons += [
        Comparison(f"round trip to {target}", "s", seconds, _measure_round_trip(settings))
        for target, seconds in round_trips.items()
    ]
    if round_trips and known.keys().isdisjoint(("network.latency", "network.topology")):
        settings["network.latency"] += ONE_WAY
    return Calibration(settings, tuple(comparisons), tuple(notes))


def _find_slowest(tests: Sequence[_Test], round_trip: float, notes: list[str]) -> tuple[_Test, list[_Test]]:
    """Return the fastest test of the slowest direction, and the tests that show its limit per connection."""
    directions = group_by(sorted(tests, key=lambda test: test.rate), lambda test: (test.source, test.target))
    fastest = []
    for (source, target), own in directions.items():
        back, widest = directions.get((target, source), own), max(own, key=lambda test: test.streams)
        if back[-1].streams > widest.streams and back[-1].rate > own[-1].rate:
            advice = f"repeat the test with {back[-1].streams} streams in this direction (-R)"
            if _is_connection_limited(widest, back, round_trip):
                notes.append(
                    f"{widest}: a connection is limited in both directions, so the link is assumed to be symmetric. To "
                    f"check, {advice}"
                )
                continue
            if own[-1].rate < _DIFFERENT * back[-1].rate:
                notes.append(f"{widest}: this direction counts as slower. To rule out a small TCP window, {advice}")
        fastest.append(own[-1])
    slowest = min(fastest, key=lambda test: test.rate)
    if slowest.rate < _DIFFERENT * max(test.rate for test in fastest):
        notes.append(f"rates differ; collectives wait for the slowest direction, which is used ({slowest})")
    own, back = directions[slowest.source, slowest.target], directions.get((slowest.target, slowest.source), [])
    if all(test.streams > 1 for test in own):
        own = own + [test for test in back if test.streams == 1 and test.rate < slowest.rate]
    fewest, most = min(own, key=lambda test: test.streams), max(test.streams for test in own)
    if fewest.streams < slowest.streams == most and slowest.stream_rate > 0.95 * fewest.stream_rate:
        notes.append(f"{slowest}: the rate grew in proportion to the streams, so more of them may show a faster link")
    return slowest, own


def _is_connection_limited(test: _Test, back: Sequence[_Test], round_trip: float) -> bool:
    """Return whether the limit per connection in the opposite direction explains a test's rate.

    Args:
        back: the opposite direction's tests by increasing rate. The last has more streams than ``test``.
    """
    if peers := [transfer for transfer in back if transfer.streams <= test.streams]:
        # The directions must differ by less than what more streams gained.
        return test.stream_rate / peers[-1].stream_rate >= max(_DIFFERENT, peers[-1].rate / back[-1].rate)
    # Equal rates per stream could be chance, unless they amount to a usual window.
    low, high = sorted((test.stream_rate, back[-1].stream_rate))
    return low >= _DIFFERENT * high and low / 8 * round_trip >= _MIN_WINDOW


def _group_transfers(transfers: Sequence[Transfer], notes: list[str]) -> list[_Test]:
    """Merge concurrent and then repeated tests, preferring TCP to UDP and the receiver's rate to the sender's."""
    usable = [transfer for transfer in transfers if transfer.protocol != "UDP"]
    if transfers and not usable:
        low, high = _DEFAULT_UDP_RATES
        usable = [
            transfer
            for transfer in transfers
            if transfer.lost > 0.01 or not low <= transfer.rate / transfer.streams <= high
        ]
        if not usable:
            raise InputError(
                "got only UDP tests at iperf3's default of 1 Mbit/s, which do not measure the link; expected a TCP "
                "test, or -u with a -b above the link's rate"
            )
        if all(transfer.lost <= 0.01 for transfer in usable):
            notes.append("the UDP test lost almost nothing, so the link may be faster than the rate set with -b")
    elif len(usable) < len(transfers):
        notes.append("UDP tests are not used, because there is a TCP test")
    groups = group_by(
        merge_concurrent(usable, notes),
        lambda measured: (measured.source, measured.target, measured.protocol, measured.streams),
    )
    tests = []
    for key, group in groups.items():
        received = [transfer for transfer in group if transfer.received]
        tests.append(_Test(*key, statistics.median(transfer.rate for transfer in received or group)))
        if not received:
            notes.append(f"{tests[-1]}: only the sender's rate is known, which also counts buffered data")
    return tests


def _group_pings(pings: Sequence[Ping], notes: list[str]) -> dict[str, float]:
    """Return the median round trip in seconds to each target."""
    round_trips = {}
    for target, target_pings in group_by(pings, lambda ping: ping.target).items():
        if answered := [ping.round_trip for ping in target_pings if ping.received]:
            round_trips[target] = statistics.median(answered)
        sent, received = sum(ping.sent for ping in target_pings), sum(ping.received for ping in target_pings)
        if received < sent:
            notes.append(f"{sent - received} of {sent} pings to {target} were lost; simdist does not model packet loss")
    if len(round_trips) > 1:
        notes.append("ping measured several hosts; the longest round trip is used")
    return round_trips


def _fit_window(tests: Sequence[_Test], settings: Mapping[str, Any], notes: list[str]) -> dict[str, Any]:
    """Return the TCP window if the default contradicts the rates that connections reached in one direction."""
    network, _ = _build_network(settings)
    route, best = network.route(0, 1), max(tests, key=lambda test: test.rate)
    if route.window.pace == 0:
        return {}
    default_rate = 8 / route.window.pace
    round_trip = 2 * route.ack_latency
    # UDP has no window, and is only used if there is no TCP test.
    per_stream = 0.0 if best.protocol == "UDP" else max(test.stream_rate for test in tests)
    window = math.ceil(per_stream / 8 * round_trip)
    single = [test.rate for test in tests if test.streams == 1 and test.protocol != "UDP"]
    if single and len(tests) == 1 and window >= _MIN_WINDOW:
        notes.append(
            f"one connection kept {format_size(round_significant(window))} in flight, so TCP's window may have limited "
            f"it; add a test from {best.source} to {best.target} with -P 8 to see whether the link is faster"
        )
    limited = bool(single) and single[0] < _DIFFERENT * best.rate
    if per_stream > default_rate or limited:
        key = "network.window" if window >= _MIN_WINDOW else "network.wan_window"
        return {key: f"{math.ceil(window / 1024)}KiB"}
    if not single and default_rate < _DIFFERENT * best.rate:
        notes.append(
            f"the default network.window limits one connection to {format_rate(round_significant(default_rate))}; "
            "add a TCP test with one stream to measure it"
        )
    return {}


def _build_network(settings: Mapping[str, Any]) -> tuple[Network, float]:
    """Return a network with one worker at each end of the link, and the goodput per unit of ``network.bandwidth``."""
    topology = build_topology({"network.topology": "line", **settings})
    return separate_hosts(topology).network(2), topology.efficiency * (topology.speed or 1)


def _measure_round_trip(settings: Mapping[str, Any]) -> float:
    network, _ = _build_network(settings)
    return network.route(0, 1).ack_latency + network.route(1, 0).ack_latency


def _predict_rate(settings: Mapping[str, Any], test: _Test) -> float:
    """Return the simulated goodput of a test's connections in bit/s."""
    network, _ = _build_network(settings)
    route = network.route(0, 1)
    rate = float(network.capacities[list(route.links)].min())
    return min(rate, 8 * test.streams / route.window.pace) if route.window.pace and test.protocol != "UDP" else rate
