"""A reader for the output of iperf3 clients and servers: text, ``--json`` and ``--json-stream``."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from simdist._src.base.errors import InputError
from simdist._src.base.files.log_reader import parse_label, parse_timestamp, separate_processes, split_json

_JSON = re.compile(
    r'"(?:(?:connected|intervals)"\s*:\s*\[|(?:start|sum_sent|cpu_utilization_percent)"\s*:\s*\{'
    r'|event"\s*:\s*"(?:start|error|end)"\s*,\s*"data"|data"\s*:\s*\{\s*\}\s*,\s*"event")'
)
_TEST_START = re.compile(r"(?:Connecting to host|Accepted connection from) (\S+), port (\d{1,5})")
_WITHOUT_TEST = re.compile(
    r"^(?:iperf3: (?:error|interrupt|parameter error) - |Server listening on \d+(?: \(test|$))", re.MULTILINE
)
_CONNECTION = re.compile(r"\] local (\S+) port (\d{1,5}) connected to (\S+) port")
_DONE = "iperf Done."
_HEADING = re.compile(r"\[ ID\](?:\[Role\])? Interval.*")
_ERROR = re.compile(r"iperf3: (?:error - |interrupt - )?(.{1,300})")
_NUMBER = r"\d{1,18}(?:\.\d+)?"
#: What follows the ID in a row of iperf 2 or iperf3.
ROW_PATTERN = (
    rf" +(?P<start>{_NUMBER}) ?- *(?P<end>{_NUMBER}) +sec +[\d.]+ +\w+ +"
    rf"(?P<rate>{_NUMBER}) +(?P<prefix>[KMGT]?)(?P<unit>bits|Bytes)/sec(?P<rest>.*)"
)
_ROW = re.compile(rf"\[ *(?P<stream>\d+|SUM)\](?:\[(?P<role>[TR]X)-[CS]\])?{ROW_PATTERN}")
_LOSS = re.compile(r"\(([\d.e+-]+)%\)")
#: A last interval shorter than this fraction of the first only drains buffers, so its rate is noise.
_MIN_INTERVAL = 0.25


class Interval(NamedTuple):
    """The goodput of all streams in bit/s, from ``start`` to ``end`` seconds."""

    start: float
    end: float
    rate: float


class Process(NamedTuple):
    """What distinguishes concurrent tests from repeated ones.

    Attributes:
        host: the address of the side that reported the test.
        port: a port that the test occupied: the server's, or the client's for iperf 2 with a start time.
        label: the prefix of its lines.
        start, seconds: the start on the host's clock in seconds, if it was printed, and the duration.
    """

    host: str = ""
    port: int = 0
    label: str = ""
    start: float | None = None
    seconds: float = 0.0


@dataclass(frozen=True)
class Transfer:
    """One direction of an iperf test.

    Attributes:
        source, target: addresses of the sender and the receiver.
        protocol: ``TCP`` or ``UDP``.
        streams: number of parallel connections.
        rate: mean goodput (payload only) of all streams in bit/s.
        received: whether the receiver measured ``rate``. A sender also counts data that is buffered or lost.
        lost: fraction of UDP datagrams that were lost.
        intervals: the periodic reports, without omitted ones.
        process: where and when the test ran.
    """

    source: str
    target: str
    protocol: str
    streams: int
    rate: float
    received: bool
    lost: float
    intervals: tuple[Interval, ...]
    process: Process = field(default_factory=Process)


class Iperf3Output(NamedTuple):
    """The transfers in a file, and notes on tests that failed or were interrupted."""

    transfers: list[Transfer]
    notes: list[str]


class _FailedTestError(Exception):
    """A test for which iperf3 reported an error and no results."""


def is_iperf3_output(text: str, *, alone: bool = True) -> bool:
    """Return whether a text contains output of iperf3.

    Unless iperf3 is ``alone`` in the text, lines that other programs also print do not suffice.
    """
    started = any(pattern.search(text) for pattern in (_TEST_START, _JSON, _WITHOUT_TEST))
    return started and (
        alone or any(word in text for word in ("iperf3: ", '"iperf 3', '"bits_per_second"')) or bool(_ROW.search(text))
    )


def parse_iperf3(text: str, where: str) -> Iperf3Output:
    """Parse every test in a text; ``where`` names it in messages.

    Raises:
        InputError: if a test is cut off or malformed, or no test has results.
    """
    documents, plain = split_json(text, _JSON, _is_document, where)
    transfers, notes, failures = [], [], []
    tests: list[tuple[str, str] | dict[str, Any]] = [*_merge_events(documents), *_split_text(plain)]
    for number, test in enumerate(tests, 1):
        name = f"{where}, test {number}" if len(tests) > 1 else where
        try:
            found, interrupted = _parse_text(*test, name) if isinstance(test, tuple) else _parse_json(test, name)
        except _FailedTestError as error:
            failures.append(str(error))
            notes.append(f"{name}: skipped, because iperf3 reported {str(error)!r}")
            continue
        except InputError:
            raise
        except (KeyError, IndexError, TypeError, ValueError, AttributeError, OverflowError) as error:
            raise InputError(
                f"{name}: got a malformed iperf3 test ({type(error).__name__}: {error}); expected unedited output"
            ) from error
        transfers += found
        if interrupted:
            notes.append(f"{name}: the test was interrupted, so its rate is the mean of its intervals")
    if not transfers:
        failures += _ERROR.findall(plain)
        cause = f"iperf3's error {failures[0].strip()!r}" if failures else "iperf3 output without a test"
        raise InputError(f"{where}: got {cause}; expected the results of a finished test, such as `iperf3 -c HOST`")
    return Iperf3Output(transfers, notes)


def _is_document(value: dict[str, Any]) -> bool:
    if value.get("event") in ("start", "interval", "error", "end", "server_output_json"):
        return "data" in value
    return isinstance(value.get("start"), dict) and ("intervals" in value or "connected" in value["start"])


def _split_text(text: str) -> list[tuple[str, str]]:
    """Return the text before and of each test. Unlabeled clients whose lines interleave form one test."""
    text = separate_processes(text, _TEST_START)
    # --get-server-output repeats the client's test, and iperf 2 prints similar rows.
    text = re.sub(r"Server output:.*?(?=iperf Done\.|Connecting to host |\Z)", "", text, flags=re.DOTALL)
    starts = [match.start() for match in _TEST_START.finditer(text)]
    spans: list[tuple[int, int]] = []
    running = 0
    for start, end in zip(starts, [*starts[1:], len(text)], strict=False):
        finished = text.count(_DONE, start, end)
        for _ in range(min(running, finished - 1)):
            start, _ = spans.pop()
        running = 0 if finished else running + 1
        spans.append((start, end))
    return [(text[max(0, a - 300) : a], re.split(r" port \d+ connected with ", text[a:b])[0]) for a, b in spans]


def _merge_events(documents: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Assemble the events of ``--json-stream`` into one object per test, as ``--json`` writes it."""
    tests: list[dict[str, Any]] = []
    streamed: dict[str, Any] | None = None
    for document in documents:
        event = document.get("event")
        if "data" not in document or not isinstance(event, str):
            tests.append(document)
            continue
        if streamed is None or event == "start" or "end" in streamed:
            tests.append(streamed := {"intervals": [], "streamed": True})
        if event == "interval":
            streamed["intervals"].append(document.get("data"))
        else:
            streamed[event] = document.get("data")
    return tests


def _parse_json(test: Mapping[str, Any], where: str) -> tuple[list[Transfer], bool]:
    """Return a test's transfers, and whether it was interrupted."""
    end, error = test.get("end") or {}, test.get("error")
    if error and not test.get("intervals"):
        raise _FailedTestError(error)
    if "end" not in test and "streamed" in test and not error:
        raise _cut_off(where)
    interrupted = bool(error or not end)
    start = test["start"]
    setup, connection = start["test_start"], start["connected"][0]
    hosts = str(connection["local_host"]), str(connection["remote_host"])
    port = connection.get("local_port" if "accepted_connection" in start else "remote_port", 0)
    stamp = start.get("timestamp", {})
    began = float(stamp["timesecs"]) if "timesecs" in stamp else parse_timestamp(stamp.get("time", ""))
    process = Process(hosts[0], int(port), str(test.get("title", "")), began)
    protocol, streams = str(setup["protocol"]), max(1, int(setup["num_streams"]))
    if ("accepted_connection" in start) != bool(setup.get("reverse")):
        hosts = hosts[::-1]
    transfers = []
    for suffix, (source, target) in (("", hosts), ("_bidir_reverse", hosts[::-1])):
        sums = [interval[f"sum{suffix}"] for interval in test.get("intervals", []) if f"sum{suffix}" in interval]
        if suffix and not sums and f"sum_sent{suffix}" not in end:
            continue
        reports = [
            (total["start"], total["end"], total["bits_per_second"]) for total in sums if not total.get("omitted")
        ]
        intervals = _clean([Interval(*map(float, report)) for report in reports])
        datagrams = end.get(f"sum{suffix}", {})
        lost = datagrams.get("lost_percent", 0) / 100
        rate = float(end.get(f"sum_received{suffix}", {}).get("bits_per_second", 0))
        received = rate > 0
        if interrupted:
            rate, received = average_rate(intervals), not sums[0].get("sender", True)
        elif not received:  # A sending server, or UDP in old versions.
            rate = float(end.get(f"sum_sent{suffix}", datagrams)["bits_per_second"]) * (1 - lost)
        seconds = intervals[-1].end if intervals else end.get("sum_sent", {}).get("end", setup.get("duration", 0))
        process = process._replace(seconds=float(seconds))
        transfers.append(Transfer(source, target, protocol, streams, rate, received, lost, intervals, process))
    return _check_rates(transfers, error), interrupted


def _parse_text(before: str, text: str, where: str) -> tuple[list[Transfer], bool]:
    """Return a test's transfers, and whether it was interrupted."""
    error, headings = _ERROR.search(text), list(_HEADING.finditer(text))
    connections, rows = _CONNECTION.findall(text), list(_ROW.finditer(text))
    if error and not rows:
        raise _FailedTestError(error[1].strip())
    is_server = text.startswith("Accepted")
    has_totals = any(re.search("sender|receiver", row["rest"]) for row in rows)
    # In old versions, UDP totals have no label; they follow the last heading.
    unlabeled = not has_totals and len(headings) > 1 and re.search(r"%\) *\n", text[headings[-1].end() :])
    if not (has_totals or unlabeled or error):
        raise _cut_off(where, text)
    protocol = "UDP" if "Datagrams" in text else "TCP"
    (peer, port), *others = _TEST_START.findall(text)
    local, local_port, remote = connections[0] if connections else ("this host", 0, peer)
    if others and (
        len({connection[::2] for connection in connections}) > 1 or text.count("Reverse mode") % (len(others) + 1)
    ):
        raise InputError(
            f"{where}: got the interleaved lines of tests in different directions; expected a file or a title (-T) "
            "for each"
        )
    above, _, prefix = before.rpartition("\n")
    began = parse_timestamp(prefix) or parse_timestamp(above.rpartition("\n")[2].partition("Time: ")[2])
    process = Process(local, int(local_port if is_server else port), parse_label(prefix), began, float(rows[-1]["end"]))
    transfers, interrupted = [], False
    roles = list(dict.fromkeys(row["role"] for row in rows))
    streams = max(1, max(len(connections), len({row["stream"] for row in rows} - {"SUM"})) // len(roles))
    summed = not others and (streams > 1 or all(row["stream"] == "SUM" for row in rows))
    for role in roles:
        own = [row for row in rows if row["role"] == role and (row["stream"] == "SUM") == summed]
        totals = {side: row for row in own for side in ("sender", "receiver") if side in row["rest"]}
        if unlabeled:
            totals = {"receiver" if is_server else "sender": row for row in own if row.start() > headings[-1].start()}
        if not error and not (totals and (is_server or (unlabeled and not others) or "receiver" in totals)):
            raise _cut_off(where, text)
        reports = [
            Interval(float(row["start"]), float(row["end"]), parse_row_rate(row))
            for row in own
            if row not in totals.values() and "omitted" not in row["rest"]
        ]
        if role is not None:
            sends = role == "TX"
        else:
            sends = bool(re.search("Retr|Cwnd|Bitrate +Total|Bandwidth +Total", headings[0][0] if headings else ""))
            sends = (sends or "receiver" not in totals) if is_server else "Reverse mode" not in text
        rates = {side: parse_row_rate(row) for side, row in totals.items()}
        if others:
            rates, reports = {"receiver": sum(parse_row_rate(row) for row in own if "receiver" in row["rest"])}, []
        losses = [float(loss[1]) / 100 for row in totals.values() if (loss := _LOSS.search(row["rest"]))]
        lost, intervals = max(losses, default=0.0), _clean(reports)
        rate, received = rates.get("receiver") or rates.get("sender", 0.0) * (1 - lost), bool(rates.get("receiver"))
        # After an interruption, a client reports that nothing arrived. A server repeats its last interval and divides
        # all bytes by the time until then.
        if not totals or (not is_server and rates.get("receiver") == 0) or reports[-1:] == reports[-2:-1] != []:
            rate, received, interrupted = average_rate(intervals), not sends, True
        source, target = (local, remote) if sends else (remote, local)
        transfers.append(Transfer(source, target, protocol, streams, rate, received, lost, intervals, process))
    return _check_rates(transfers, error and error[1]), interrupted


def parse_row_rate(row: re.Match[str]) -> float:
    """Return a row's rate in bit/s. iperf3's prefixes are decimal for bits and binary for bytes."""
    power = " KMGT".index(row["prefix"] or " ")
    return float(row["rate"]) * float(1000**power if row["unit"] == "bits" else 8 * 1024**power)


def _clean(reports: list[Interval]) -> tuple[Interval, ...]:
    """Drop repeated intervals and a very short last one."""
    kept = [report for report in dict.fromkeys(reports) if report.end > report.start]
    if kept and kept[-1].end - kept[-1].start < _MIN_INTERVAL * (kept[0].end - kept[0].start):
        kept.pop()
    return tuple(kept)


def average_rate(intervals: Sequence[Interval]) -> float:
    """Return the time-weighted mean rate in bit/s, or 0 without intervals."""
    seconds = sum(interval.end - interval.start for interval in intervals)
    return sum(interval.rate * (interval.end - interval.start) for interval in intervals) / seconds if seconds else 0.0


def _check_rates(transfers: list[Transfer], error: str | None) -> list[Transfer]:
    if not all(0 < transfer.rate < float("inf") for transfer in transfers):
        raise _FailedTestError(error or "a rate of 0 (if -f rounded it, use a smaller unit)")
    return transfers


def _cut_off(where: str, text: str = "") -> InputError:
    problem = "lacks the receiver's total" if _DONE in text else "is cut off before the end of its summary"
    return InputError(f"{where}: got an iperf3 test that {problem}; expected the complete output")
