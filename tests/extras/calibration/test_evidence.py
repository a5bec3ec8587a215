"""Calibration uses what logs show about directions and concurrency, in every format and language."""

from __future__ import annotations

import json
import re
from itertools import chain
from pathlib import Path

import pytest

import simdist
from simdist._src.base.files.iperf3_reader import Interval, Process, Transfer, parse_iperf3
from simdist._src.base.settings.units import parse_rate, parse_size
from simdist._src.extras.calibration.iperf2_reader import parse_iperf2
from simdist._src.extras.calibration.link_fit import fit_link
from simdist._src.extras.calibration.ping_reader import Ping, parse_ping
from simdist._src.extras.calibration.result import Calibration
from simdist.errors import InputError
from tests.extras.calibration.test_link_readers import MACOS, read


def calibrate(folder: Path, *texts: str, encoding: str = "utf-8") -> Calibration:
    files = [folder / f"{index}.log" for index in range(len(texts))]
    for file, text in zip(files, texts, strict=True):
        file.write_text(text, encoding=encoding)
    return simdist.calibrate(files)


def megabits(result: Calibration) -> float:
    return parse_rate(result.settings["network.bandwidth"]) / 1e6


def interleave(*texts: str) -> str:
    return "".join(chain(*zip(*(text.splitlines(keepends=True) for text in texts), strict=True)))


def prefix(label: str, text: str) -> str:
    return "".join(label + line for line in text.splitlines(keepends=True))


@pytest.mark.parametrize(
    ("forward", "back", "rate", "window"),
    [
        ({1: 290, 8: 2300}, {1: 290}, 2300, 2.9e6),
        ({1: 290, 8: 1000}, {1: 260}, 1000, 2.9e6),
        ({1: 290, 8: 2300}, {4: 1150}, 2300, 2.9e6),
        ({8: 2300}, {1: 290}, 2300, 2.9e6),
        ({1: 290, 8: 2300}, {8: 1000}, 1000, 2.9e6),
        ({1: 290, 8: 2300}, {1: 40}, 40, None),
        ({1: 290, 8: 2300}, {1: 290, 8: 280}, 290, None),
        ({1: 94, 8: 95}, {1: 80}, 80, None),
        ({8: 400}, {1: 50}, 50, None),
    ],
)
def test_a_window_limit_is_not_a_slow_direction(
    forward: dict[int, int], back: dict[int, int], rate: int, window: float | None
) -> None:
    transfers = [
        Transfer(*hosts, "TCP", streams, value * 1e6, True, 0.0, ())
        for hosts, tests in (("ab", forward), ("ba", back))
        for streams, value in tests.items()
    ]
    result = fit_link(transfers, [Ping("b", 0.08, 5, 5)], {})
    found = result.settings.get("network.window")
    assert (megabits(result), found and parse_size(found)) == (rate, window and pytest.approx(window, rel=1e-3))


@pytest.mark.parametrize(
    ("runs", "factor"),
    [
        ([(1, 0), (2, 0), (3, 0)], 3),
        ([(1, 0), (2, 1)], 2),
        ([(1, 0), (2, 3), (3, 6)], 1),
        ([(1, 0), (2, 0), (1, 3), (2, 3)], 2),
        ([(1, 0), (1, 0)], 1),
    ],
)
@pytest.mark.parametrize("form", ["json", "verbose", "timestamps"])
def test_only_overlapping_tests_are_summed(tmp_path: Path, runs: list[tuple[int, int]], factor: int, form: str) -> None:
    def record(port: int, start: int) -> str:
        return {
            "json": read("iperf3_tcp.json").replace("1798299789", str(1798299789 + start)),
            "verbose": f"Time: Tue, 03 Mar 2026 09:00:0{start} GMT\n{read('iperf3_reverse.txt')}",
            "timestamps": prefix(f"Tue Mar  3 09:00:0{start} 2026 ", read("iperf3_reverse.txt")),
        }[form].replace("5201", f"530{port}")

    result = calibrate(tmp_path, *(record(*run) for run in runs))
    assert megabits(result) == pytest.approx(factor * (95.64 if form == "json" else 47.9), rel=0.02)
    assert any("concurrent" in note for note in result.notes) == (factor > 1)


@pytest.mark.parametrize("has_intervals", [True, False])
def test_staggered_tests_do_not_exceed_the_link(has_intervals: bool) -> None:
    transfers = []
    for start, first, second in ((0, 100e6, 50e6), (5, 50e6, 100e6)):
        intervals = (Interval(0, 5, first), Interval(5, 10, second)) if has_intervals else ()
        transfers.append(Transfer("a", "b", "TCP", 1, 75e6, True, 0, intervals, Process("a", start, "", start, 10)))
    assert megabits(fit_link(transfers, [], {})) == 100


def test_text_without_times_is_summed_if_it_is_labeled_or_interleaved(tmp_path: Path) -> None:
    texts = [read("iperf3_tcp.txt").replace("5201", port) for port in ("5301", "5302")]
    titled = [prefix(f"s{index}:  ", text) for index, text in enumerate(texts)]
    for files in (titled, [interleave(*titled)], [interleave(*texts)]):
        assert megabits(calibrate(tmp_path, *files)) == 188.2
    result = calibrate(tmp_path, *texts)
    assert (megabits(result), "188.2Mbit/s" in result.notes[0]) == (94.1, True)


@pytest.mark.parametrize("name", ["tcp.json", "bidir_server.json", "stream.jsonl"])
@pytest.mark.parametrize(("label", "wrapper"), [("", "%s"), ("", '[{"a": 1, "run": %s}]'), (" 0: ", "%s")])
def test_json_may_be_sorted_wrapped_and_prefixed(name: str, label: str, wrapper: str) -> None:
    text = read(f"iperf3_{name}")
    parts = text.splitlines() if name.endswith("l") else [text]
    edited = "\n".join(wrapper % json.dumps(json.loads(part), sort_keys=True, indent=1) for part in parts)
    assert parse_iperf3(prefix(label, edited), name) == parse_iperf3(text, name)


CLIENT, SERVER = "Client connecting to b, TCP port 5001\n", "Server listening on TCP port 5001\n"
OUT, IN = (
    "[  %d] local a port 4000 connected with b port 5001%s\n",
    "[  %d] local a port 5001 connected with b port 4000\n",
)
ONE = CLIENT + OUT % (1, "")


def row(name: object, rate: int, span: str = "0.0-10.0", rest: str = "") -> str:
    return f"[{name:>3}] {span} sec  1.00 MBytes  {rate} Mbits/sec{rest}\n"


def csv(ends: str, rate: int, span: str = "0.0-10.0", rest: str = "", second: int = 10) -> str:
    return f"202603030900{second},{ends},{span},{rate * 1250000},{rate}000000{rest}\n"


IPERF2 = {
    "parallel": (ONE + OUT % (2, "") + row(1, 40) + row(2, 50) + row("SUM", 90), [("a", 2, 90)]),
    "intervals": (ONE + row(1, 70, "0.0- 5.0") + row(1, 90, "5.0-10.0") + row(1, 80), [("a", 1, 80)]),
    "server": (SERVER + IN % 4 + row(4, 90) + IN % 5 + row(5, 80), [("b", 1, 90), ("b", 1, 80)]),
    "dual": (SERVER + ONE + IN % 2 + row(1, 90) + row(2, 20), [("a", 1, 90), ("b", 1, 20)]),
    "reverse": (CLIENT + OUT % (1, " (reverse)") + row("*1", 20), [("b", 1, 20)]),
    "duplex": (
        CLIENT + OUT % (1, " (full-duplex)") + row(1, 90) + row("*1", 20) + row("SUM", 110),
        [("a", 1, 90), ("b", 1, 20)],
    ),
    "sum only": (CLIENT + row("SUM-8", 90), [("the client", 8, 90)]),
    "two clients": (ONE + ONE + row(1, 40) + row(1, 50), [("a", 2, 90)]),
    "udp": (ONE.replace("TCP", "UDP") + row(1, 100) + row(1, 90, rest="  0.1 ms 10/ 100 (10%)"), [("a", 1, 90)]),
    "csv": (csv("a,4000,b,5001,3", 40) + csv("a,4002,b,5001,4", 50) + csv("a,0,b,5001,-1", 90), [("a", 2, 90)]),
    "csv repeats": (csv("a,4000,b,5001,3", 40) + csv("a,4002,b,5001,4", 50, second=20), [("a", 1, 40), ("a", 1, 50)]),
    "csv dual": (csv("a,4000,b,5001,3", 90) + csv("a,5001,b,4000,4", 20), [("a", 1, 90), ("b", 1, 20)]),
    "csv enhanced": ("+0000:" + csv("a,4000,b,5001,1", 90, "0.0,10.0", ",-1,-1,0,0"), [("a", 1, 90)]),
    "csv udp": (csv("a,4000,b,5001,3", 100) + csv("b,5001,a,4000,3", 90, rest=",0.1,10,100,10.0,0"), [("a", 1, 90)]),
}


@pytest.mark.parametrize("name", IPERF2)
def test_iperf2_gives_each_direction_its_total(name: str) -> None:
    text, expected = IPERF2[name]
    transfers, notes = parse_iperf2(text, name)
    assert ([(one.source, one.streams, one.rate / 1e6) for one in transfers], notes) == (expected, [])
    assert {one.protocol for one in transfers} == {"UDP" if "udp" in name else "TCP"}


def test_both_versions_of_iperf_share_a_file(tmp_path: Path) -> None:
    old = CLIENT + OUT % (5, "") + row(5, 80, "0.0-2.0")
    result = calibrate(tmp_path, old + read("iperf3_tcp.txt") + old)
    assert [one.measured for one in result.comparisons] == [94.1e6, 80e6]


#: A reply, the title and the counts, with the word order, units and punctuation that translations use.
PINGS = {
    "cp850": ("Réponse de @\xa0: octets=32 temps=# ms TTL=5", "Pour @:", "émis = 4, reçus = 3, perdus = 1 (perte 25%)"),
    "cp866": ("Ответ от @: байт=32 время=#мс TTL=5", "Для @:", "всего = 4, получено = 3, потеряно = 1\n (25% потерь)"),
    "cp932": ("@ からの応答: バイト数 =32 時間 =#ms TTL=5", "@ の統計:", "送信 = 4、受信 = 3、損失 = 1 (25% の損失)、"),
    "gbk": ("来自 @ 的回复: 字节=32 时间=#ms TTL=5", "@ 的统计:", "已发送 = 4，已接收 = 3，丢失 = 1 (25% 丢失)，"),
    "cp857": ("@ cevabı: bayt=32 süre=#ms TTL=5", "@ için:", "Giden = 4, Gelen = 3, Kaybolan = 1 (%25 kayıp),"),
    "utf-8": ("来自 @: icmp_seq=1 ttl=5 时间=#.0 毫秒", "--- @ 统计 ---", "已发送 4 个包， 已接收 3 个包, 25% 包丢失"),
    "utf-16": (
        "od @: pořadí=1 TTL=5 čas=#,0 ms",
        "--- Statistika @ ---",
        "4 odesláno, 3 přijato, +1 chyb, 25 % ztráta",
    ),
}


@pytest.mark.parametrize("encoding", PINGS)
@pytest.mark.parametrize("address", ["192.0.2.1", "2001:db8::1"])
def test_ping_is_read_in_any_language_and_code_page(tmp_path: Path, encoding: str, address: str) -> None:
    reply, *statistics = PINGS[encoding]
    if ":" in address:
        reply = re.sub(r"\S+ ?=32 | TTL=5$", "", reply)
    text = "\n".join([*(reply.replace("#", time) for time in ("41", "42", "90")), *statistics, ""])
    result = calibrate(tmp_path, text.replace("@", address), encoding=encoding)
    assert result.settings == {"network.latency": "21ms one way"}
    assert f"1 of 4 pings to {address} " in result.notes[0]


@pytest.mark.parametrize("header", ["2001:db8::1(2001:db8::1)", "far(2001:db8::1 (2001:db8::1))"])
def test_an_ipv6_host_keeps_its_name(header: str) -> None:
    text = read("ping.txt").replace("10.77.0.2 (10.77.0.2)", header).replace("10.77.0.2", "2001:db8::1")
    assert parse_ping(text, "log")[0].target == header.partition("(")[0]


def test_pings_to_several_hosts_share_a_file() -> None:
    near = MACOS.replace("far", "near").replace("2.1", "2.2").replace("time=30", "time=3")
    (a, b), (c, d) = (text.split("\n\n") for text in (MACOS, near))
    pings = parse_ping(interleave(f"{a}\n", f"{c}\n") + b + d + read("ping_unreachable.txt"), "log")
    assert [one.measured for one in fit_link([], pings, {}).comparisons] == pytest.approx([30.1e-3, 3.1e-3])


NOISE = [
    "step 3, epoch 3, 0% done, time=500 ms",
    "a = 4, b = 4, c = 0",
    "connect: Network is unreachable",
    "Server listening on 0.0.0.0:50051",
    '{"event": "start", "x": {"y"',
    "\x1b[31mCUDA failure\x1b[0m",
]


@pytest.mark.slow
@pytest.mark.parametrize("name", ["ping.txt", "iperf3_bidir.txt", "iperf3_stream.jsonl"])
def test_other_lines_are_ignored(tmp_path: Path, name: str) -> None:
    noisy = read(name).replace("\n", "\n".join(["", *NOISE, ""]))
    # A quadratic pattern would not finish these lines within the suite's timeout.
    assert calibrate(tmp_path, f"{noisy}{'1' * 200_000}\n{'a.' * 100_000}\n") == calibrate(tmp_path, read(name))


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        (json.dumps(json.loads(read("iperf3_tcp.json")))[:-1] + ",}", "trailing comma"),
        (re.sub(".*receiver\n", "", read("iperf3_tcp.txt")), "receiver"),
        (interleave(read("iperf3_tcp.txt"), read("iperf3_reverse.txt")), "interleaved"),
        (re.sub(" time=.*|rtt.*", "", read("ping.txt")), "no times"),
        (re.sub("5 packets.*", "", read("ping.txt")), "counts"),
        ("connect failed: Connection refused\n", "refused"),
        (ONE + OUT % (2, "") + row(1, 40), "connection 2"),
        (ONE + row(1, 70, "0.0- 5.0") + row(1, 90, "5.0-10.0"), "connection 1"),
        (csv("a,4000,b,5001,3", 40)[:-3], "400000 bit/s"),
    ],
    ids=lambda value: value if len(value) < 20 else "",
)
def test_an_error_names_what_is_missing(tmp_path: Path, text: str, cause: str) -> None:
    with pytest.raises(InputError, match=cause) as raised:
        calibrate(tmp_path, text)
    assert "cut off" not in str(raised.value)
