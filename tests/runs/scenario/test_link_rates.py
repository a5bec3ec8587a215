"""Changing ``network.bandwidth`` changes simulated times, or a one-line note explains why it does not."""

from __future__ import annotations

import json
import re
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

from simdist._src.base.settings.units import parse_rate
from simdist._src.frontend.commands.cli import app
from simdist._src.reports.compare.comparison import compare
from simdist._src.reports.figures.comparison import draw_all
from simdist._src.reports.simulation.required_bandwidth import tabulate_utilization
from simdist._src.runs.runner import run
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.scenario.link_rates import (
    depends_on_bandwidth,
    explain_bandwidth_plateaus,
    find_missing_units,
    get_other_rate_settings,
)
from simdist._src.runs.scenario.loading import override
from simdist._src.runs.storage.run_reader import find_runs
from simdist.network import RailOptimised, Sites, Star, Topology, TwoLevel, Wan
from tests.clock.network.catalogue import SAMPLES, Sample

TRACE = "seconds,bandwidth\n0,1Mbit/s\n1,2Mbit/s\n"
SLOW = "1Mbit/s"
#: networks on which something else is in the way, and what
ELSEWHERE: dict[str, tuple[Sample, str]] = {
    "slow upload": (Sample(Star(upload=SLOW), 4), "network.upload"),
    "slow islands": (Sample(TwoLevel(island_size=2, island_bandwidth=SLOW), 4), "network.island_bandwidth"),
    "one server": (Sample(RailOptimised(server_bandwidth=SLOW), 4), "network.server_bandwidth"),
    "one host": (Sample(Star(workers_per_host=4, host_bandwidth_shared=SLOW), 4), "network.host_bandwidth_shared"),
    "one worker": (Sample(Star(), 1), "compute"),
}


def recorded(folder: Path, sample: Sample, flops: float = 1e6) -> Path:
    """A run of one step on a network."""
    scenario = Scenario.from_dict(
        {
            "steps": 1,
            "workload": {"name": "teacher", "rows": 16, "columns": 8, "matrices": 1},
            "mesh": {"replicas": sample.workers},
            "optimizer": {"name": "sgd", "lr": 0.02},
            "compute": {"device": "custom", "peak_flops": flops, "mfu": 1.0},
        }
    )
    return run(scenario.model_copy(update={"network": sample.topology}), out=folder, progress=False)


def retimed(capsys: pytest.CaptureFixture[str], folder: Path, *options: str) -> tuple[int, str]:
    with pytest.raises(SystemExit) as ended:
        app(["retime", str(folder), *options])
    captured = capsys.readouterr()
    return int(ended.value.code or 0), " ".join((captured.out + captured.err).split())


def times(folder: Path) -> dict[str, float]:
    """Simulated seconds by the name of the re-timing, in the order of their bandwidths."""
    summaries = {path.parent.name: json.loads(path.read_text()) for path in folder.glob("retimed/*/summary.json")}
    seconds = {name: summary["simulated_seconds"] for name, summary in summaries.items()}
    return dict(
        sorted(seconds.items(), key=lambda item: parse_rate(item[0].partition("=")[2].replace("bit-s", "bit/s")))
    )


@pytest.mark.cover(2)
@pytest.mark.slow
@pytest.mark.parametrize("name", SAMPLES)
def test_the_times_follow_the_bandwidth_or_it_is_said_why_not(
    name: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    folder = recorded(tmp_path / "run", SAMPLES[name])
    status, said = retimed(capsys, folder, "--over=network.bandwidth=10kbit/s,1Mbit/s,100Mbit/s,10Gbit/s")
    if status == 0:
        seconds = list(times(folder).values())
        assert seconds[0] > 1.5 * seconds[1]
        seconds.insert(3, find_runs([folder])[0].summary["simulated_seconds"])  # the run's own, at 1 Gbit/s
        alike = any(one < other * 1.0005 for one, other in pairwise(seconds))
        assert ("Same time" in said) == alike
        assert "Bottleneck at" in said
    else:
        assert status == 2
        assert re.search("network.bandwidth: got 10kbit/s, .*no link .*network.bandwidths", said)
        assert tabulate_utilization(find_runs([folder])).rows[0].over == "speed"
        # what scales every network
        assert retimed(capsys, folder, "--over=network.speed=0.000001,1")[0] == 0
        slow, own = times(folder).values()
        assert slow > 1.5 * own
        # a report shows such a run under its own network, and at no bandwidth that no link has
        comparison = compare([folder])
        assert comparison.timings.steps == {}
        drawn = {each.name: each for each in draw_all(comparison)}
        assert "individual rates" in drawn["time_vs_bandwidth"].reason
        assert "individual rates" in drawn["loss_vs_time"].caption


@pytest.mark.cover(4)
@pytest.mark.slow
@pytest.mark.parametrize("name", ELSEWHERE)
def test_equal_times_come_with_what_decides(name: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    sample, what = ELSEWHERE[name]
    what += f"={SLOW}" if what.startswith("network") else ""
    folder = recorded(tmp_path / "run", sample)
    status, said = retimed(capsys, folder, "--over=network.bandwidth=10Mbit/s,100Mbit/s")
    assert status == 0
    assert len(set(times(folder).values())) == 1
    assert re.search(f"Bottleneck at 10Mbit/s: (the links of )?{what}, .* Likewise at 100Mbit/s", said)
    assert "Same time from network.bandwidth=10Mbit/s to 1Gbit/s" in said
    # one value is held against the run's own
    said = retimed(capsys, folder, "--set=network.bandwidth=20Mbit/s")[1]
    assert re.search(f"Bottleneck: (the links of )?{what}, .*network.bandwidth=20Mbit/s to 1Gbit/s", said)
    table = tabulate_utilization(find_runs([folder]))
    if sample.workers == 1:
        assert table.rows[0].limiting_settings == ""
    else:
        told = table.tables()[0].note
        assert re.fullmatch(f"never, SGD: .*network.bandwidth, .*% by the links of {what}", told)


def test_a_file_s_links_follow_a_limit_below_them(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    folder = recorded(tmp_path / "run", SAMPLES["file"])
    status, said = retimed(capsys, folder, "--over=network.bandwidth=100Tbit/s,200Tbit/s")
    assert status == 2
    assert re.search("network.bandwidth: got 100Tbit/s, 200Tbit/s, .*no link .*network.path", said)


def test_a_recorded_bandwidth_is_what_decides(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "trace.csv").write_text(TRACE)
    folder = recorded(tmp_path / "run", Sample(Star(trace={"path": str(tmp_path / "trace.csv")}), 4))
    status, said = retimed(capsys, folder, "--over=network.bandwidth=10Mbit/s,100Mbit/s")
    assert status == 2
    assert "the rates come from network.trace" in said
    status, said = retimed(capsys, folder, "--over=network.speed=1,2")
    assert status == 0
    assert "the links of topology star with network.trace" in said
    table = tabulate_utilization(find_runs([folder])).tables()[0]
    assert set(table.texts[0][1:-1]) == {"varies"}
    assert "varies, SGD: " in table.note


def test_a_file_s_links_are_made_faster_by_the_same_factor(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """No limit on all of them, which would leave the slow ones as they are."""
    folder = recorded(tmp_path / "run", SAMPLES["file"], flops=1e3)  # computes for longer than latencies take
    table = tabulate_utilization(find_runs([folder]))
    (row,) = table.rows
    needed = row.within[0.25]
    assert needed is not None
    assert table.tables()[1].texts[0][2] == f"{needed:.3g}×"
    assert retimed(capsys, folder, f"--set=network.speed={needed!r}")[0] == 0
    (seconds,) = times(folder).values()
    assert seconds == pytest.approx(1.25 * row.ideal_seconds, rel=0.01)
    assert seconds <= 1.25 * row.ideal_seconds


@pytest.mark.slow
def test_a_run_says_that_its_bandwidth_is_of_no_link(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    topology: Topology = SAMPLES["wan"].topology
    recorded(tmp_path / "plain", SAMPLES["wan"])
    assert "network.bandwidth:" not in capsys.readouterr().err
    recorded(tmp_path / "asked", Sample(topology.model_copy(update={"bandwidth": 2e6}), 6))
    assert re.search("network.bandwidth: 2Mbit/s .*network.bandwidths", " ".join(capsys.readouterr().err.split()))


@pytest.mark.slow
@pytest.mark.parametrize("name", SAMPLES)
def test_speed_is_that_of_every_link(name: str) -> None:
    sample = SAMPLES[name]
    faster = sample.topology.model_copy(update={"speed": 3.0}).network(sample.workers)
    assert faster.capacities.tolist() == (sample.network.capacities * 3).tolist()


def test_all_that_gives_links_a_rate_is_known_by_its_type() -> None:
    base = Scenario.from_dict({"workload": "teacher", "optimizer": {"name": "sgd", "lr": 1}})
    network = override(base, {"network": {"topology": "dragonfly", "global_bandwidth": 5e9, "upload": 1e9}}).network
    assert get_other_rate_settings(network) == {"upload": 1e9, "global_bandwidth": 5e9}


@pytest.mark.slow
def test_latencies_that_no_link_follows_are_refused(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    matrix = ((None, "20ms"), ("20ms", None))
    folder = recorded(tmp_path / "run", Sample(Wan(regions={"a": 2, "b": 2}, latencies=matrix), 4))
    status, said = retimed(capsys, folder, "--over=network.latency=1ms,100ms")
    assert status == 2
    assert re.search("network.latency: got 1ms, .*no link", said)
    plain = recorded(tmp_path / "plain", Sample(Wan(regions={"a": 2, "b": 2}), 4))
    assert retimed(capsys, plain, "--over=network.latency=1ms,100ms")[0] == 0


def test_a_file_s_links_are_not_capped_by_the_network_before(tmp_path: Path) -> None:
    """Its ``bandwidth`` and ``latency`` are limits, which nobody has asked for."""
    (tmp_path / "fast.yaml").write_text(
        "hosts: [a, b]\nlinks: [{from: a, to: b, bandwidth: 10Gbit/s, latency: 1us}]\n", encoding="utf-8"
    )
    base = Scenario.from_dict(
        {
            "steps": 1,
            "workload": {"name": "teacher"},
            "mesh": {"replicas": 2},
            "optimizer": {"name": "sgd", "lr": 0.02},
            "network": {"topology": "star", "bandwidth": "1Mbit/s", "latency": "1ms", "collectives": "ring"},
        }
    )
    path = str(tmp_path / "fast.yaml")
    changed = override(base, {"network.topology": "file", "network.path": path}).network
    (link, _) = changed.graph(2).edges(data=True)
    assert (link[2]["bandwidth"], link[2]["latency"]) == (1e10, 1e-6)
    assert changed.collectives == "ring"
    limited = override(base, {"network.topology": "file", "network.path": path, "network.bandwidth": "1Mbit/s"}).network
    assert {data["bandwidth"] for *_, data in limited.graph(2).edges(data=True)} == {1e6}


@pytest.mark.slow
def test_a_number_without_its_unit_is_told(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    matrix = ((None, 400), (400, None))
    asked = {
        "network.bandwidth: 400 .* 400 bit/s": Star(bandwidth=400),
        "network.upload: 10 .* 10 bit/s": Star(upload=10),
        "network.bandwidths: 400 .* 400 bit/s": Wan(regions={"a": 1, "b": 1}, bandwidths=matrix),
        "network.latencies: 400 .* 400 s": Wan(regions={"a": 1, "b": 1}, latencies=matrix),
        "network.latency: 5 .* 5 s.* 5ms or 5us": Star(latency=5),
    }
    for line, network in asked.items():
        (told,) = find_missing_units(network)
        assert re.match(line, told)
    assert find_missing_units(Star(bandwidth=1000, latency=1)) == []

    folder = recorded(tmp_path / "run", Sample(Star(), 2))
    assert "400Gbit/s" in retimed(capsys, folder, "--over=network.bandwidth=400,1Gbit/s")[1]


def test_equal_and_longer_times_at_a_higher_bandwidth_are_noted() -> None:
    def at(rate: float, **network: Any) -> Scenario:
        scenario = Scenario.from_dict({"workload": {"name": "teacher"}, "optimizer": {"name": "sgd", "lr": 0.1}})
        return scenario.model_copy(update={"network": Star(bandwidth=rate, latency="40ms", **network)})

    (line,) = explain_bandwidth_plateaus([(at(1e9), 2.0), (at(1e10), 2.0)])
    assert re.match("Same time .*network.bandwidth=1Gbit/s to 10Gbit/s", line)
    for plan, why in (("nccl(gpu=a100)", "nccl(algorithm=tree)"), ("auto", "collective algorithm")):
        (line,) = explain_bandwidth_plateaus(
            [(at(rate, collectives=plan), seconds) for rate, seconds in ((1e9, 1.0), (1e10, 2.0))]
        )
        assert re.match("Slower .*network.bandwidth=1Gbit/s to 10Gbit/s: ", line)
        assert why in line


@pytest.mark.parametrize(
    ("text", "link", "depends"),
    [(TRACE, "*", False), (TRACE, "*wan*", False), (TRACE, "*->wan", True), ("seconds,factor\n0,0.5\n", "*", True)],
)
def test_the_bandwidth_matters_unless_a_trace_replaces_all_its_links(tmp_path, text, link, depends):
    (tmp_path / "trace.csv").write_text(text)
    network = Sites(site_size=2, trace={"path": str(tmp_path / "trace.csv"), "link": link})
    assert depends_on_bandwidth(network, 4, [1e6]) == depends


@pytest.mark.parametrize(
    ("text", "named"),
    [(TRACE, "topology sites"), ("seconds,factor\n0,0.5\n", "network.bandwidth=1Mbit/s")],
    ids=["rates", "factors"],
)
def test_the_links_of_a_trace_are_one_bottleneck(tmp_path, capsys, text, named):
    (tmp_path / "trace.csv").write_text(text)
    network = Sites(site_size=1, bandwidth=1e6, trace={"path": str(tmp_path / "trace.csv"), "link": "*"})
    _, said = retimed(capsys, recorded(tmp_path / "run", Sample(network, 2)), "--over=network.speed=0.01")
    assert re.search(rf"the links of {named} with network.trace, (9\d|100)% of the step\.", said)
