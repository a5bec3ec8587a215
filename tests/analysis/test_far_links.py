"""Delayed, uneven and idle links: every case was measured, and predictions match the committed results."""

from __future__ import annotations

import csv
import statistics
from pathlib import Path

import pytest

from analysis.fidelity.far_links.__main__ import LARGE, MEDIAN
from analysis.fidelity.far_links.cases import DATA, REPEATS, all_cases, append, read
from analysis.fidelity.far_links.predict import predictions
from analysis.fidelity.real_links.links import Hosts


@pytest.mark.slow
def test_every_case_was_measured() -> None:
    measured = read()
    assert {found.case for found in measured} == set(all_cases())
    assert len(measured) == len(set(all_cases()))
    assert all(len(found.seconds) == REPEATS for found in measured)


def test_measurements_survive_their_file(tmp_path: Path) -> None:
    some = read()[:3]
    append(some[:1], tmp_path / "m.csv")
    append(some[1:], tmp_path / "m.csv")
    assert read(tmp_path / "m.csv") == some
    assert read(tmp_path / "none.csv") == []


@pytest.mark.slow
@pytest.mark.external
def test_committed_errors_are_what_the_simulator_says_now() -> None:
    """Some of each part; ``make fidelity`` writes all of them anew."""
    with (DATA / "far_links.csv").open(encoding="ascii", newline="") as file:
        committed = {tuple(row.values())[:9]: float(row["error"]) for row in csv.DictReader(file)}
    for one in predictions(read()[::10]):
        assert one.error == pytest.approx(committed[tuple(map(str, one.measured.case))], abs=2e-4), one.measured.case


@pytest.mark.slow
@pytest.mark.external
@pytest.mark.parametrize("part", ["all-to-all", "exchange of two, isend first", "1 ms", "10 ms", "20 ms"])
def test_what_gloo_s_words_cost_is_known(part: str) -> None:
    """Where words were left out, medians were 34 % (all-to-alls), 50 % (exchanges) and 22 % (rings over delays)."""
    with (DATA / "far_links.csv").open(encoding="ascii", newline="") as file:
        rows = [row for row in csv.DictReader(file) if row["part"] == part and int(row["payload_bytes"]) >= LARGE]
    assert rows
    assert statistics.median(abs(float(row["error"])) for row in rows) <= MEDIAN


@pytest.mark.root
def test_a_switch_delays_and_carries_the_full_rate(tmp_path: Path) -> None:
    """A ping of two ways takes twice the delay, and a stream its bytes' time."""
    script = tmp_path / "ping.py"
    script.write_text(
        "import json, os, socket, time\n"
        "rank, size = int(os.environ['RANK']), 2_000_000\n"
        "address = (os.environ['MASTER_ADDR'], 5000)\n"
        "if rank == 0:\n"
        "    with socket.create_server(address) as server:\n"
        "        peer = server.accept()[0]\n"
        "        times = []\n"
        "        for left in (1, size, size):\n"
        "            start = time.perf_counter(); peer.sendall(b'x')\n"
        "            while left: left -= len(peer.recv(min(left, 65536)))\n"
        "            times.append(time.perf_counter() - start)\n"
        "        print(json.dumps(times))\n"
        "else:\n"
        "    while True:\n"
        "        try: peer = socket.create_connection(address); break\n"
        "        except OSError: time.sleep(0.05)\n"
        "    for size in (1, size, size): peer.recv(1); peer.sendall(bytes(size))\n"
        "    print(0)\n"
    )
    with Hosts(2, 50e6, delay=0.02, cold=False) as hosts:
        ping, _, stream = hosts.launch(script, timeout=30)[0]
    assert 0.04 <= ping < 0.05
    assert stream == pytest.approx(0.04 + 2_000_000 * 8 / 50e6 * 1514 / 1448, rel=0.05)
