"""Fitted settings reproduce their measurements in the simulator, and the command writes and prints them."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

import simdist
from analysis.fidelity.nccl_tests.calibrated import cross_validate
from analysis.fidelity.nccl_tests.published import read
from simdist._src.base.files.iperf3_reader import Transfer
from simdist._src.base.settings.units import parse_rate, parse_size, parse_time
from simdist._src.extras.calibration.link_fit import fit_link
from simdist._src.extras.calibration.nccl_fit import fit_cluster
from simdist._src.extras.calibration.nccl_model import LinkKeys, TableModel, simulate_table
from simdist._src.extras.calibration.nccl_reader import NcclTable
from simdist._src.extras.calibration.ping_reader import Ping
from simdist._src.extras.calibration.result import build_topology
from simdist._src.runs.scenario.network_file import read_network_file
from simdist.errors import InputError
from tests.runs.resumed_runs import Call, call

__all__ = ["call"]  # a fixture

DATA = Path(__file__).parent / "data"
LINK = [DATA / "iperf3_tcp.json", DATA / "ping.txt"]
FAR = [Ping("b", 0.06, 10, 10)]
TCP = Transfer("a", "b", "TCP", 1, 1e9, True, 0.0, ())
CLUSTER = {"network.topology": "rail-optimised", "network.collectives": "nccl", "network.server_size": 2}


def simulate(operation: str, settings: dict[str, Any], servers: int = 2, gpus: int = 2) -> NcclTable:
    table = NcclTable(operation, servers, gpus, "NVIDIA H100", dict.fromkeys((2**10, 2**18, 2**24, 2**30), 0.0))
    return replace(table, seconds=dict(zip(table.seconds, simulate_table(table, CLUSTER | settings), strict=True)))


def test_a_link_sets_only_goodput_and_half_the_round_trip() -> None:
    result = simdist.calibrate(LINK)
    assert result.settings == {"network.bandwidth": "95.64Mbit/s", "network.latency": "29.5us one way"}
    assert max(abs(one.error) for one in result.comparisons) < 1e-3
    assert list(simdist.calibrate(LINK[0]).settings) == ["network.bandwidth"]
    assert list(simdist.calibrate(LINK[1]).settings) == ["network.latency"]


@pytest.mark.external
def test_known_headers_recover_the_rate_of_the_shaped_link() -> None:
    """The recording's link was limited to 100 Mbit/s by tc, which counts 14 bytes of each frame."""
    settings = simdist.calibrate(LINK, {"network.mtu": 1500, "network.frame_bytes": 14}).settings
    assert parse_rate(settings["network.bandwidth"]) == pytest.approx(100e6, rel=1e-3)


@pytest.mark.parametrize(
    ("topology", "latency"), [("sites", 0.03), ("star", 0.015), ("rail-optimised", 0.015), ("two-level", 0.015)]
)
def test_latency_is_divided_among_the_links_of_a_path(topology: str, latency: float) -> None:
    result = fit_link([TCP], FAR, {"network.topology": topology})
    assert parse_time(result.settings["network.latency"]) == pytest.approx(latency, rel=0.01)
    assert max(abs(one.error) for one in result.comparisons) < 1e-3
    # Without a topology, the division waits for the scenario's.
    later = build_topology({**fit_link([TCP], FAR, {}).settings, "network.topology": topology})
    assert later.latency == pytest.approx(latency, rel=0.01)


@pytest.mark.parametrize(
    ("rates", "window"),
    [({1: 1e9}, 7.5e6), ({1: 2e8, 8: 1e9}, 1.5e6), ({1: 1e8}, None), ({8: 1e9}, None), ({2: 2e9}, 7.5e6)],
)
def test_the_window_is_set_if_the_default_contradicts_a_test(rates: dict[int, float], window: float | None) -> None:
    result = fit_link([replace(TCP, streams=streams, rate=rate) for streams, rate in rates.items()], FAR, {})
    found = result.settings.get("network.window")
    assert (found and parse_size(found)) == (window and pytest.approx(window, rel=1e-3))
    assert max(abs(one.error) for one in result.comparisons) < 1e-3


def test_a_small_window_limits_only_long_links() -> None:
    result = fit_link([replace(TCP, streams=1, rate=1e7), replace(TCP, streams=8, rate=8e7)], FAR, {})
    assert max(abs(one.error) for one in result.comparisons) < 0.02
    topology = build_topology(result.settings)
    assert 8 / topology.window_over(0.03).pace == pytest.approx(1e7, rel=0.02)
    assert topology.window_over(5e-6).pace == 0


def test_the_slowest_direction_and_the_median_of_repeats_are_used() -> None:
    back = [replace(TCP, source="b", target="a", rate=rate) for rate in (1e8, 2e8, 9e8)]
    udp = replace(TCP, protocol="UDP", source="b", target="a")
    assert fit_link([TCP, udp, *back], [], {}).settings == {"network.bandwidth": "200Mbit/s"}


@pytest.mark.slow
@pytest.mark.parametrize("operation", ["all_reduce", "all_gather", "all_to_all", "broadcast"])
@pytest.mark.parametrize(("cards", "latency"), [(None, 20e-6), (1, 20e-6), (None, 5e-3), (1, 5e-3)])
def test_the_fast_model_equals_the_simulator(operation: str, cards: int | None, latency: float) -> None:
    known = {"network.cards": cards}
    table = simulate(operation, known | {"network.bandwidth": 5e10, "network.latency": latency}, servers=3)
    model = TableModel(table, CLUSTER | known, LinkKeys("network.bandwidth", "network.latency"))
    assert model.at_bandwidth(5e10)(latency) == pytest.approx(list(table.seconds.values()), rel=1e-6)


@pytest.mark.slow
def test_a_fit_recovers_the_settings_that_made_the_tables() -> None:
    truth = {"network.server_bandwidth": 8e11, "network.server_latency": 2e-6}
    truth |= {"network.bandwidth": 5e10, "network.latency": 2e-5}
    result = fit_cluster([simulate("all_gather", truth), simulate("all_gather", truth, servers=1)], {})
    topology = build_topology(result.settings)
    assert {key: getattr(topology, key.removeprefix("network.")) for key in truth} == pytest.approx(truth, rel=0.02)


def test_sites_combine_a_cluster_and_a_link(tmp_path: Path) -> None:
    far = tmp_path / "ping.txt"
    far.write_text(LINK[1].read_text("utf-8").replace("time=0.0", "time="), encoding="utf-8")
    result = simdist.calibrate([DATA / "nccl_2x1.txt", LINK[0], far], {"network.topology": "sites"})
    network = build_topology(result.settings).model_dump()
    assert (network["bandwidth"], network["site_bandwidth"]) == pytest.approx((95.64e6, 46.3 * 8e9), rel=0.02)
    assert max(abs(one.error) for one in result.comparisons) < 0.05


def test_known_settings_are_kept() -> None:
    known = {"network.cards": 1, "network.latency": "20us"}
    settings = fit_cluster([simulate("all_gather", known | {"network.bandwidth": 1e11})], known).settings
    assert known.items() <= settings.items()
    assert parse_rate(settings["network.bandwidth"]) == pytest.approx(1e11, rel=0.01)


@pytest.mark.slow
def test_a_bandwidth_that_the_table_does_not_limit_keeps_its_usual_value() -> None:
    table = simulate("all_reduce", {"network.bandwidth": 4e11, "network.latency": 1e-6}, gpus=8)
    result = fit_cluster([table], {})
    assert result.settings["network.bandwidth"] == "400Gbit/s"
    assert any("network.bandwidth" in note for note in result.notes)


@pytest.mark.external
@pytest.mark.slow
def test_half_of_a_published_table_predicts_the_rest(tmp_path: Path) -> None:
    table = next(table for table in read() if table.name == "gcp-a3-mega-2-servers-all-gather")
    errors = sorted(abs(one.error) for one in cross_validate(table, tmp_path))
    assert len(errors) == len(table.rows)
    assert errors[len(errors) // 2] <= 0.10


@pytest.mark.slow
@pytest.mark.parametrize(("encoding", "newline"), [("utf-8", "\r\n"), ("utf-8-sig", "\n"), ("utf-16", "\r\n")])
def test_one_file_may_hold_both_tools_in_any_encoding(tmp_path: Path, encoding: str, newline: str) -> None:
    file = tmp_path / "both.txt"
    text = "".join(path.read_text("utf-8") for path in LINK).replace(" ms", "\xa0ms")
    file.write_text(text, encoding=encoding, newline=newline)
    assert simdist.calibrate(file) == simdist.calibrate(LINK)


def test_only_an_earlier_calibration_is_overwritten(tmp_path: Path) -> None:
    out = tmp_path / "new" / "network.yaml"
    simdist.calibrate(LINK[0], out=out)
    assert simdist.calibrate(LINK, out=out).settings == read_network_file(out)
    out.write_text(mine := "network: {bandwidth: 1Gbit/s}\n", encoding="utf-8")
    for path in (out, out.parent):
        with pytest.raises(InputError, match="--out"):
            simdist.calibrate(LINK, out=path)
    assert out.read_text(encoding="utf-8") == mine


@pytest.mark.parametrize(
    ("files", "settings", "cause"),
    [
        (["README.md"], {}, "unknown format.*Recorded output"),
        (["absent.txt"], {}, "does not exist"),
        (["iperf3_udp_default.txt"], {}, "1 Mbit/s"),
        (["ping.txt"], {"mesh.shards": 2}, "mesh.shards"),
        (["ping.txt"], {"network.mtuu": 1500}, "mtuu"),
        (["ping.txt", "nccl_2x1.txt"], {}, "network.topology=sites"),
        (["nccl_2x1.txt"], {"network.topology": "star"}, "'star'"),
        (["nccl_2x1.txt"], {"network.collectives": "gloo"}, "'gloo'"),
    ],
)
def test_bad_input_names_the_cause(files: list[str], settings: dict[str, Any], cause: str) -> None:
    with pytest.raises(InputError, match=cause):
        simdist.calibrate([DATA / name for name in files], settings)


@pytest.mark.external
@pytest.mark.slow
def test_the_command_writes_settings_under_which_a_plan_takes_the_measured_time(call: Call) -> None:
    log = str(DATA / "nccl_2x1.txt")
    status, printed, _ = call("calibrate", log, "--out", "network.yaml")
    assert (status, printed.splitlines()[0]) == (0, "network.topology: rail-optimised")
    result = json.loads(call("calibrate", log, "--json")[1])
    assert result["settings"] == read_network_file("network.yaml")
    assert result["median_error"] < 0.02
    # DDP all-reduces this layer's 64 MiB of gradients, which took 1581 us in the log.
    Path("layer.py").write_text(
        "from torch import nn, zeros\n"
        "class Layer(nn.Linear):\n"
        "    def example_inputs(self): return (zeros(1, 4096),)\n"
        "def build(): return Layer(4096, 4096, bias=False)\n"
    )
    mesh = ("--set=mesh.shards=1", "--set=mesh.replicas=2", "--set=overlap.policy=none")
    status, printed, errors = call("plan", "layer.py:build", "--network=network.yaml", *mesh, "--json")
    assert status == 0, errors
    (plan,) = json.loads(printed)["plans"].values()
    assert plan["exposed_comm_seconds"] == pytest.approx(1581e-6, rel=0.05)
