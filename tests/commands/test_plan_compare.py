"""``simdist plan --compare``: the ranking, its target settings, its folder and its study."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest
from typer.testing import CliRunner

import simdist
from simdist.commands.cli import app
from simdist.planner import candidates
from simdist.planner.candidates import CANDIDATES
from simdist.planner.core import estimate_step_seconds, plan
from simdist.planner.model_scenarios import vary_scenario
from simdist.studies.loading import load_study

SMALL = {"workload.depth": 2, "workload.vocabulary": 4096}
LARGE_BATCH = "AdamW, bf16, large batch"
LINK, TARGET = "5Gbit/s,0.2ms", 0.5
COMMAND = ["plan", "llama3.2-1b", "--gpus-per-site=2", f"--link={LINK}", *(f"--set={k}={v}" for k, v in SMALL.items())]


def plan_method(settings):
    return plan(vary_scenario(simdist.plan("llama3.2-1b", SMALL, gpus_per_site=2, link=LINK).scenario, settings))


@pytest.fixture(scope="module")
def compared(tmp_path_factory):
    folder = tmp_path_factory.mktemp("compare")
    options = [f"--out={folder / 'out'}", f"--study={folder / 'study.yaml'}", f"--utilization={TARGET}", "--tokens=1B"]
    result = CliRunner().invoke(app, [*COMMAND, "--compare", "--set=schedule.name=local_sgd", *options])
    assert result.exit_code == 0, result.output
    methods = json.loads((folder / "out" / "plan.json").read_text())["methods"]
    return folder, result.stdout, {method["method"]: method for method in methods}


@pytest.mark.slow
def test_the_ranking_leads_with_the_fastest_method(compared):
    folder, output, methods = compared
    derived = {"AdamW, pipeline", "AdamW, one site", "AdamW, bf16 gradients", LARGE_BATCH, "As configured"}
    assert set(methods) == {one.label for main in CANDIDATES for one in candidates.add_other_ranks(main)} | derived
    assert methods["As configured"]["schedule"] == "local_sgd"
    *days, _ = (method["days"] for method in methods.values())
    assert [*methods][-1] == LARGE_BATCH
    assert days == sorted(days)
    tokens, tie, leader, *_ = output.splitlines()
    assert tie.startswith(f"Fastest: a tie of {next(iter(methods))}")
    assert f"{methods['AdamW, one site']['days'] / days[0]:.3g}x" in leader
    assert "equal tokens" in tokens
    assert (folder / "out" / "utilization.png").stat().st_size
    for method in methods.values():
        assert method["global_batch"] == 4 * 8192 * (32 if method["method"] == LARGE_BATCH else 1)
        assert method["settings"]["wire.grads"] == "bf16"
        assert method["days"] == pytest.approx(1e9 / method["global_batch"] * method["step_seconds"] / 86400)
        alone = method["break_even_token_factor"] * method["days"] / methods["AdamW, one site"]["days"]
        assert alone < 0.99 if method["method"] == LARGE_BATCH else alone == pytest.approx(1)
        curve = {point["bandwidth"]: point["utilization"] for point in method["curve"]}
        assert curve[5e9] == pytest.approx(method["compute_utilisation"])


@pytest.mark.slow
def test_methods_quote_a_published_loss_or_are_listed_without_one(compared):
    _, output, methods = compared
    quoted = {label for label, method in methods.items() if method["published"]}
    assert quoted == {"Muon", "DiLoCo", "Streaming DiLoCo", "MuLoCo", "MuLoCo, tuned"}
    assert "MuLoCo: 3.222 vs. 3.158 at 150M parameters, 3B tokens, 16 replicas, every 30" in output
    unknown = next(line for line in output.splitlines() if "None known" in line).partition(": ")[2]
    exact = {"AdamW", "AdamW, bf16 gradients", "AdamW, pipeline", "AdamW, one site"}
    assert set(unknown.split("; ")) == set(methods) - quoted - exact


@pytest.mark.slow
@pytest.mark.parametrize("label", ["AdamW", "DiLoCo", "Streaming DiLoCo", "PowerSGD"])
def test_the_target_setting_is_the_least_aggressive_that_suffices(compared, label):
    method = compared[2][label]
    key, value = method["target"]["key"], method["target"]["value"]
    reached = plan_method({**method["settings"], key: value})
    assert reached.utilisation == pytest.approx(method["target"]["utilization"], rel=0.005)
    assert reached.utilisation >= TARGET
    candidate = next(one for one in CANDIDATES if one.label == label)
    if value not in (candidate.min_interval, *candidate.ranks[-1:]):
        milder = vary_scenario(reached.scenario, {key: 2 * value if candidate.ranks else value - 1})
        useful = reached.utilisation * reached.step_seconds * milder.accumulate / reached.scenario.accumulate
        assert useful / estimate_step_seconds(milder) < TARGET


@pytest.mark.slow
def test_the_study_has_the_ratio_of_the_plan_and_every_method_trains(compared, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    folder, _, methods = compared
    study = load_study(str(folder / "study.yaml"))
    assert next(iter(study.methods)) == "AdamW"
    options = " ".join(study.scaled_from.options)
    assert options.startswith(f"--model llama3.2-1b --gpus-per-site 2 --link {LINK} --tokens 1B --set workload.depth=2")
    assert "schedule" not in options
    small, large = simdist.plan(study.base), methods["AdamW"]
    useful = large["compute_utilisation"] * large["step_seconds"]
    assert small.utilisation * small.step_seconds == pytest.approx(useful, rel=1e-3)
    network = study.base.network
    assert small.bottleneck_bytes_per_step / network.speed == pytest.approx(
        large["bottleneck_bytes_per_step"], rel=0.01
    )
    short = {"steps": 2, "lr_schedule.warmup": 0, "workload.width": 16, "workload.validation_batches": 1}
    for keys in study.methods.values():
        assert simdist.run(study.base, settings=keys | short, progress=False).summary["final_val_loss"] > 0


@pytest.mark.slow
def test_the_report_of_a_plan_does_not_call_it_diverged(tmp_path):
    assert CliRunner().invoke(app, [*COMMAND, f"--out={tmp_path / 'plan'}"]).exit_code == 0
    result = CliRunner().invoke(app, ["report", str(tmp_path / "plan")])
    assert result.exit_code == 0, result.output
    assert "diverged" not in result.output


@pytest.mark.parametrize(
    ("options", "words"),
    [
        (["--tokens=lots"], "--tokens: got 'lots'"),
        (["--utilization=80"], "--utilization: got 80"),
        (["--compare", "--over=accumulate=1,2"], "--compare: got 2"),
        (["--study=mine.yaml"], "--study: got 'mine.yaml'"),
    ],
)
def test_bad_options_write_nothing(options, words, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("mine.yaml").write_text("mine")
    result = CliRunner().invoke(app, [*COMMAND, *options])
    assert result.exit_code == 2
    assert words in result.output
    assert [path.read_text() for path in tmp_path.rglob("*") if path.is_file()] == ["mine"]


@pytest.mark.slow
@pytest.mark.parametrize("topology", ["wan", "file"])
def test_links_with_their_own_values_set_the_curve_and_the_study(topology, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(candidates, "CANDIDATES", CANDIDATES[:1])
    monkeypatch.setattr(candidates, "MAX_ACCUMULATE", 2)
    Path("net.yaml").write_text("{hosts: [a, b], links: [{from: a, to: b, bandwidth: 5Gbit/s, latency: 0.5s}]}")
    matrices = "bandwidths: [[null, 5Gbit/s], [5Gbit/s, null]], latencies: [[null, 0.5s], [0.5s, null]]"
    network, options = {
        "wan": (f"regions: {{a: 1, b: 1}}, {matrices}", ["--study=study.yaml"]),
        "file": ("path: net.yaml", []),
    }[topology]
    settings = ["workload.depth=1", "mesh.replicas=2", "mesh.shards=1"]
    settings.append(f"network={{window: 1TB, topology: {topology}, {network}}}")
    command = ["plan", "gpt2-124m", "--compare", "--out=out", *options, *(f"--set={one}" for one in settings)]
    result = CliRunner().invoke(app, command)
    assert result.exit_code == 0, result.output
    assert re.search(r"Bottleneck: latency( \(network.latencies\))?, \d+% of the step", result.output)
    assert result.stdout.splitlines()[1].startswith("Fastest: one site alone.")
    alone, method, _, _ = methods = json.loads(Path("out/plan.json").read_text())["methods"]
    assert (alone["workers"], method["method"]) == (1, "AdamW")
    again = json.loads(CliRunner().invoke(app, ["plan", "out", "--json"]).stdout)["plans"].values()
    assert [one["step_seconds"] for one in again] == [one["step_seconds"] for one in methods]
    curve = {point["bandwidth"]: point["utilization"] for point in method["curve"]}
    assert curve[5e7] < curve[5e9] == pytest.approx(method["compute_utilisation"])
    if options:
        link = load_study("study.yaml").base.network
        assert (link.bandwidth, link.latency) == (5e9, 0.5)


@pytest.mark.slow
def test_a_trace_is_not_mistaken_for_the_nominal_rate(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(candidates, "CANDIDATES", CANDIDATES[:1])
    monkeypatch.setattr(candidates, "MAX_ACCUMULATE", 2)
    Path("trace.csv").write_text("seconds,bandwidth\n0,100Mbit/s\n5,50Mbit/s\n")
    command = ["plan", "gpt2-124m", "--gpus-per-site=1", "--set=workload.depth=1", "--set=network.trace.path=trace.csv"]
    assert "network.trace" in CliRunner().invoke(app, command).output.splitlines()[1]
    result = CliRunner().invoke(app, [*command, "--study=study.yaml"])
    assert result.exit_code == 2
    assert "--study: got the network.trace" in result.output
