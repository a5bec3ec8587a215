"""What a link is, beyond bandwidth and latency: headers, duplex, time per message, and what varies with time."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import TYPE_CHECKING, Literal

from pydantic import model_validator

from simdist.compat.keys import LinkAliases
from simdist.network.bandwidth_variation import Jitter, Outage, Outages, Together, Variation
from simdist.network.flow_simulator import Window
from simdist.network.traces.config import Trace
from simdist.network.traces.replay import traced
from simdist.settings import NaturalInt, PositiveFloat, PositiveInt
from simdist.units import Bytes, Rate, Seconds

if TYPE_CHECKING:
    from simdist.network.array_types import Floats


#: bytes that a connection may have under way where ``window`` does not say: half of what Linux gives a receiver at most
#: (tcp_rmem: 6 MiB; tcp_adv_win_scale: 1), the other half being for what comes with the data
_LINUX = 3 * 2**20
#: seconds there and back from which on that counts: hosts nearer to each other with links as fast have RDMA
FAR = 1e-3
#: bytes of a packet where ``mtu`` does not say
_ETHERNET = 1500


class LinkSettings(LinkAliases):
    """Properties that all links of a network share (keys of ``network.*``).

    Attributes:
        speed: how many times as fast as stated all links are, whatever says their rate (a matrix, a file, a trace);
            None: once.
        duplex: ``full``: each direction of a link has its bandwidth; ``half``: both directions share it.
        mtu: largest IP packet in bytes (Ethernet: 1500); None: ``bandwidth`` is what payloads get.
        header_bytes: share of a packet that is no payload: IPv4 20, TCP 20, TCP timestamps 12 (RFC 791, 9293, 7323).
        frame_bytes: what a link carries around each packet; Ethernet (IEEE 802.3): preamble 8, header 14, check
            sequence 4, gap 12. Linux ``tc`` counts 14.
        message_overhead: software time in seconds for each message between two hosts, added to its latency (o of
            LogGP, Alexandrov et al. 1995, both ends together).
        initial_window: full packets that a connection which has rested sends before it hears from the receiver; then
            twice as many, and so on (slow start, RFC 5681; RFC 6928 and Linux: 10). None: connections never rest.
        window: bytes that a connection may have under way, so that it carries ``window`` at most in the time there and
            back. None: 3 MiB, as Linux does (tcp_rmem), where that time is a millisecond or more; nearer hosts whose
            links are that fast have RDMA. A tuned host has more, and so have several connections in parallel.
        host_bandwidth_per_worker: bit/s between each worker and the others of its host, each direction (NVLink of an
            H100: 3.6 Tbit/s); None: not limited.
        host_bandwidth_shared: bit/s that all transfers within a host share, both directions together (memory, a PCIe
            switch); None: not limited.
        host_latency: seconds of latency of a transfer within a host.
        jitter: random variation of the bandwidth.
        trace: recorded variation of the bandwidth.
        outages: times at which links are down.
    """

    speed: PositiveFloat | None = None
    duplex: Literal["full", "half"] = "full"
    mtu: PositiveInt | None = None
    header_bytes: NaturalInt = 52
    frame_bytes: NaturalInt = 38
    message_overhead: Seconds = 0.0
    initial_window: PositiveInt | None = None
    window: Bytes | None = None
    host_bandwidth_per_worker: Rate | None = None
    host_bandwidth_shared: Rate | None = None
    host_latency: Seconds = 0.0
    jitter: Jitter | None = None
    trace: Trace | None = None
    outages: tuple[Outage, ...] = ()

    @model_validator(mode="after")
    def _consistent(self) -> LinkSettings:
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
        """Share of a link's bandwidth that payloads get: full packets, derived from sizes and never fitted.

        >>> LinkSettings(mtu=1500).efficiency == 1448 / 1538
        True
        """
        if self.mtu is None:
            return 1.0
        return (self.mtu - self.header_bytes) / (self.mtu + self.frame_bytes)

    @property
    def first_window(self) -> float:
        """Bytes that a rested connection sends before it hears from the receiver; infinite if connections never rest.

        >>> LinkSettings(initial_window=10).first_window
        14480.0
        """
        if self.initial_window is None:
            return math.inf
        return float(self.initial_window * ((self.mtu or _ETHERNET) - self.header_bytes))

    def window_over(self, latency: float) -> Window:
        """Return the window of connections over a way of so many seconds."""
        way = 2 * latency
        if self.window is None and way < FAR:
            return Window()
        return Window.of(self.window or _LINUX, way)

    def variation(self, names: Sequence[str], bandwidths: Floats) -> Variation | None:
        """Return how the named links, with these bandwidths (bit/s), vary with time; None if they do not.

        Raises:
            InputError: for a trace file that is wrong, or a link that is not there.
        """
        parts: list[Variation] = []
        if self.trace is not None:
            parts.append(traced(self.trace, names, bandwidths))
        if self.jitter is not None:
            parts.append(self.jitter.on(len(names)))
        if self.outages:
            parts.append(Outages(self.outages, names))
        return Together(parts) if parts else None
