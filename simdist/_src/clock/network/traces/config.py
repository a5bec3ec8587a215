"""Settings for replaying a recorded bandwidth trace."""

from __future__ import annotations

from typing import Literal

from simdist._src.base.files.csv_reader import DecimalSeparator
from simdist._src.base.settings import AbsolutePath, Settings
from simdist._src.clock.network.bandwidth_variation import Period, PositiveSeconds
from simdist._src.clock.network.traces.columns import RateUnit, TimeUnit


class BandwidthTrace(Settings):
    """A bandwidth trace replayed from a table, a mahimahi file or the output of iperf3 (docs/data.md).

    A table has these columns:

    - Time (``seconds``) since the start of the run, increasing from 0. A first value of 1e8 or more is treated as a
      Unix timestamp, and times are then relative to it.
    - Either ``bandwidth`` (bit/s or a string such as ``"20Mbit/s"``, including packet headers like
      ``network.bandwidth``) or ``factor`` (a fraction of each link's nominal bandwidth). Zero is an outage.
    - Optionally ``link``, a name or a pattern such as ``"*->switch"``. Without it, the setting ``link`` applies.

    A row applies until the next row for the same link, and unmatched links keep their bandwidth. Headings may include a
    unit (``time_ms``, ``throughput (Mbps)``). A table without a header has two columns, time and bandwidth, and
    requires ``unit``. A mahimahi file has one millisecond timestamp per line and defines its own period. Of
    iperf3's text or JSON output, the intervals of the first test are used.

    Attributes:
        path: path of the trace file.
        period: seconds after which the trace repeats; with None, the last values apply indefinitely.
        format: ``csv`` (with a header), ``columns`` (no header), ``mahimahi``, ``iperf3``, or ``auto`` to detect it
            from the first lines.
        unit: unit of bandwidths given as plain numbers, such as ``Mbit/s``, ``kbit/s`` or ``MB/s``; None means bit/s.
        time_unit: unit of times given as plain numbers, such as ``ms`` or ``min``; None means seconds.
        from_first_row: whether times are relative to the first row instead of to zero.
        bin: seconds over which mahimahi packets are averaged into a rate; None means 0.1.
        decimal: decimal separator, ``.`` or ``,``. Needed only if all numbers are ambiguous, such as 20.000.
        link: name or pattern of the links that follow a file without a ``link`` column, such as ``site0->wan``, or
            ``*`` for all. None means the slow links, those of ``network.bandwidth``.
    """

    path: AbsolutePath
    period: Period | None = None
    format: Literal["auto", "csv", "columns", "mahimahi", "iperf3"] = "auto"
    unit: RateUnit | None = None
    time_unit: TimeUnit | None = None
    from_first_row: bool = False
    bin: PositiveSeconds | None = None
    decimal: DecimalSeparator | None = None
    link: str | None = None
