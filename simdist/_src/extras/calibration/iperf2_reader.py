"""A reader for the output of iperf 2 clients and servers: text and CSV (``-y C``).

iperf 2 labels neither its totals nor its tests. A connection's total is its longest row, and connections that open
together in one direction form a test.
"""

from __future__ import annotations

import re
from collections import Counter
from dataclasses import dataclass, field
from typing import NamedTuple

from simdist._src.base.errors import InputError
from simdist._src.base.files.iperf3_reader import ROW_PATTERN, Process, Transfer, parse_row_rate
from simdist._src.base.files.log_reader import parse_label, parse_timestamp, separate_processes

_HEADER = re.compile(r"(?:Client connecting to (\S+),|Server listening on) (TCP|UDP) port (\d{1,5})")
_CONNECTION = re.compile(
    r"\[ *(\*?\d+)\] local ([^\s%]+)(?:%\S+)? port (\d{1,5}) connected with (\S+) port (\d{1,5})(.*)"
)
_ROW = re.compile(rf"\[ *(?P<stream>\*?\d+|SUM(?:-(?P<count>[1-9]\d{{0,4}}))?)\]{ROW_PATTERN}")
_LOSS = re.compile(r" ms +(\d{1,18})/ *(\d{1,18}) +\(")
_CSV_ROW = re.compile(
    r"(?<!\d)(\d{14})(?:\.\d+)?,([^,\s]+),(\d{1,5}),([^,\s]+),(\d{1,5}),(-?\d+),(\d{1,9}\.\d+)[-,](\d{1,9}\.\d+),"
    r"(\d{1,18}),(\d{1,18})(?:,(\d+\.\d+),(-?\d{1,18}),(\d{1,18}),)?"
)
_ERROR = re.compile(r"connect (?:to \S+ port \d+ )?failed.{0,200}")
_DEFAULT_PORT = 5001
#: A total covers more than this fraction of the time of its connection's rows.
_MIN_TOTAL = 0.75


class _Row(NamedTuple):
    """A report. A connection's greatest row is its total, as the receiver measured it if that is known."""

    received: bool
    seconds: float
    start: float
    rate: float
    lost: float


@dataclass
class _Test:
    """One direction of a test. Processes that share a log may use the same connection ID."""

    source: str
    target: str
    protocol: str
    process: Process
    connections: Counter[str] = field(default_factory=Counter)
    rows: dict[str, list[_Row]] = field(default_factory=dict)
    summed_streams: int = 0


def is_iperf2_output(text: str, *, alone: bool) -> bool:
    """Return whether a text contains output of iperf 2. Without rows, it must be ``alone``, without another tool."""
    started = _HEADER.search(text) or _CONNECTION.search(text)
    has_csv = re.search(r",\d+\.\d+[-,]", text) and _CSV_ROW.search(text)  # The first search is much faster.
    return bool((started and _ROW.search(text)) or has_csv or (alone and (started or _ERROR.match(text))))


def parse_iperf2(text: str, where: str) -> tuple[list[Transfer], list[str]]:
    """Return the transfers in a text, and notes on them; ``where`` names it in messages.

    Raises:
        InputError: if a connection lacks its total, or no test has results.
    """
    notes: list[str] = []
    tests = [*_parse_text(separate_processes(text, _HEADER)), *_parse_csv(text, where, notes)]
    transfers = [one for test in tests if test.rows and (one := _sum_totals(test, where)).rate > 0]
    if not transfers:
        error = _ERROR.search(text)
        got = f"iperf's error {error[0].strip()!r}" if error else "iperf 2 output without a rate above 0"
        raise InputError(f"{where}: got {got}; expected the results of a finished test, such as `iperf -c HOST`")
    if len(transfers) < len(tests):
        notes.append(f"{where}: skipped {len(tests) - len(transfers)} of {len(tests)} tests, which have no rate")
    return transfers, notes


def _parse_text(text: str) -> list[_Test]:
    tests: list[_Test] = []
    latest: dict[tuple[str, str, bool], _Test] = {}  # by direction
    streams: dict[str, tuple[_Test, str, bool]] = {}  # test, connection and whether this side receives, by row ID
    protocol, server, server_port, listening = "TCP", "the server", 0, {_DEFAULT_PORT}
    for line in text.split("\n"):
        if header := _HEADER.search(line):
            server, protocol, server_port = header[1] or server, header[2], int(header[3])
            listening.add(server_port)
            streams.pop("SUM", None)
        elif (match := _CONNECTION.search(line)) and int(match[3]):  # A failed connection has port 0.
            name, local, port, remote, remote_port, rest = match.groups()
            accepted = int(port) in listening and int(remote_port) not in listening
            start = parse_timestamp(line[: match.start()] + rest.partition(" on ")[2])
            ports = (int(port), int(remote_port))[:: 1 if accepted else -1]
            process = Process(local, ports[start is not None], parse_label(line[: match.start()]), start)
            # A star marks the traffic from the server to the client.
            receives = accepted != ("(reverse)" in rest and "*" not in name)
            for row_id, is_receiver in ((name, receives), (f"*{name}", receives != ("duplex" in rest))):
                source, target = (remote, local) if is_receiver else (local, remote)
                if (test := latest.get((source, target, is_receiver))) is None or test.rows:
                    tests.append(test := _Test(source, target, protocol, process))
                    latest[source, target, is_receiver] = test
                test.connections[name] += row_id == name or is_receiver != receives
                streams[row_id] = streams["SUM"] = test, name, is_receiver
        elif " connected to " in line and "] local " in line:
            streams.clear()  # The next rows are iperf3's.
        elif (row := _ROW.search(line)) and "omitted" not in row["rest"]:
            if row["count"] and "SUM" not in streams:  # --sum-only
                tests.append(_Test("the client", server, protocol, Process(port=server_port)))
                streams["SUM"] = tests[-1], "SUM", False
            if (row_id := row["stream"].partition("-")[0]) not in streams:
                continue
            test, name, is_receiver = streams[row_id]
            if row_id == "SUM":
                if test.rows and not test.summed_streams:
                    continue
                test.summed_streams = int(row["count"] or test.summed_streams or test.connections.total())
                name, test.connections = "SUM", Counter(["SUM"])
            loss, begin = _LOSS.search(row["rest"]), float(row["start"])
            lost = int(loss[1]) / max(1, int(loss[2])) if loss else 0.0
            report = _Row(is_receiver or bool(loss), float(row["end"]) - begin, begin, parse_row_rate(row), lost)
            test.rows.setdefault(name, []).append(report)
    return tests


def _parse_csv(text: str, where: str, notes: list[str]) -> list[_Test]:
    matches = _CSV_ROW.findall(text)
    rows = [row for row in matches if row[5] != "-1"]
    if matches and not rows:
        notes.append(f"{where}: the CSV holds only sums, so each test counts as one stream")
    outgoing = {(row[1], row[3]) for row in rows if not _is_server(row[2], row[4])}
    tests: list[_Test] = []
    latest: dict[tuple[str, str], _Test] = {}
    streams: dict[tuple[str, ...], _Test] = {}
    for stamp, source, port, target, far_port, name, begin, end, size, rate, jitter, lost, sent in rows or matches:
        # Older versions print the reporting side first, also when it receives: with -d, -r and in UDP's server report.
        incoming = _is_server(port, far_port) and (
            (source, target) in outgoing or (bool(jitter) and (target, far_port, source, port, name) in streams)
        )
        if incoming:
            source, port, target, far_port = target, far_port, source, port
        loss = max(0, int(lost)) / max(1, int(sent)) if jitter else 0.0
        row = _Row(incoming or float(jitter or 0) + loss > 0, float(end) - float(begin), float(begin), int(rate), loss)
        if row.rate * (row.seconds + 0.1) < 2 * int(size) and text.endswith(f",{size},{rate}"):
            raise InputError(f"{where}: got a last rate of {rate} bit/s for {size} bytes; expected the complete output")
        test = streams.get(key := (source, port, target, far_port, name))
        if test is None or _is_repeat(test.rows[name][-1], row):
            start, test = (parse_timestamp(stamp) or 0) - float(end), latest.get((source, target))
            if test is None or name in test.rows or abs(start - (test.process.start or 0)) > row.seconds / 2:
                client_port = int(far_port if _is_server(port, far_port) else port)
                tests.append(test := _Test(source, target, "TCP", Process(source, client_port, "", start)))
            streams[key] = latest[source, target] = test
            test.connections[name] = 1
        test.protocol = "UDP" if jitter else test.protocol
        test.rows.setdefault(name, []).append(row)
    return tests


def _is_server(port: str, other: str) -> bool:
    return int(other) != _DEFAULT_PORT and (int(port) == _DEFAULT_PORT or 0 < int(port) < int(other))


def _is_repeat(last: _Row, row: _Row) -> bool:
    """Return whether a row starts another test on the ports of the total ``last``."""
    return last.start == row.start == 0 and row.received <= last.received and last.seconds > _MIN_TOTAL * row.seconds


def _sum_totals(test: _Test, where: str) -> Transfer:
    """Divide the data of all connections by the time of the longest, as iperf does."""
    totals: list[_Row] = []
    for name, count in test.connections.items():
        rows = sorted(test.rows.get(name, []), reverse=True)
        span = max((row.start + row.seconds for row in rows), default=0) - min((row.start for row in rows), default=0)
        if len(rows) < count or (any(row.start for row in rows) and rows[count - 1].seconds < _MIN_TOTAL * span):
            raise InputError(
                f"{where}: got an iperf 2 test without the total of connection {name}; expected the complete output"
            )
        totals += rows[:count]
    seconds = max(row.seconds for row in totals)
    rate = sum(row.rate * (row.seconds / seconds if seconds else 1) for row in totals)
    received, lost = all(row.received for row in totals), sum(row.lost for row in totals) / len(totals)
    streams, process = test.summed_streams or len(totals), test.process._replace(seconds=seconds)
    return Transfer(test.source, test.target, test.protocol, streams, rate, received, lost, (), process)
