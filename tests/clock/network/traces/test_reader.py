"""Reading bandwidth traces: headings, units, dates, headerless columns, mahimahi, and invalid files."""

from __future__ import annotations

import math
import tempfile
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from simdist._src.clock.network import Network, drain
from simdist._src.clock.network.builtin_topologies.star import Star
from simdist._src.clock.network.traces.config import BandwidthTrace
from simdist._src.clock.network.traces.reader import read_trace_file
from simdist._src.clock.network.traces.replay import build_trace_variation
from simdist.errors import InputError

MBIT = 1e6


def rows(text: str | bytes, **settings: Any) -> list[tuple[float, float]]:
    """The times and values of a trace's only series."""
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "trace")
        path.write_bytes(text if isinstance(text, bytes) else text.encode())
        (series,) = read_trace_file(BandwidthTrace(path=str(path), **settings)).series
    return list(zip(series.times, series.values, strict=True))


def star(path: Path, text: str, bandwidth: Any = "20Mbit/s", **settings: Any) -> Network:
    path.write_text(text)
    return Star(bandwidth=bandwidth, latency=0, trace={"path": str(path), **settings}).network(2)


# -- headings and units -----------------------------------------------------------------------------------------------

SAID = [(0.0, 20 * MBIT), (5.0, 2.5 * MBIT)]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "settings"),
    [
        ("seconds,bandwidth\n0,20Mbit/s\n5,2.5Mbit/s\n", {}),
        ("seconds,bandwidth\n0,20000000\n5,2500000\n", {}),
        ("seconds,bandwidth\n0,20\n5,2.5\n", {"unit": "Mbit/s"}),
        ("seconds,bandwidth\n0,20\n5,2500kbit/s\n", {"unit": "Mbit/s"}),
        ("seconds,bandwidth\n0,2.5\n5,0.3125\n", {"unit": "MB/s"}),
        ("time_ms,bandwidth\n0,20Mbit/s\n5000,2.5Mbit/s\n", {}),
        ("ms,bandwidth\n0,20Mbit/s\n5000,2.5Mbit/s\n", {}),
        ("time,bandwidth\n0,20Mbit/s\n5000,2.5Mbit/s\n", {"time_unit": "ms"}),
        ("Timestamp (ms),Throughput (Mbps)\n0,20\n5000,2.5\n", {}),
        ("time[s];bandwidth_mbps\n0;20\n5;2,5\n", {}),
        ("elapsed time,capacity kbit/s\n0,20000\n5s,2500\n", {}),
        ("Time Bandwidth_MBps\n0 2.5\n5 0.3125\n", {}),
        ("seconds\tbandwidth\r\n0\t20Mbit/s\r\n5\t2,5Mbit/s\r\n".encode("utf-16"), {}),
        ("s;Mbit/s\n0;20\n5;2,5\n", {}),
        ("0,0;20,0\n5,0;2,5\n", {"unit": "Mbit/s"}),
        ("0 20\n5 2.5\n", {"unit": "Mbit/s"}),
        ("0.0\t20\n5.0\t2.5\n", {"unit": "mbps"}),
        ("0 20Mbit/s\n5 2.5Mbit/s\n", {}),
        ("0,20\n5000,2.5\n", {"unit": "Mbit/s", "time_unit": "ms"}),
        ("time [s],Throughput [MBit/s]\n0,20\n5,2.5\n", {}),
        ("seconds,bits_per_second\n0,20000000\n5,2500000\n", {}),
        ("time,bandwidth (Mbits/sec)\n0,20\n5,2.5\n", {}),
        ("seconds;kbps\n0;20.000\n5;2.500\n", {"decimal": ","}),
        ("seconds;kbps\n0,0;20.000\n5,0;2.500\n", {}),
        ("seconds\tkbps\n0.0\t20,000\n5.0\t2,500\n", {}),
        # dates and other clocks
        ("seconds,bandwidth\n1700000000,20Mbit/s\n1700000005,2.5Mbit/s\n", {}),
        ("timestamp_ms,bandwidth_mbps\n1700000000123,20\n1700000005123,2.5\n", {}),
        ("1700000000.1 20\n1700000005.1 2.5\n", {"unit": "Mbit/s"}),
        ("seconds,bandwidth\n12.5,20Mbit/s\n17.5,2.5Mbit/s\n", {"from_first_row": True}),
    ],
)
def test_one_trace_in_many_spellings(text: str | bytes, settings: dict[str, Any]) -> None:
    assert rows(text, **settings) == SAID


def test_dates_lose_nothing_to_rounding() -> None:
    """Doubles near 1.7e9 are 2.4e-7 apart; times are exact until the first is taken off."""
    assert rows("timestamp,factor\n1700000000.1,1\n1700000000.3,0.5\n") == [(0.0, 1.0), (0.2, 0.5)]


@pytest.mark.slow
@given(st.integers(0, 10**8 - 1), st.integers(1, 1000))
def test_a_trace_that_begins_late_is_a_gap_up_to_1973_and_a_date_from_there(first: int, gap: int) -> None:
    text = "seconds,factor\n{},1\n{},0.5\n"
    date = 10**8 + first
    assert rows(text.format(date, date + gap)) == [(0.0, 1.0), (gap, 0.5)]
    if first:
        with pytest.raises(InputError, match=r"gap .*from_first_row: true"):
            rows(text.format(first, first + gap))


def test_links_of_a_dated_trace_share_its_clock(tmp_path: Path) -> None:
    text = "seconds,factor,link\n1700000000,0.5,host0->*\n1700000000,1,*->host1\n1700000003,0.25,*->host1\n"
    network = star(tmp_path / "trace.csv", text, bandwidth=1000)
    at = dict(zip(network.links, network.sharing.capacities_at(3).tolist(), strict=True))
    assert (at["host0->switch"], at["switch->host1"], at["host1->switch"]) == (500, 250, 1000)


@pytest.mark.parametrize(
    ("text", "settings", "message"),
    [
        ("time,rate\n0,1\n", {}, "line 1: .*time, rate .*time_ms.*throughput_mbps"),
        ("seconds,time_ms,bandwidth\n0,0,5\n", {}, "columns seconds, time_ms, bandwidth"),
        ("seconds,throughput_MBPS\n0,5\n", {}, "got the columns seconds, throughput_MBPS"),
        ("bandwidth\n5\n", {}, "got the columns bandwidth"),
        ("ms,bits\n0,1500000\n", {}, "got the columns ms, bits"),
        ("time,Mbits\n0,15\n", {}, "got the columns time, Mbits"),
        ("seconds,factor\n0,80\n5,50\n", {}, "factor: .*'80'.* 0.8 "),
        ("time\tkbps\n0\t20,000\n", {}, "line 2: .*'20,000'.*20000 or 20.*network.trace.decimal"),
        ("time,kbps\n0,20\n#N/A,3\n9,4\n", {}, "line 3: time: got '#N/A'"),
        # what Python reads as numbers, and would lose the column's unit
        ("time_ms,kbps\n0,2_000\n", {}, "kbps: .*'2_000'.*number"),
        ("time_ms,kbps\n0,20\n2_000,20\n", {}, "time_ms: .*'2_000'.*number"),
        ("time_ms,kbps\n0,\u0662\u0660\n", {}, "kbps: got '\u0662\u0660'.*number"),
        ("seconds,bandwidth_mbps\n0,5\n", {"unit": "kbit/s"}, "unit 'kbit/s' .*heading"),
        ("seconds,bandwidth\n0,5\n", {"time_unit": "ms"}, "time_unit 'ms' .*heading"),
        ("seconds,factor\n0,1\n", {"unit": "Mbit/s"}, "unit 'Mbit/s' .*'factor'.*no unit"),
        ("seconds,bandwidth\n0,5Mbit/s\n", {"unit": "Mbit/s"}, "'bandwidth' carry .*units"),
        ("time,bandwidth\n0s,5\n", {"time_unit": "ms", "unit": "bit/s"}, "'time' carry .*units"),
        ("seconds,bandwidth\n0,5MB/s\n", {}, "'5MB/s'.*bytes"),
        ("seconds,bandwidth\n0,1e999999999999999999999\n", {}, "line 2: bandwidth: got '1e9*'"),
        ("seconds,bandwidth\n0,1e400\n", {}, "line 2: bandwidth: .*'1e400'.*zero or more"),
        (
            "timestamp,bandwidth\n1700000000000,5Mbit/s\n",
            {},
            "1700000000000 .*network.trace.time_unit: ms",
        ),
        ("0 20\n5 5\n", {}, "line 1: .*without headings.*network.trace.unit"),
        ("0 20 7\n5 5 7\n", {"unit": "Mbit/s"}, "line 1: .*3 columns.*two"),
        ("seconds,bandwidth\n0,5\n", {"bin": "1s"}, "bin 1 .*rates"),
        ("2024-01-01 00:00:00,5Mbit/s\n", {}, "line 1: time: got '2024-01-01 00:00:00'"),
        (
            "seconds,bandwidth\n0,5\n",
            {"format": "mahimahi"},
            "line 1: .*'seconds bandwidth'.*whole number",
        ),
        ("0,20\n5,5\n", {"format": "csv"}, "line 1: got the columns 0, 20"),
        ("0\n1\n2\n", {"format": "columns", "unit": "Mbit/s"}, "got 1 columns without headings"),
        (b"\x1f\x8b\x08", {}, "not a CSV .*gzip"),
    ],
)
def test_what_does_not_fit_is_refused(text: str | bytes, settings: dict[str, Any], message: str) -> None:
    with pytest.raises(InputError, match=message):
        rows(text, **settings)


def test_units_that_are_none_are_refused() -> None:
    for settings in ({"unit": "MBPS"}, {"unit": "parsec"}, {"unit": ""}, {"time_unit": "fortnight"}):
        with pytest.raises(ValueError, match="got the unit"):
            BandwidthTrace(path="x", **settings)


# -- numbers that are meant in Mbit/s ---------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize(
    ("numbers", "own"),
    [
        # Mbit/s
        ((20, 5), 20e6),
        ((0.3, 0), 20e6),
        ((900, 1_100), 1e9),
        # kbit/s: LTE, 5G, fibre
        ((20_000, 5_000), 20e6),
        ((25_000, 30_000), 20e6),
        ((150_000, 200_000), 1e9),
        ((940_000, 200_000), 1e9),
        ((1_800_000, 900_000), 10e9),
        ((25, 30), 20e3),
    ],
)
def test_numbers_far_too_small_for_their_links_are_not_taken_for_bits(
    tmp_path: Path, numbers: tuple[float, ...], own: float
) -> None:
    """Public traces are in Mbit/s or kbit/s: read as bit/s, a link of 20 Mbit/s would all but stand still."""
    text = f"seconds,bandwidth\n0,{numbers[0]}\n5,{numbers[1]}\n9,{numbers[0]}\n"
    with pytest.raises(InputError, match=r"mean bit/s.*links .*bit/s.*network\.trace\.unit: Mbit/s"):
        star(tmp_path / "trace.csv", text, own)
    # what is said is taken
    assert star(tmp_path / "trace.csv", text, own, unit="bit/s").sharing.capacities_at(0)[0] == numbers[0]
    said = text.replace("h\n", "h_mbps\n")
    assert star(tmp_path / "trace.csv", said, own).sharing.capacities_at(0)[0] == numbers[0] * 1e6


def test_one_value_with_a_unit_says_nothing_of_the_others(tmp_path: Path) -> None:
    with pytest.raises(InputError, match=r"at most 5,.*bit/s"):
        star(tmp_path / "trace.csv", "seconds,bandwidth\n0,20Mbit/s\n5,0\n9,5\n")
    network = star(tmp_path / "trace.csv", "seconds,bandwidth\n0,20Mbit/s\n5,0\n9,5Mbit/s\n")
    assert network.sharing.capacities_at(5)[0] == 0


@pytest.mark.slow
@pytest.mark.parametrize(("rate", "own"), [(1e6, 1e9), (5e6, 1e9), (25e6, 10e9), (64e3, 1e6), (56e3, 1e5), (10, 100)])
def test_plain_numbers_that_may_be_bits_are_bits(tmp_path: Path, rate: float, own: float) -> None:
    network = star(tmp_path / "trace.csv", f"seconds,bandwidth\n0,{rate:.0f}\n1,{rate / 2:.0f}\n", own)
    assert network.sharing.capacities_at(0)[0] == pytest.approx(rate)


def test_a_slow_network_keeps_its_small_numbers(tmp_path: Path) -> None:
    network = star(tmp_path / "trace.csv", "seconds,bandwidth\n0,500\n1,20bit/s\n", bandwidth=1000)
    assert network.sharing.capacities_at(0).tolist() == [500] * 4


# -- mahimahi ---------------------------------------------------------------------------------------------------------


def test_a_mahimahi_trace_by_hand() -> None:
    """Two packets in each of 199 ms, and the last two times are the zero of the next round."""
    text = "\n".join(str(i // 2) for i in range(400))
    first, rest = rows(text, bin="1ms")
    assert first == (0.0, 4 * 12_000 / 1e-3)
    assert rest == (0.001, 2 * 12_000 / 1e-3)
    assert rows("0\n1\n1\n3\n", bin="1ms") == [(0.0, 24e6), (0.002, 0.0)]


TIMES = st.lists(st.integers(0, 500), min_size=1, max_size=60).map(sorted).filter(lambda times: times[-1] > 0)


@pytest.mark.slow
@given(TIMES, st.integers(1, 700))
def test_a_round_carries_the_bits_of_all_its_packets(times: list[int], width: int) -> None:
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "trace")
        path.write_text("".join(f"{time}\n" for time in times))
        recording = read_trace_file(BandwidthTrace(path=str(path), bin=width / 1000))
    (series,) = recording.series
    assert recording.period == times[-1] / 1000
    ends = [*series.times[1:], recording.period]
    bits = math.fsum(rate * (end - start) for rate, start, end in zip(series.values, series.times, ends, strict=True))
    assert bits == pytest.approx(len(times) * 12_000, rel=1e-12)
    # what is alike is one row
    assert all(one != other for one, other in pairwise(series.values))


@pytest.mark.slow
@given(TIMES, st.integers(1, 700))
def test_each_bin_carries_the_packets_of_its_milliseconds(times: list[int], width: int) -> None:
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "trace")
        path.write_text("".join(f"{time}\n" for time in times))
        variation = build_trace_variation(BandwidthTrace(path=str(path), bin=width / 1000), ["cable"], np.array([1.0]))
    end = times[-1]
    for start in range(0, end, width):
        until = min(start + width, end)
        packets = sum(start <= time % end < until for time in times)
        rate = variation.factors((start + until) / 2000)[0]
        assert rate * (until - start) / 1000 == pytest.approx(packets * 12_000, rel=1e-12)


def test_a_transfer_takes_what_it_takes_in_the_emulator(tmp_path: Path) -> None:
    """12 Mbit/s as one packet in each millisecond: 3 MB take 2 s; a trace of 200 ms goes round and round."""
    network = star(tmp_path / "12mbps", "".join(f"{time}\n" for time in range(1, 201)))
    assert drain(network.sharing, [network.route(0, 1)], [3_000_000], 0.0)[0] == pytest.approx(2.0, rel=1e-12)
    np.testing.assert_allclose(network.sharing.capacities_at(1e5), 12 * MBIT, rtol=1e-12)


@pytest.mark.parametrize(
    ("text", "settings", "message"),
    [
        ("0\n5\n3\n", {}, "line 3: got 3 ms after 5.*decrease"),
        ("0\n1.5\n", {}, "line 2: .*'1.5'.*milliseconds"),
        ("1\n-2\n", {}, "line 2: got '-2'"),
        ("0\n0\n", {}, "whose last time is 0 ms"),
        ("", {"format": "mahimahi"}, "mahimahi .*empty"),
        ("1\n2\n", {"unit": "Mbit/s"}, "network.trace.unit Mbit/s .*mahimahi"),
        ("1\n2\n", {"period": 3}, "network.trace.period 3.0 .*mahimahi"),
        ("1\n2\n", {"from_first_row": True}, "got network.trace.from_first_row True"),
        ("1\n2\n", {"bin": 0.0005}, "bin 0.0005 s.*milliseconds"),
    ],
)
def test_what_is_no_mahimahi_trace_is_refused(text: str, settings: dict[str, Any], message: str) -> None:
    with pytest.raises(InputError, match=message):
        rows(text, **settings)
