"""Network-wide link settings: packet overhead, duplex mode, transport windows and bandwidth variation."""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from typing import Literal

from pydantic import model_validator

from simdist._src.base.settings import NonNegativeInt, PositiveFloat, PositiveInt, Settings
from simdist._src.base.settings.units import Bytes, Rate, Seconds
from simdist._src.clock.network.array_types import Floats
from simdist._src.clock.network.bandwidth_variation import CombinedVariation, Jitter, Outage, OutageVariation, Variation
from simdist._src.clock.network.flow_simulator import WindowLimit
from simdist._src.clock.network.traces.config import BandwidthTrace
from simdist._src.clock.network.traces.replay import build_trace_variation

#: Default window in bytes: half of Linux's maximum receive buffer (tcp_rmem: 6 MiB). The other half is reserved for
#: overhead (tcp_adv_win_scale: 1).
_DEFAULT_WINDOW = 3 * 2**20
#: Round-trip time in seconds at which the default window starts to apply. Closer hosts are assumed to use RDMA.
LONG_ROUND_TRIP_SECONDS = 1e-3
#: Packet size in bytes if ``mtu`` is not set.
_DEFAULT_MTU = 1500

#: The dotted key of the setting that comparisons make equal for all methods.
CONNECTIONS_KEY = "network.parallel_connections"
#: Up to this many workers, messages are timed by their exact sizes by default.
MAX_EXACT_WORKERS = 64


class LinkSettings(Settings):
    """Settings that apply to all links of a network (keys of ``network.*``).

    Attributes:
        speed: multiplier on the bandwidth of every link, including rates from a matrix, file or trace; None means 1.
        duplex: ``full`` gives each direction of a link the full bandwidth; with ``half``, both directions share it.
        mtu: maximum IP packet size in bytes (Ethernet: 1500). None disables packet overhead, so payloads get the full
            ``bandwidth``.
        header_bytes: header bytes within each packet: IPv4 20, TCP 20, TCP timestamps 12 (RFC 791, 9293, 7323).
        frame_bytes: link-layer bytes added to each packet. Ethernet (IEEE 802.3) adds preamble 8, header 14, check
            sequence 4 and gap 12; Linux ``tc`` counts 14.
        message_overhead: software overhead in seconds added to the latency of each message between hosts, for both ends
            together (o in LogGP, Alexandrov et al. 1995).
        initial_window: TCP slow-start window in full packets after a connection has been idle; it doubles every round
            trip (RFC 5681; RFC 6928 and Linux use 10). None disables slow start.
        window: maximum bytes in flight per connection, which limits throughput to ``window`` per round trip. None uses
            Linux's 3 MiB (tcp_rmem) for round trips of at least 1 ms, and no limit for closer hosts, which are assumed
            to use RDMA. Increase it to model tuned hosts.
        wan_window: replaces those 3 MiB, so unlike ``window`` it does not limit closer hosts.
        parallel_connections: connections over which each transfer is spread. It multiplies ``window``,
            ``initial_window`` and NCCL's buffer, and may be fractional; None means 1.
        host_bandwidth_per_worker: bit/s per direction between each worker and the other workers on its host (H100
            NVLink: 3.6 Tbit/s); None means unlimited.
        host_bandwidth_shared: bit/s shared by all transfers within a host in both directions, such as through memory or
            a PCIe switch; None means unlimited.
        host_latency: latency in seconds of a transfer within a host.
        jitter: random bandwidth variation.
        trace: bandwidth variation replayed from a file.
        outages: periods during which links are down.
        exact_chunks: whether every message is timed by its exact size. Otherwise, the chunks of a round that differ by
            one byte are all timed as the longer ones, which is much faster. None means true up to 64 workers. Byte
            counts are exact either way.
    """

    speed: PositiveFloat | None = None
    duplex: Literal["full", "half"] = "full"
    mtu: PositiveInt | None = None
    header_bytes: NonNegativeInt = 52
    frame_bytes: NonNegativeInt = 38
    message_overhead: Seconds = 0.0
    initial_window: PositiveInt | None = None
    window: Bytes | None = None
    wan_window: Bytes | None = None
    parallel_connections: PositiveFloat | None = None
    host_bandwidth_per_worker: Rate | None = None
    host_bandwidth_shared: Rate | None = None
    host_latency: Seconds = 0.0
    jitter: Jitter | None = None
    trace: BandwidthTrace | None = None
    outages: tuple[Outage, ...] = ()
    exact_chunks: bool | None = None

    @model_validator(mode="after")
    def _check_link_settings(self) -> LinkSettings:
        if self.mtu is not None and self.mtu <= self.header_bytes:
            raise ValueError(
                f"got mtu {self.mtu} with header_bytes {self.header_bytes}, which leaves no room for payload; "
                "expected a larger mtu, such as 1500"
            )
        if self.jitter is not None and self.trace is not None:
            raise ValueError(
                "got both jitter and trace; expected one of them: a recorded bandwidth has its own variation, "
                "which random jitter would add to a second time"
            )
        return self

    @property
    def efficiency(self) -> float:
        """The fraction of link bandwidth available to payloads, computed from header sizes assuming full packets.

        >>> LinkSettings(mtu=1500).efficiency == 1448 / 1538
        True
        """
        if self.mtu is None:
            return 1.0
        return (self.mtu - self.header_bytes) / (self.mtu + self.frame_bytes)

    @property
    def first_window(self) -> float:
        """The initial slow-start window in payload bytes, or infinity if slow start is disabled.

        >>> LinkSettings(initial_window=10).first_window
        14480.0
        """
        if self.initial_window is None:
            return math.inf
        packets = self.initial_window * (self.parallel_connections or 1.0)
        return packets * ((self.mtu or _DEFAULT_MTU) - self.header_bytes)

    def evens_chunks(self, workers: int) -> bool:
        """Return whether chunks that differ by one byte are timed as equal on so many workers."""
        return workers > MAX_EXACT_WORKERS if self.exact_chunks is None else not self.exact_chunks

    def window_over(self, latency: float) -> WindowLimit:
        """Return the throughput limit that the TCP window imposes at a one-way ``latency`` in seconds."""
        round_trip = 2 * latency
        if self.window is None and round_trip < LONG_ROUND_TRIP_SECONDS:
            return WindowLimit()
        in_flight = (self.window or self.wan_window or _DEFAULT_WINDOW) * (self.parallel_connections or 1.0)
        return WindowLimit.from_round_trip(in_flight, round_trip)

    def variation(self, names: Sequence[str], bandwidths: Floats, slow: Collection[int] = ()) -> Variation | None:
        """Return the links' bandwidth multipliers over time from the trace, jitter and outages; None if none is set.

        ``names`` and ``bandwidths`` give each link's name and nominal bit/s, and ``slow`` the indices of those that
        follow a trace by default. Raises InputError if the trace file is invalid or a referenced link does not exist.
        """
        parts: list[Variation] = []
        if self.trace is not None:
            parts.append(build_trace_variation(self.trace, names, bandwidths, slow))
        if self.jitter is not None:
            parts.append(self.jitter.build_variation(len(names)))
        if self.outages:
            parts.append(OutageVariation(self.outages, names))
        return CombinedVariation(parts) if parts else None
