"""Bandwidth as it was recorded: a trace file."""

from __future__ import annotations

from typing import TYPE_CHECKING, Literal

from simdist.files.csv_reader import Sign
from simdist.network.bandwidth_variation import Period, Span
from simdist.network.traces.columns import RateUnit, TimeUnit
from simdist.settings import AbsolutePath, Settings

if TYPE_CHECKING:
    pass


class Trace(Settings):
    """Recorded bandwidth, from a file of rows, or as mahimahi replays it (docs/data.md).

    Columns: ``seconds`` (from the start of the run; the first row at 0, then growing), ``bandwidth`` (bit/s or a text
    such as ``"20Mbit/s"``; headers included, as ``network.bandwidth``) or ``factor`` (share of each link's own
    bandwidth), and optionally ``link`` (a name, or a pattern such as ``"*->switch"``); without it a row is for all
    links. A row holds until the next one for its link; links that no row names keep their bandwidth. Zero is an outage.

    A first row at 1e8 seconds or later is a date, and times then count from that row. Headings may bring a unit
    (``time_ms``, ``throughput (Mbps)``). Without headings: two columns, times and bandwidths, whose ``unit`` must be
    said; or mahimahi's milliseconds, one in each line, which set the period, too.

    Attributes:
        path: the file.
        period: the trace begins again after so many seconds; None: its last rows hold for ever.
        format: ``csv`` (with headings), ``columns`` (without), ``mahimahi``; ``auto``: by the first line.
        unit: of bandwidths that are plain numbers: ``Mbit/s``, ``kbit/s``, ``MB/s``, ...; None: bit/s.
        time_unit: of times that are plain numbers: ``ms``, ``min``, ...; None: seconds.
        from_first_row: times count from the file's first row, at whatever time it is.
        bin: seconds over which mahimahi's packets are averaged; None: 0.1.
        decimal: what stands before decimals, ``.`` or ``,``, where numbers such as 20.000 do not tell.
    """

    path: AbsolutePath
    period: Period | None = None
    format: Literal["auto", "csv", "columns", "mahimahi"] = "auto"
    unit: RateUnit | None = None
    time_unit: TimeUnit | None = None
    from_first_row: bool = False
    bin: Span | None = None
    decimal: Sign | None = None
