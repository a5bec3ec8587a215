"""A report tests its conclusion under other assumptions, with the times of a report that is asked for them."""

import math
from dataclasses import replace
from itertools import groupby, product

import numpy as np
import pytest

import simdist
from simdist._src.extras.studies.comparison import MAX_REQUESTED_ALTERNATIVES, build_comparison
from simdist._src.reports.compare.comparison import Alternative, compare
from simdist._src.reports.compare.fastest_ranges import FastestRange
from simdist._src.reports.compare.one_site import OneSiteTimes
from simdist._src.reports.compare.winners import _have_shared_order, list_winners, winners_hold
from simdist._src.reports.page.headline import build_conclusion, state_conclusion
from simdist._src.reports.page.html_report import build_report_data
from simdist._src.reports.simulation import event_step_times, run_simulator
from simdist._src.reports.simulation.alternatives import list_alternatives
from simdist._src.reports.simulation.run_simulator import RunSimulator
from simdist._src.runs.storage.run_reader import find_runs
from simdist.errors import InputError
from tests.reports.page.planned_runs import plan_run
from tests.runs.storage import synthetic_runs as conftest
from tests.training.schedules.test_invariants import configure

write_run = conftest.write_run
RATES = [1e6, 1e7, 1e8, 1e9, 1e10]
PLANNED_RATES = RATES[::2]


def plan_pair(folder, **settings):
    plan_run(folder, "AdamW", 0.03, **settings)
    plan_run(folder, "Orth-Dion", 0.025, 0.95, **settings)


def list_changes(folder, **options):
    comparison = build_comparison([folder], explained=True, **options)
    return {one.name: dict(one.changes) for one in comparison.alternatives}


@pytest.fixture(scope="module")
def pair(tmp_path_factory):
    plan_pair(folder := tmp_path_factory.mktemp("pair"))
    simdist.retime(folder, bandwidth=PLANNED_RATES)
    return folder


@pytest.mark.slow
def test_each_alternative_equals_the_report_with_its_settings(pair):
    stated = build_comparison([pair], explained=True)
    assert {one.name: dict(one.changes) for one in stated.alternatives} == {
        "without overlap": {"overlap.policy": "none"},
        "with 8% less compute time": {"compute.scale": 0.92},
        "with 8% more compute time": {"compute.scale": 1.08},
        "at 30 ms latency": {"network.latency": "30ms"},
    }
    for _, changes, varied, _ in stated.alternatives:
        grid = {"network.bandwidth": PLANNED_RATES, **{key: [value] for key, value in changes.items()}}
        simdist.retime(pair, grid)
        expected = build_comparison([pair], retime=grid)
        assert varied.one_site.seconds == pytest.approx(expected.one_site.seconds)
        for label, logs in expected.mean_log_times.items():
            assert varied.mean_log_times[label] == pytest.approx(logs)
            assert logs != pytest.approx(stated.mean_log_times[label])
        # A report also retimes at its own crossovers, which can move a limit of two digits to the next one.
        assert [({*span.labels}, pytest.approx(span.high, rel=0.02)) for span in varied.ranges] == [
            ({*span.labels}, span.high) for span in expected.ranges
        ]


@pytest.mark.slow
@pytest.mark.cover(1)
@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        # A route through a star has two links.
        (
            {"network": {"topology": "star"}, "mesh.shards": 1, "compute": {"device": "h100"}, "overlap": "none"},
            {
                "with overlap": {"overlap.policy": "dataflow"},
                "with 30% less compute time": {"compute.scale": 0.7},
                "with 30% more compute time": {"compute.scale": 1.3},
                "at 30 ms latency": {"network.latency": "15ms"},
                "with TF32 matmuls": {"compute.tf32": True},
            },
        ),
        (
            {"overlap.policy": "fsdp", "network.latency": "20ms", "compute.scale": 2},
            {
                "without overlap": {"overlap.policy": "none"},
                "with 8% less compute time": {"compute.scale": 1.84},
                "with 8% more compute time": {"compute.scale": 2.16},
            },
        ),
    ],
)
def test_alternatives_follow_from_the_stated_assumptions(tmp_path, settings, expected):
    plan_pair(tmp_path, **settings)
    assert list_changes(tmp_path) == expected


@pytest.mark.slow
@pytest.mark.parametrize(("shards", "policy"), [(1, "ddp"), (2, "fsdp")])
def test_methods_that_send_only_gradients_get_the_overlap_of_pytorch(tmp_path, shards, policy):
    plan_run(tmp_path, "AdamW", **{"network.site_size": shards, "mesh.shards": shards, "overlap": "none"})
    assert list_changes(tmp_path)["with overlap"] == {"overlap.policy": policy}


@pytest.mark.slow
def test_a_setting_that_is_being_compared_is_not_varied(tmp_path):
    for policy in ("none", "fsdp"):
        plan_run(tmp_path / policy, "AdamW", **{"overlap.policy": policy})
    assert not any("overlap" in name for name in list_changes(tmp_path))


@pytest.mark.slow
@pytest.mark.cover(0)
def test_other_points_of_a_requested_grid_are_alternatives(tmp_path):
    plan_pair(tmp_path)
    grid = {"overlap.policy": ["dataflow", "none"]}
    simdist.retime(tmp_path, grid)
    comparison = build_comparison([tmp_path], retime=grid, explained=True)
    assert not any(run.changes for run in comparison.runs)
    # The requested point replaces the report's own alternative without overlap.
    assert comparison.alternatives[0].name == "with overlap.policy=none"
    assert [one.name for one in comparison.alternatives[1:] if "overlap" in one.name] == []
    grid = {"overlap": [{"policy": "dataflow", "buckets": "auto"}, {"policy": "none"}]}
    simdist.retime(tmp_path, grid)
    alternatives = build_comparison([tmp_path], retime=grid, explained=True).alternatives
    assert sum("overlap" in one.name for one in alternatives) == 1
    grid = {"compute.mfu": [(count + 1) / 10 for count in range(MAX_REQUESTED_ALTERNATIVES + 3)]}
    simdist.retime(tmp_path, grid)
    conclusion = state_conclusion(build_comparison([tmp_path], retime=grid, explained=True))
    assert "with compute.mfu=0.2" in conclusion
    assert "Not tested with 2 more" in conclusion


@pytest.mark.slow
def test_runs_without_a_recording_are_not_called_robust(write_run, tmp_path):
    write_run("a", retimed=RATES)
    write_run("b", optimizer="dion", sent=1e5, flop_seconds=0.02, retimed=RATES)
    data = build_report_data(build_comparison([tmp_path], explained=True))
    assert [(one["winners_hold"], one["fastest"]) for one in data["alternatives"]] == [(None, None)]
    assert "Not tested" in data["conclusion"]
    assert "hold" not in data["conclusion"]


@pytest.mark.slow
@pytest.mark.cover(3)
@pytest.mark.parametrize(
    ("flop_seconds", "sentence"),
    [
        (0.02, "The winners hold with X."),
        (0.0175, "The winners hold with X; crossovers move by up to 1.3×."),
        (0.04, "The crossover at 720 Mbit/s moves to 240 Mbit/s with X."),
        (0.005, "The winners change with X, to Dion."),
    ],
)
def test_one_line_says_whether_the_winners_hold(write_run, tmp_path, flop_seconds, sentence):
    """Dion saves 7.2 Mbit per step, and AdamW overtakes it where those take as long as Dion's extra compute."""
    for folder, seconds in (("stated", 0.02), ("varied", flop_seconds)):
        write_run(f"{folder}/a", retimed=RATES)
        write_run(f"{folder}/b", optimizer="dion", sent=1e5, flop_seconds=seconds, retimed=RATES)
    alternative = Alternative("with X", {}, compare([tmp_path / "varied"]))
    comparison = replace(compare([tmp_path / "stated"]), alternatives=[alternative])
    conclusion = build_conclusion(comparison)
    assert conclusion.caveats[1:] == ([] if "hold" in sentence else [sentence])
    assert (sentence in conclusion.details) == ("hold" in sentence)
    assert build_report_data(comparison)["alternatives"][0]["winners_hold"] == ("change" not in sentence)


def test_a_conclusion_has_four_caveats_and_json_has_the_rest(write_run, tmp_path):
    for folder, seconds in (("stated", 0.02), ("varied", 0.005)):
        write_run(f"{folder}/a", retimed=RATES)
        write_run(f"{folder}/b", optimizer="dion", sent=1e5, flop_seconds=seconds, retimed=RATES)
        write_run(f"{folder}/c", optimizer="muon", floor=1.2, retimed=RATES)
    stated = replace(compare([tmp_path / "stated"]), alone={"AdamW": OneSiteTimes(4, 0.03 * np.arange(1, 201))})
    alternatives = [Alternative(name, {}, compare([tmp_path / "varied"])) for name in ("with X", "with Y")]
    comparison = replace(stated, alternatives=[*alternatives, Alternative("with Z", {}, stated)])
    scale, missed, changed, one_site = build_conclusion(comparison).caveats
    assert "--model" in scale
    assert missed.startswith("Muon")
    assert "with X and with Y" in changed
    brief = state_conclusion(comparison, with_details=False)
    assert brief.endswith(one_site)
    rest = build_report_data(comparison)["conclusion"].removeprefix(brief)
    assert all(words in rest for words in ("hold with Z", "with X, to Dion", "with Y, to Dion", "fewer bytes"))


@pytest.mark.parametrize(("alone", "winner"), [(0.027, "AdamW, one site alone"), (0.029, "Dion")])
def test_one_bandwidth_has_a_winner_too(write_run, tmp_path, alone, winner):
    write_run("a")
    write_run("b", optimizer="dion", sent=1e5, flop_seconds=0.02)  # 0.028 s per step
    comparison = replace(compare([tmp_path]), alone={"AdamW": OneSiteTimes(4, alone * np.arange(1, 201))})
    assert [(one.low, one.high, one.labels) for one in list_winners(comparison)] == [(1e8, 1e8, (winner,))]
    assert state_conclusion(comparison).startswith(winner.partition(",")[0])


def test_runs_on_their_own_bandwidths_have_a_winner_only_for_a_given_target(write_run, tmp_path):
    write_run("a")
    write_run("b", optimizer="dion", bandwidth=1e9)
    assert list_winners(compare([tmp_path])) == []
    final = max(run.steps["val_loss"][-1] for run in compare([tmp_path]).runs)
    [winner] = list_winners(compare([tmp_path], float(final)))
    assert (winner.labels, math.isnan(winner.low)) == (("Dion",), True)


@pytest.mark.slow
@pytest.mark.parametrize("other", [{"sent": 1e5}, {"flop_seconds": 0.02}])
def test_breaking_a_tie_overturns_nothing(write_run, tmp_path, other):
    for folder, options in (("stated", {}), ("varied", other)):
        write_run(f"{folder}/a", retimed=RATES)
        write_run(f"{folder}/b", optimizer="dion", retimed=RATES, **options)
    assert winners_hold(compare([tmp_path / "stated"]), compare([tmp_path / "varied"]))


@pytest.mark.slow
def test_estimates_of_an_event_driven_run_follow_its_retimings(tmp_path, monkeypatch):
    monkeypatch.setattr(event_step_times, "SIMULATED_REQUESTS", 40)
    scenario = configure("gossip", steps=24, mesh={"replicas": 4, "shards": 1}, compute={"speeds": {0: 0.5}})
    trained = simdist.run(scenario, tmp_path / "run", progress=False, retime={"network.bandwidth": [1e5, 1e7]})
    [run] = find_runs([trained.folder])
    simulator = RunSimulator(estimates=True)
    # The known times are reproduced, however they differ from those of the first steps.
    slower = replace(run, steps={**run.steps, "simulated_seconds": 1.2 * run.steps["simulated_seconds"]})
    assert simulator.simulate(slower, {})["simulated_seconds"] == pytest.approx(slower.steps["simulated_seconds"])
    changes = {"network.latency": 0.01, "network.bandwidth": 1e6}
    [exact] = trained.retime(changes)
    assert simulator.simulate(run, changes)["simulated_seconds"] == pytest.approx(
        [*exact.steps.simulated_seconds], rel=0.02
    )
    monkeypatch.setattr(run_simulator, "MAX_ESTIMATED_WAVES", 10)
    with pytest.raises(InputError):
        RunSimulator(estimates=True).load_recording(run)


@pytest.mark.slow(quick=1)
@pytest.mark.parametrize(
    ("label", "compute", "is_tested"),
    [
        ("Orth-Dion", {"device": "h100"}, True),
        ("Orth-Dion", {"device": "h100", "tf32": True}, False),
        ("Orth-Dion", {"device": "cpu-core"}, False),
        ("AdamW", {"device": "h100"}, False),
    ],
)
def test_tf32_is_tested_where_it_shortens_an_update(tmp_path, label, compute, is_tested):
    plan_run(tmp_path, label, compute=compute)
    changes = [one.changes for one in list_alternatives(build_comparison([tmp_path]))]
    assert ({"compute.tf32": True} in changes) == is_tested


def test_orders_of_winners_are_shared_only_from_the_first_range_to_the_last():
    def build_ranges(names):
        return [FastestRange(1.0, 2.0, tuple(labels)) for labels in names]

    orders = [order for length in (1, 2, 3) for order in product("ABC", repeat=length)]
    for stated, varied in product(orders, repeat=2):
        is_same = [name for name, _ in groupby(stated)] == [name for name, _ in groupby(varied)]
        assert _have_shared_order(build_ranges(stated), build_ranges(varied)) == is_same
    assert _have_shared_order(build_ranges(["AB", "C"]), build_ranges(["A", "B", "C"]))
    assert not _have_shared_order(build_ranges(["C", "AB"]), build_ranges(["A", "B", "C"]))
