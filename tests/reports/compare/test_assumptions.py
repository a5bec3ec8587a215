"""Runs are compared under the requested timing settings and timed alike, or the conclusion says how they differ."""

import shlex
from dataclasses import replace

import pytest

import simdist
from simdist._src.base.errors import InputError, RunError
from simdist._src.extras.studies.comparison import build_comparison
from simdist._src.frontend.api import reporting
from simdist._src.frontend.commands import report_command
from simdist._src.frontend.commands.cli import app
from simdist._src.reports.compare.assumptions import find_subjects, flatten_assumptions
from simdist._src.reports.compare.comparison import compare
from simdist._src.reports.compare.conditions import TIMING
from simdist._src.reports.figures.comparison import FIGURE_BUILDERS, write_footnote
from simdist._src.reports.page.experiment_summary import describe_experiment
from simdist._src.reports.page.headline import state_conclusion
from simdist._src.reports.page.html_report import _commands, build_report_data
from simdist._src.reports.simulation.required_bandwidth import tabulate_method_utilization
from simdist._src.reports.summary_tables.base import Table
from simdist._src.runs.storage.run_reader import read_run
from tests.reports.page.planned_runs import plan_run, retime_to_target

RATES = (1e7, 1e9)
TEACHER = simdist.Scenario.from_dict(
    {"steps": 3, "workload": {"name": "teacher"}, "mesh": {"replicas": 2}, "optimizer": {"name": "sgd", "lr": 0.01}}
)
H100 = {"compute": {"device": "h100"}}


def describe_timing(comparison):
    return " ".join(one.describe() for one in comparison.data.differences if one.condition is TIMING)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("other", "key"),
    [
        ({"network": {"latency": 0.03}}, "network.latency"),
        ({"network": {"topology": "ring", "latency": 0.03}}, "network.topology"),
        ({"settings": {"overlap.policy": "fsdp"}}, "overlap.policy"),
        ({"settings": {"compute": {"device": "A100", "mfu": 0.5}}}, "compute.mfu"),
        ({"bandwidth": 1e9}, "network.bandwidth"),
        ({"network": {"mode": "paced"}}, None),
        ({"bandwidth": 1e9, "retimed": [1e8]}, None),
    ],
)
def test_the_headline_names_a_difference_that_is_not_being_compared(write_run, tmp_path, other, key):
    write_run("methods/a")
    write_run("methods/b", optimizer="muon", **other)
    comparison = compare([tmp_path / "methods"])
    headline = state_conclusion(comparison).splitlines()[0]
    assert [word for word in headline.split() if word.startswith(("network.", "overlap.", "compute."))] == (
        [key, f"{key}=VALUE."] if key else []
    )
    footnote = write_footnote(replace(FIGURE_BUILDERS["nu_vs_rank"](comparison), names_winner=True), comparison)
    assert ("alike" in footnote) == bool(key)
    # Between runs of the same training, the difference is the subject.
    write_run("settings/a")
    write_run("settings/b", **other)
    assert describe_timing(compare([tmp_path / "settings"])) == ""


def test_stored_retimings_do_not_erase_what_is_being_compared(write_run, tmp_path):
    for name, latency in (("near", "0.001"), ("far", "0.03")):
        for file in write_run(name, network={"latency": float(latency)}, retimed=RATES).glob("retimed/*/network.yaml"):
            file.write_text(file.read_text().replace(latency, "0.5"))
    comparison = compare([tmp_path])
    assert find_subjects(comparison.runs) == {"network.latency"}
    assert comparison.timings.common == (1e8,)
    assert any("network.latency" in note and "--retime" in note for note in comparison.cautions)


@pytest.mark.slow
def test_requested_settings_replace_the_stored_ones_in_every_table(tmp_path):
    request = {"overlap.policy": "fsdp", "network.collectives": "binomial_tree"}
    run = plan_run(tmp_path / "stored", "AdamW")
    plan_run(tmp_path / "trained", "AdamW", **request)
    grid = {key: [value] for key, value in request.items()}
    for folder in ("stored", "trained"):
        simdist.retime(tmp_path / folder, bandwidth=list(RATES))
    run.retime(grid)
    comparisons = [build_comparison([tmp_path / "stored"], retime=grid), build_comparison([tmp_path / "trained"])]
    requested, trained = (build_report_data(one, tabulate_method_utilization(one)) for one in comparisons)
    assert "overlap.policy=fsdp" in requested["experiment"].pop("Retimed with")
    [row] = requested.pop("timing_settings")
    assert "overlap.policy=fsdp" in str(row)
    assert {**requested, "notices": None} == {**trained, "notices": None}
    assert comparisons[0].runs[0].bytes_by("plan") == comparisons[1].runs[0].bytes_by("plan")
    assert "overlap.policy=fsdp" in shlex.split(_commands(comparisons[0], tmp_path)[-1])
    assert describe_experiment(build_comparison([tmp_path / "stored"]))["Overlap"] == "dataflow"


@pytest.mark.parametrize("caller", ["command", "python"])
def test_set_changes_the_conclusion(tmp_path, monkeypatch, caller):
    plan_run(tmp_path, "AdamW")
    built = []
    monkeypatch.setattr(reporting, "write_report", lambda comparison, *_: built.append(comparison))
    monkeypatch.setattr(report_command, "write_report", lambda comparison, *_: built.append(comparison) or tmp_path)
    if caller == "python":
        settings = {"network.latency": "70ms"}
        with pytest.raises(InputError, match="retimed runs"):
            simdist.report(simdist.load(tmp_path).retime({"overlap.policy": "fsdp"}), settings=settings)
        simdist.report(simdist.load(tmp_path), settings=settings, retime={"overlap.policy": ["fsdp"]})
    else:
        with pytest.raises(SystemExit):
            app(["report", str(tmp_path), "--set", "network.latency=70ms", "--retime", "overlap.policy=fsdp"])
    [run] = built[0].runs
    assert (run.conditions["network"]["latency"], run.conditions["overlap"]["policy"]) == ("70ms", "fsdp")


@pytest.mark.parametrize(
    ("changes", "verbose", "is_printed"), [([], False, False), (["network.latency=1ms"], False, True), ([], True, True)]
)
def test_changed_settings_print_the_required_bandwidths(write_run, monkeypatch, changes, verbose, is_printed):
    folder = write_run()
    printed = []
    needed = Table("bandwidth_needed", "Required bandwidths", ["method"], [])
    monkeypatch.setattr(report_command, "load_utilization", lambda *_: None)
    monkeypatch.setattr(report_command, "build_exported_tables", lambda *_: [needed])
    monkeypatch.setattr(report_command, "write_report", lambda *_: folder)
    monkeypatch.setattr(report_command, "_print_details", lambda tables, *_: printed.extend(tables))
    report_command.report_command([folder], None, changes, verbose=verbose)
    assert printed == [needed] * is_printed


@pytest.mark.slow
def test_a_run_at_the_former_default_mfu_has_the_others_retimed_alike(tmp_path):
    plan_run(tmp_path, "AdamW", compute={"device": "h100", "mfu": 0.4})
    muon = plan_run(tmp_path, "Muon", 0.025, **H100)
    comparison = build_comparison([tmp_path])
    assert "compute.mfu=0.4" in state_conclusion(comparison).splitlines()[0]
    assert describe_timing(comparison) == ""
    with pytest.warns(UserWarning, match="compute.mfu"):
        frame = simdist.load(tmp_path).time_to_target()
    loss = comparison.target.loss
    aligned = retime_to_target(muon, loss, 1e8, {"compute.mfu": 0.4})
    assert aligned != pytest.approx(retime_to_target(muon, loss, 1e8))
    assert comparison.time_curves["Muon"][1e8] == pytest.approx(aligned) == frame.seconds[1]
    assert comparison.time_curves["Muon"][1e10] == pytest.approx(
        retime_to_target(muon, loss, 1e10, {"compute.mfu": 0.4})
    )


@pytest.mark.slow
@pytest.mark.parametrize(("mfu", "optimizer", "is_named"), [(0.5, "Muon", True), (0.4, "AdamW", False)])
def test_a_chosen_or_compared_mfu_is_kept(tmp_path, mfu, optimizer, is_named):
    plan_run(tmp_path / "a", "AdamW", compute={"device": "h100", "mfu": mfu})
    plan_run(tmp_path / "b", optimizer, **H100)
    comparison = build_comparison([tmp_path])
    assert not any(run.changes for run in comparison.runs)
    assert ("compute.mfu" in describe_timing(comparison)) == is_named


def test_a_recording_without_operators_keeps_its_mfu_under_any_software(write_run):
    run = read_run(write_run(settings={"compute": {"device": "h100", "mfu": 0.4}}))
    retimed = replace(run, scenario={**run.scenario, "compute": {"device": "h100", "mfu": 0.4, "software": "fused"}})
    assert flatten_assumptions(retimed) == flatten_assumptions(run)


def test_a_diverged_run_does_not_undo_a_request(tmp_path):
    simdist.run(TEACHER, tmp_path / "fine", progress=False)
    with pytest.raises(RunError):
        simdist.run(TEACHER, tmp_path / "diverged", settings={"label": "huge", "optimizer.lr": 1e30}, progress=False)
    grid = {"network.latency": ["2ms"], "network.bandwidth": [*RATES]}
    simdist.retime(tmp_path / "fine", grid)
    comparison = build_comparison([tmp_path], retime=grid)
    assert (comparison.timings.common, describe_timing(comparison)) == (RATES, "")
    first_steps = {steps["simulated_seconds"][0] for steps in comparison.timings.at_bandwidth(1e7).values()}
    assert (len(comparison.shown), len(first_steps)) == (2, 1)


def test_a_method_that_was_not_retimed_gets_the_bandwidths_of_the_others(tmp_path):
    first = simdist.run(TEACHER, tmp_path / "first", progress=False, retime={"network.bandwidth": RATES})
    second = simdist.run(TEACHER, tmp_path / "second", settings={"wire.grads": "bf16"}, progress=False)
    timings = build_comparison([tmp_path]).timings
    assert set(timings.common) == {*RATES, first.scenario.network.bandwidth}
    [retimed] = second.retime(bandwidth=1e7)
    assert [*timings.at_bandwidth(1e7).values()][1]["simulated_seconds"].tolist() == [*retimed.steps.simulated_seconds]
