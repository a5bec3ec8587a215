"""Utilization over bandwidth counts only model compute, finds targets to within 1%, and agrees with retiming."""

from __future__ import annotations

import csv
import json
import math
import re
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pyarrow.parquet as pq
import pytest
from hypothesis import assume, given
from hypothesis import strategies as st

from simdist._src.clock.timing.compute.useful_work import useful_seconds
from simdist._src.extras.planner.core import plan
from simdist._src.frontend.commands.cli import app
from simdist._src.reports.simulation.required_bandwidth import (
    BANDWIDTH_GRID,
    SEARCH_TOLERANCE,
    search_bandwidths,
    tabulate_utilization,
)
from simdist._src.reports.summary_tables.utilization import (
    SLOWDOWN_TARGETS,
    UTILIZATION_TARGETS,
    UtilizationCurve,
    UtilizationTable,
)
from simdist._src.runs.runner import run
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.scenario.loading import load, override
from simdist._src.runs.storage.run_reader import find_runs
from simdist._src.runs.timing_builders import build_compute
from tests.runs.resumed_runs import keep_figures

SLOW = pytest.mark.slow
STAR: dict[str, Any] = {"topology": "star", "bandwidth": "1Mbit/s", "latency": 0}
COMPUTE: dict[str, Any] = {"device": "custom", "peak_flops": 1e6, "mfu": 1.0}


def trained(folder: Path, **changes: Any) -> Path:
    """A small run in which every gradient is averaged, at no latency."""
    chosen = {
        "steps": 3,
        "workload": {"name": "teacher", "rows": 16, "columns": 8, "matrices": 2},
        "mesh": {"replicas": 4},
        "optimizer": {"name": "adamw", "lr": 0.02},
        "network": STAR,
        "compute": COMPUTE,
        "overlap": "none",
        **changes,
    }
    return run(Scenario.from_dict(chosen), out=folder, progress=False)


def table_of(folder: Path) -> UtilizationTable:
    return tabulate_utilization(find_runs([folder]))


def retimed(folder: Path, out: Path, *changes: str) -> float:
    """Return the simulated seconds of an average step under other settings, as the command has them."""
    with pytest.raises(SystemExit) as ended:
        app(["retime", str(folder), *(f"--set={each}" for each in changes), "--out", str(out)])
    assert not ended.value.code
    (found,) = out.iterdir()
    steps = pq.read_table(found / "steps.parquet")
    return float(steps["simulated_seconds"][-1].as_py()) / len(steps)


def computing(folder: Path, *purposes: str) -> float:
    """Return the seconds that a worker of speed one computes for some purposes in a step, at one FLOP a microsecond."""
    program = json.loads((folder / "program.json").read_text())
    (step,) = program["structures"]
    return math.fsum(
        op["flops"] / 1e6 for wave in step for op in wave if op.get("purpose") in purposes and "flops" in op
    )


# -- the search --------------------------------------------------------------------------------------------------------


@pytest.mark.slow
@given(half=st.floats(4.0, 14.0), useful=st.floats(0.1, 1.0), free=st.floats(1.0, 1.5), steep=st.floats(0.5, 3.0))
def test_search_finds_the_minimum_bandwidth_within_one_percent(
    half: float, useful: float, free: float, steep: float
) -> None:
    """T(B) = F (1 + (B0 / B)^steep) is at most T from B0 / (T / F - 1)^(1 / steep) on."""
    allowed = {target: useful / target for target in UTILIZATION_TARGETS} | {
        1 + more: free * (1 + more) for more in SLOWDOWN_TARGETS
    }
    assume(all(abs(most / free - 1) > 1e-6 for most in allowed.values()))

    def seconds(bandwidth: float) -> float:
        return float(free * (1 + (10**half / bandwidth) ** steep))

    found = search_bandwidths(seconds, useful, free)
    assert list(found.curve) == sorted(found.curve)
    assert found.max_utilization == found.shares[BANDWIDTH_GRID[-1]] == useful / seconds(BANDWIDTH_GRID[-1])
    for target, bandwidth in [*found.needed.items(), *((1 + more, rate) for more, rate in found.within.items())]:
        most = allowed[target]
        if seconds(BANDWIDTH_GRID[-1]) > most:
            assert bandwidth is None
        elif seconds(BANDWIDTH_GRID[0]) <= most:
            assert bandwidth == BANDWIDTH_GRID[0]
        else:
            assert bandwidth is not None
            true = 10**half / (most / free - 1) ** (1 / steep)
            assert true * (1 - 1e-9) <= bandwidth <= true * SEARCH_TOLERANCE * (1 + 1e-9)


def test_search_matches_the_documented_example() -> None:
    """3 s forward and backward, 1 s of optimizer, 8 Gbit with nothing hidden (docs/reports.md)."""
    found = search_bandwidths(lambda bandwidth: 4 + 8e9 / bandwidth, 3.0, 4.0)
    assert found.needed[0.5] == pytest.approx(4e9, rel=SEARCH_TOLERANCE - 1)
    assert found.needed[0.75] is None
    assert found.within[0.25] == pytest.approx(8e9, rel=SEARCH_TOLERANCE - 1)


@pytest.mark.slow
@given(dip=st.integers(8, 20))
def test_search_returns_the_last_crossing_of_a_non_monotonic_curve(dip: int) -> None:
    def seconds(bandwidth: float) -> float:
        return 3.0 if abs(math.log10(bandwidth / BANDWIDTH_GRID[dip])) < 0.2 or bandwidth < 1e5 else 1.0

    found = search_bandwidths(seconds, 1.0, 1.0)
    for bandwidth in (*found.needed.values(), *found.within.values()):
        assert bandwidth == pytest.approx(BANDWIDTH_GRID[dip] * 10**0.2, rel=SEARCH_TOLERANCE - 1)


def test_search_simulates_each_bandwidth_once() -> None:
    asked: list[float] = []

    def seconds(bandwidth: float) -> float:
        asked.append(bandwidth)
        return 1 + 1e9 / bandwidth

    search_bandwidths(seconds, 0.999, 1.0)
    assert len(asked) == len(set(asked)) < 80


# -- runs --------------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_required_bandwidth_at_zero_latency_matches_the_closed_form(tmp_path: Path) -> None:
    """T = U + O + V / B with U useful seconds, O of the optimizer and V bits: T <= M from B = V / (M - U - O) on."""
    folder = trained(tmp_path / "run")
    summary = json.loads((folder / "summary.json").read_text())
    bits = summary["exposed_comm_seconds_per_step"] * 1e6
    useful, optimizer = computing(folder, "forward", "backward"), computing(folder, "optimizer")
    assert min(useful, optimizer) > 0
    (row,) = table_of(folder).rows
    assert row.model_seconds == pytest.approx(useful, rel=1e-9)
    assert row.ideal_seconds == pytest.approx(useful + optimizer, rel=1e-9)
    for bandwidth, seconds in row.curve.items():
        assert seconds == pytest.approx(row.ideal_seconds + bits / bandwidth, rel=1e-9)
    assert row.max_utilization == pytest.approx(useful / (useful + optimizer))
    limits = (
        {target: useful / target for target in UTILIZATION_TARGETS},
        {more: row.ideal_seconds * (1 + more) for more in SLOWDOWN_TARGETS},
    )
    met = 0
    for found, allowed in zip((row.needed, row.within), limits, strict=True):
        assert found.keys() == allowed.keys()
        for target, bandwidth in found.items():
            if allowed[target] < row.ideal_seconds:
                assert bandwidth is None
                continue
            true = bits / (allowed[target] - row.ideal_seconds)
            assert bandwidth is not None
            assert true * (1 - 1e-9) <= bandwidth <= true * SEARCH_TOLERANCE * (1 + 1e-9)
            met += 1
    assert met > len(SLOWDOWN_TARGETS)


ISLANDS: dict[str, Any] = {"topology": "two-level", "bandwidth": "1Mbit/s", "latency": "50us", "island_size": 2}
NETWORKS: dict[str, dict[str, Any]] = {
    "latency": {"network": {**STAR, "latency": "10us"}},
    "islands": {"network": ISLANDS, "mesh": {"replicas": 2, "shards": 2}, "overlap": {"policy": "fsdp"}},
    "buckets": {"overlap": {"policy": "ddp", "bucket": 512, "first_bucket": 512}},
    "auto": {"network": {**STAR, "latency": "100us", "collectives": "auto"}},
}


@pytest.mark.cover(1)
@pytest.mark.slow
@pytest.mark.parametrize("name", NETWORKS)
def test_retiming_at_the_required_bandwidth_meets_the_target(name: str, tmp_path: Path) -> None:
    folder = trained(tmp_path / "run", **NETWORKS[name])
    (row,) = table_of(folder).rows
    free = retimed(folder, tmp_path / "free", "network={topology: star, bandwidth: 1000000Tbit/s, latency: 0}")
    assert free == pytest.approx(row.ideal_seconds, rel=1e-9)
    useful = computing(folder, "forward", "backward")
    for kind, found, allowed in (
        ("needed", row.needed, lambda target: useful / target),
        ("within", row.within, lambda more: free * (1 + more)),
    ):
        met = {target: rate for target, rate in found.items() if rate is not None}
        rates = list(met.values())
        assert met
        assert rates == sorted(rates)
        target = list(met)[-1]
        on, below = (
            retimed(folder, tmp_path / f"{kind} {at}", f"network.bandwidth={met[target] / at!r}")
            for at in (1, SEARCH_TOLERANCE**2)
        )
        assert on <= allowed(target) * (1 + 1e-9)
        assert below > allowed(target)


# with plans chosen anew for each bandwidth it takes several times as long
@pytest.mark.cover(1)
@pytest.mark.slow
@pytest.mark.parametrize("name", [*(name for name in NETWORKS if name != "auto"), pytest.param("auto", marks=SLOW)])
def test_optimizer_compute_never_lowers_the_required_bandwidth(name: str, tmp_path: Path) -> None:
    """The same recording with an optimizer that takes 3 and 50 times as long."""
    folder = trained(tmp_path / "run", **NETWORKS[name])
    recorded = json.loads((folder / "program.json").read_text())
    (before,) = table_of(folder).rows
    for times in (3, 50):
        program = json.loads(json.dumps(recorded))
        for op in (op for step in program["structures"] for wave in step for op in wave):
            if op["kind"] == "compute" and op["purpose"] == "optimizer":
                op["flops"] *= times
        (folder / "program.json").write_text(json.dumps(program))
        (after,) = table_of(folder).rows
        assert after.model_seconds == before.model_seconds
        assert after.max_utilization < before.max_utilization
        for target, rate in after.needed.items():
            least = before.needed[target]
            assert rate is None or (least is not None and rate * SEARCH_TOLERANCE >= least)
        before = after
    assert set(before.needed.values()) == {None}


@pytest.mark.cover(0)
@pytest.mark.slow
def test_redundant_muon_compute_does_not_count_as_utilization(tmp_path: Path) -> None:
    """Every worker repeats Muon's Newton-Schulz on gathered matrices: the same model, and twice AdamW's step.

    With all computing counted as useful such a Muon needed half of AdamW's bandwidth for 75 %.
    """
    optimizers = "--over=optimizer={name: adamw, lr: 0.01},{name: muon, lr: 0.01, form: gather}"
    small = [f"--set={each}" for each in ("workload.depth=4", "mesh.replicas=2")]
    with pytest.raises(SystemExit) as ended:
        app(["plan", "scenarios/compression_at_scale.py", optimizers, *small, "--out", str(tmp_path / "plans")])
    assert not ended.value.code
    table = table_of(tmp_path / "plans")
    adamw, muon = table.rows
    assert (adamw.label, muon.label) == ("AdamW", "Muon")
    assert muon.model_seconds == adamw.model_seconds
    assert muon.ideal_seconds > 2 * adamw.ideal_seconds
    for target, rate in muon.needed.items():
        least = adamw.needed[target]
        assert rate is None or (least is not None and rate > least)
    assert adamw.needed[0.75] is not None
    # held against itself it still needs less, which is why speeds stand beside that
    assert all(muon.within[more] < adamw.within[more] for more in (0.5, 0.25))
    *_, speeds = table.tables()
    assert speeds.header[-1] == "free network"
    assert [row[-1] for row in speeds.rows] == ["100%", f"{adamw.ideal_seconds / muon.ideal_seconds:.0%}"]


@pytest.mark.slow
def test_activation_recomputation_does_not_count_as_utilization() -> None:
    """With activation checkpointing steps take longer and needs are greater."""
    base = override(load("scenarios/quickstart.py"), {"steps": 2, "accumulate": 2})
    once, twice = (plan(override(base, {"activation_checkpointing": kind})) for kind in ("none", "full"))
    model = build_compute(base)
    useful = useful_seconds(once.ops, model)
    assert twice.busy["backward"] > 1.2 * once.busy["backward"]
    assert useful == pytest.approx(2 * (once.busy["forward"] + once.busy["backward"]), rel=1e-12)
    assert useful_seconds(twice.ops, model) == pytest.approx(useful, rel=1e-12)
    assert once.utilisation == pytest.approx(useful / (2 * once.step_seconds), rel=1e-12)
    assert twice.utilisation < once.utilisation


@pytest.mark.slow
def test_straggler_caps_utilization_at_any_bandwidth(tmp_path: Path) -> None:
    folder = trained(tmp_path / "run", compute={**COMPUTE, "speeds": {0: 0.25}})
    (row,) = table_of(folder).rows
    useful, all_of_it = computing(folder, "forward", "backward"), computing(folder, "forward", "backward", "optimizer")
    # three workers wait three quarters of the time for the fourth
    assert row.max_utilization == pytest.approx((1 + 3 / 4) / 4 * useful / all_of_it, rel=1e-6)
    assert set(row.needed.values()) == {None}


def test_one_worker_needs_no_bandwidth(tmp_path: Path) -> None:
    (row,) = table_of(trained(tmp_path / "run", mesh={"replicas": 1})).rows
    assert set(row.within.values()) == {BANDWIDTH_GRID[0]}
    assert row.needed[0.5] == BANDWIDTH_GRID[0]
    assert set(row.curve.values()) == {row.ideal_seconds}


@pytest.mark.slow
def test_runs_with_the_same_ops_share_one_bandwidth_search(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    priced: list[float] = []

    def counted(seconds: Callable[[float], float], useful: float, free: float, grid: list[float]) -> UtilizationCurve:
        priced.append(free)
        return search_bandwidths(seconds, useful, free, grid=grid)

    monkeypatch.setattr("simdist._src.reports.simulation.required_bandwidth.search_bandwidths", counted)
    for lr in (0.01, 0.02):
        trained(tmp_path / "sweep" / f"{lr}", optimizer={"name": "adamw", "lr": lr})
    trained(tmp_path / "sweep" / "muon", optimizer={"name": "muon", "lr": 0.02, "auxiliary": {"lr": 0.01}})
    table = table_of(tmp_path / "sweep")
    assert [row.label for row in table.rows] == ["AdamW, lr 0.01", "AdamW, lr 0.02", "Muon"]
    assert table.rows[0].needed == table.rows[1].needed
    assert len(priced) == 2


def test_recording_without_forward_or_backward_ops_is_omitted(tmp_path: Path) -> None:
    folder = trained(tmp_path / "run")
    program = (folder / "program.json").read_text()
    (folder / "program.json").write_text(program.replace('"forward"', '"work"').replace('"backward"', '"work"'))
    table = table_of(folder)
    assert table.tables() == []
    assert '"forward" or "backward"' in table.left_out["AdamW"]


# -- tables ------------------------------------------------------------------------------------------------------------


def row(label: str, free: float, bits: float, samples: float = 1.0) -> UtilizationCurve:
    curve = {rate: free + bits / rate for rate in BANDWIDTH_GRID}
    return UtilizationCurve(label, 1.0, free, curve, {0.5: 1e6}, {0.1: 1e6}, samples=samples)


def test_speeds_are_throughput_relative_to_the_fastest_run() -> None:
    """1 s and 1e9 bits for one sample, 2 s and 1e8 bits for one and a half: level at 1.7 Gbit/s."""
    one, other = row("one", 1.0, 1e9), row("other", 2.0, 1e8, samples=1.5)
    speeds = UtilizationTable([one, other], {}).tables()[-1]
    found = {name: cells for name, *cells in zip(speeds.header, *speeds.rows, strict=True)}
    assert found.pop("run") == ["one", "other"]
    assert found["1 Gbit/s"] == [f"{(1 / 2) / (1.5 / 2.1):.0%}", "100%"]
    assert found["10 Gbit/s"] == ["100%", f"{(1.5 / 2.01) / (1 / 1.1):.0%}"]
    assert found["free network"] == ["100%", "75%"]
    # what lies beyond the columns is as they are
    assert list(found) == ["1 Mbit/s", "10 Mbit/s", "100 Mbit/s", "1 Gbit/s", "10 Gbit/s", "100 Gbit/s", "free network"]
    assert found["1 Mbit/s"] == [f"{(1 / 1001) / (1.5 / 102):.0%}", "100%"]


@pytest.mark.slow
def test_speeds_of_different_models_are_not_compared(tmp_path: Path) -> None:
    """Batches may differ, as samples are counted; models may not."""
    trained(tmp_path / "runs" / "one")
    larger = {"name": "teacher", "rows": 16, "columns": 8, "matrices": 2, "batch": 64}
    trained(tmp_path / "runs" / "two", workload=larger, accumulate=2)
    table = table_of(tmp_path / "runs")
    assert table.comparable
    small = json.loads(json.dumps(find_runs([tmp_path / "runs"])[0].scenario))["workload"]["batch"]
    assert table.rows[1].samples / table.rows[0].samples == 2 * 64 / small
    trained(tmp_path / "runs" / "three", workload={**larger, "rows": 24})
    other = table_of(tmp_path / "runs")
    assert not other.comparable
    assert len(other.tables()) == 2


def test_titles_name_the_overrides() -> None:
    rows = [row("one", 1.0, 1e9)]
    plain = UtilizationTable(rows, {}).tables()[0].title
    assert UtilizationTable(rows, {}, ["compute.mfu=0.5"]).tables()[0].title == f"{plain}, with compute.mfu=0.5"


def test_unreachable_target_adds_a_table_note() -> None:
    met, missed = row("met", 1.0, 1e9), replace(row("missed", 1.0, 1e9), needed={0.5: None})
    assert UtilizationTable([met], {}).tables()[0].note == ""
    assert "never: latency" in UtilizationTable([met, missed], {}).tables()[0].note


# -- the command -------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_the_report_prints_draws_and_saves_the_tables(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    keep_figures(monkeypatch, "computing_vs_bandwidth")
    trained(tmp_path / "sweep" / "run")
    irregular = {"schedule": "async_server", "mesh": {"replicas": 3}, "optimizer": {"name": "sgd", "lr": 0.01}}
    trained(tmp_path / "sweep" / "irregular", **irregular)
    with pytest.raises(SystemExit) as ended:
        app(["report", str(tmp_path / "sweep"), "--verbose"])
    assert not ended.value.code
    printed = capsys.readouterr().out
    assert "Bandwidth needed" in printed
    assert re.search(r"SGD \+ asynchronous is not .*arrival order", " ".join(printed.split()))
    page = (tmp_path / "sweep" / "report.html").read_text()
    assert "SGD + asynchronous is not in the table" in page
    table = tabulate_utilization(find_runs([tmp_path / "sweep"]))
    (row,) = table.rows
    figures = tmp_path / "sweep" / "figures"
    told = (figures / "bandwidths.md").read_text()
    for shown in table.tables():
        assert f"<summary>{shown.title}</summary>" in page
        (cells,) = shown.texts
        assert all(f">{text}</td>" in page for text in cells)
        assert f"| AdamW | {' | '.join(cells[1:])} |" in told
    assert '<figure id="computing_vs_bandwidth"' in page
    with (figures / "utilisation.csv").open() as file:
        lines = list(csv.DictReader(file))
    rates = {float(line["compute_utilisation"]): line["bandwidth_bit_per_second"] for line in lines}
    assert {target: float(rate) if rate else None for target, rate in rates.items()} == {
        target: rate and pytest.approx(rate, rel=1e-3) for target, rate in row.needed.items()
    }
    with (figures / "step_vs_bandwidth.csv").open() as file:
        *_, free = csv.DictReader(file)
    assert free["bandwidth_bit_per_second"] == "inf"
    assert float(free["compute_utilisation"]) == pytest.approx(row.model_seconds / row.ideal_seconds, rel=1e-5)
