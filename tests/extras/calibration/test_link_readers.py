"""The readers of iperf3 and ping, on recorded output and on other systems' formats."""

from __future__ import annotations

from pathlib import Path

import pytest

from simdist._src.base.files.iperf3_reader import parse_iperf3
from simdist._src.extras.calibration.ping_reader import parse_ping
from simdist.errors import InputError

DATA = Path(__file__).parent / "data"
A, B = "10.77.0.1", "10.77.0.2"
MACOS = """PING far.example (192.0.2.1): 56 data bytes
64 bytes from 192.0.2.1: icmp_seq=0 ttl=54 time=30.100 ms
Request timeout for icmp_seq 1
64 bytes from 192.0.2.1: icmp_seq=2 ttl=54 time=90.000 ms
64 bytes from 192.0.2.1: icmp_seq=2 ttl=54 time=95.000 ms (DUP!)
64 bytes from 192.0.2.1: icmp_seq=3 ttl=54 time=30.000 ms

--- far.example ping statistics ---
4 packets transmitted, 3 packets received, +1 duplicates, 25.0% packet loss
round-trip min/avg/max/stddev = 30.000/61.275/95.000/31.275 ms
"""
WINDOWS = """
Pinging far.example [192.0.2.1] with 32 bytes of data:
Reply from 192.0.2.1: bytes=32 time=31ms TTL=54
Request timed out.
Reply from 192.0.2.1: bytes=32 time=29ms TTL=54

Ping statistics for 192.0.2.1:
    Packets: Sent = 3, Received = 2, Lost = 1 (33% loss),
Approximate round trip times in milli-seconds:
    Minimum = 29ms, Maximum = 31ms, Average = 30ms
"""
GERMAN = """
Ping wird ausgeführt für 192.0.2.1 mit 32 Bytes Daten:
Antwort von 192.0.2.1: Bytes=32 Zeit=7ms TTL=55

Ping-Statistik für 192.0.2.1:
    Pakete: Gesendet = 1, Empfangen = 1, Verloren = 0
    (0% Verlust),
Ca. Zeitangaben in Millisek.:
    Minimum = 7ms, Maximum = 7ms, Mittelwert = 7ms
"""


def read(name: str) -> str:
    return (DATA / name).read_text(encoding="utf-8")


@pytest.mark.external
@pytest.mark.parametrize(
    ("name", "expected"),
    [
        # sender, streams, Mbit/s, whether the receiver measured it, intervals
        ("tcp.txt", [(A, 1, 94.1, True, 4)]),
        ("tcp_server.txt", [(A, 1, 94.1, True, 4)]),
        ("tcp.json", [(A, 1, 95.64, True, 3)]),
        ("parallel.txt", [(A, 2, 11684 * 1024 * 8e-6, True, 3)]),
        ("reverse.txt", [(B, 1, 47.9, True, 3)]),
        ("reverse.json", [(B, 1, 47.88, True, 2)]),
        ("reverse_server.txt", [(B, 1, 50.4, False, 3)]),
        ("bidir.txt", [(A, 1, 90.7, True, 3), (B, 1, 45.7, True, 3)]),
        ("bidir_server.json", [(A, 1, 87.59, True, 2), (B, 1, 50.57, False, 2)]),
        ("bidir_parallel_server.txt", [(A, 2, 89.9, True, 2), (B, 2, 51.4, False, 2)]),
        ("udp.txt", [(A, 1, 97.2, True, 3)]),
        ("udp.json", [(A, 1, 97.26, True, 2)]),
        ("omit.txt", [(A, 1, 95.6, True, 3)]),
        ("omit.json", [(A, 1, 95.53, True, 2)]),
        ("server_output.txt", [(A, 1, 95.6, True, 2)]),
        ("stream.jsonl", [("127.0.0.1", 1, 50.29, True, 2)]),
        ("interrupted.txt", [(A, 1, 98.48, False, 3)]),
        # The server's own summary says 119 Mbit/s, on a link of 100.
        ("interrupted_server.txt", [(A, 1, 95.65, True, 2)]),
    ],
)
def test_recorded_iperf3_tests_are_read(name: str, expected: list[tuple[str, int, float, bool, int]]) -> None:
    transfers = parse_iperf3(read(f"iperf3_{name}"), name).transfers
    found = [(one.source, one.streams, one.rate / 1e6, one.received, len(one.intervals)) for one in transfers]
    assert found == [(*one[:2], pytest.approx(one[2], abs=0.005), *one[3:]) for one in expected]
    assert {one.protocol for one in transfers} == {"UDP" if "udp" in name else "TCP"}


def test_several_tests_share_a_file_and_failed_ones_are_noted() -> None:
    names = ("tcp.json", "refused.jsonl", "stream.jsonl", "refused.json", "tcp.txt", "refused.txt", "reverse.txt")
    transfers, notes = parse_iperf3("".join(read(f"iperf3_{name}") for name in names), "all")
    assert [round(one.rate / 1e6) for one in transfers] == [96, 50, 94, 48]
    assert ["Connection refused" in note for note in notes] == [True, True]


@pytest.mark.parametrize("name", ["refused.txt", "refused.json", "refused.jsonl"])
def test_an_error_of_iperf3_is_quoted(name: str) -> None:
    with pytest.raises(InputError, match=f"{name}.*Connection refused"):
        parse_iperf3(read(f"iperf3_{name}"), name)


@pytest.mark.parametrize("name", ["tcp.txt", "tcp_server.txt", "parallel.txt", "udp.txt", "tcp.json", "stream.jsonl"])
def test_a_truncated_iperf3_test_is_rejected_or_complete(name: str) -> None:
    text = read(f"iperf3_{name}")
    whole, first = parse_iperf3(text, name), max(text.find("connected"), 0)
    outcomes = set()
    for end in range(first, len(text), 7):
        try:
            outcomes.add(parse_iperf3(text[:end], name) == whole)
        except InputError as error:
            outcomes.add("cut off" in str(error) and "malformed" not in str(error))
    assert outcomes == {True}


@pytest.mark.external
@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (read("ping.txt"), (B, 0.059, 5, 5)),
        (read("ping_quiet.txt"), (B, 0.050, 5, 5)),
        (read("ping_timestamps.txt"), (B, 0.0475, 4, 4)),
        (read("ping_busybox.txt"), (B, 0.078, 3, 3)),
        (MACOS, ("far.example", 30.1, 4, 3)),
        (WINDOWS, ("far.example", 30, 3, 2)),
        (GERMAN, ("192.0.2.1", 7, 1, 1)),
    ],
    ids=["iputils", "quiet", "timestamps", "busybox", "macos", "windows", "german"],
)
def test_ping_gives_the_median_round_trip(text: str, expected: tuple[str, float, int, int]) -> None:
    target, milliseconds, sent, received = expected
    assert parse_ping(text * 2, "ping") == [(target, pytest.approx(milliseconds / 1e3), sent, received)] * 2


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        (read("ping_unreachable.txt"), "no reply from 10.77.0.9"),
        (read("ping.txt").partition("---")[0], "cut off"),
        (read("ping_quiet.txt")[:-22], "cut off"),
        ("ping: far.example: Name or service not known\n", "Name or service not known"),
        (WINDOWS.replace("time=31ms", "time<1ms").replace("time=29ms", "time<1ms"), "resolution"),
    ],
    ids=["unreachable", "no-statistics", "half-statistics", "unknown-host", "too-fast"],
)
def test_an_unusable_ping_names_the_cause(text: str, cause: str) -> None:
    with pytest.raises(InputError, match=cause):
        parse_ping(text, "ping")
