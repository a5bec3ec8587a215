"""The intervals of recorded iperf3 tests as bandwidth traces."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from simdist._src.clock.network.traces.config import BandwidthTrace
from simdist._src.clock.network.traces.reader import read_trace_file
from simdist._src.clock.network.traces.replay import build_trace_variation
from simdist.errors import InputError

DATA = Path(__file__).parents[3] / "extras" / "calibration" / "data"


@pytest.mark.parametrize(
    ("name", "rates"),
    [
        ("tcp_server.txt", [95.8, 89.6, 95.6, 95.6]),
        ("omit.txt", [94.9, 97.0, 93.8]),
        ("stream.jsonl", [50.27, 50.30]),
        ("bidir.txt", [94.8, 91.7, 95.9]),
    ],
)
def test_intervals_are_replayed_and_repeat(name: str, rates: list[float]) -> None:
    trace = BandwidthTrace(path=str(DATA / f"iperf3_{name}"), period=len(rates))
    variation = build_trace_variation(trace, ["link"], np.array([1e6]))
    assert [variation.factors(second + 0.5)[0] for second in range(2 * len(rates))] == pytest.approx(
        rates * 2, abs=0.01
    )
    assert len(read_trace_file(trace).notes) == (name == "bidir.txt")


@pytest.mark.parametrize(
    ("name", "settings", "named"),
    [
        ("tcp.txt", {"unit": "Mbit/s"}, "network.trace.unit"),
        ("tcp.txt", {"bin": 1}, "network.trace.bin"),
        ("tcp.txt", {"period": 2}, "network.trace.period"),
        ("refused.txt", {}, "Connection refused"),
    ],
)
def test_conflicts_are_rejected(name: str, settings: dict[str, Any], named: str) -> None:
    with pytest.raises(InputError, match=named):
        read_trace_file(BandwidthTrace(path=str(DATA / f"iperf3_{name}"), **settings))


def test_only_the_selected_links_follow_a_trace():
    trace = BandwidthTrace(path=str(DATA / "iperf3_tcp_server.txt"), link="*wan*")
    variation = build_trace_variation(trace, ["site0->wan", "gpu0->server0"], np.array([1e6, 1e12]))
    assert variation.factors(0.5) == pytest.approx([95.8, 1])


def test_links_cannot_be_selected_for_a_file_that_names_them(tmp_path):
    path = tmp_path / "trace.csv"
    path.write_text("seconds,factor,link\n0,0.5,site0->wan\n")
    with pytest.raises(InputError, match=r"network.trace.link: got 'wan->site0'"):
        read_trace_file(BandwidthTrace(path=str(path), link="wan->site0"))
