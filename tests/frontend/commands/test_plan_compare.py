"""``simdist plan --compare``: the ranking, its table and its folder."""

from __future__ import annotations

import json
import re
from operator import attrgetter
from pathlib import Path

import pytest
from typer.testing import CliRunner

import simdist
from simdist._src.extras.planner.core import plan
from simdist._src.extras.planner.families import ModelShape
from simdist._src.extras.planner.model_scenarios import vary_scenario
from simdist._src.frontend.commands.cli import app
from tests.extras.planner.few_families import BY_LABEL, keep_families

SMALL = {"workload.depth": 4, "workload.vocabulary": 4096}
LINK, TARGET = "5Gbit/s,0.2ms", 0.5
COMMAND = ["plan", "llama3.2-1b", "--gpus-per-site=2", f"--link={LINK}", *(f"--set={k}={v}" for k, v in SMALL.items())]


def plan_method(settings):
    return plan(vary_scenario(simdist.plan("llama3.2-1b", SMALL, gpus_per_site=2, link=LINK).scenario, settings))


@pytest.fixture(scope="module")
def compared(tmp_path_factory):
    folder = tmp_path_factory.mktemp("compare")
    options = [f"--out={folder / 'out'}", f"--utilization={TARGET}", "--tokens=1B"]
    result = CliRunner().invoke(
        app, [*COMMAND, "--compare", "--set=schedule.name=local_sgd", *options], env={"COLUMNS": "80"}
    )
    assert result.exit_code == 0, result.output
    methods = json.loads((folder / "out" / "plan.json").read_text())["methods"]
    return folder, result.stdout, {method["method"]: method for method in methods}


@pytest.mark.slow
def test_the_ranking_leads_with_the_fastest_method(compared):
    folder, output, methods = compared
    assert set(methods) == {*BY_LABEL, "AdamW, pipeline", "AdamW, one site", "As configured"}
    assert methods["As configured"]["schedule"] == "local_sgd"
    days = [method["days"] for method in methods.values()]
    assert days == sorted(days)
    answer, _, caveats = output.split("\n\n")
    assert answer.startswith("Fastest: ")
    first = next(iter(methods.values()))
    assert f"{first['name']}, with {methods['AdamW, one site']['days'] / days[0]:.3g}x" in answer
    assert "equal tokens" in caveats
    assert (folder / "out" / "utilization.png").stat().st_size
    for method in methods.values():
        assert method["global_batch"] == 4 * 8192
        assert method["settings"]["wire.grads"] == "bf16"
        assert method["days"] == pytest.approx(1e9 / method["global_batch"] * method["step_seconds"] / 86400)
        assert method["break_even_token_factor"] * method["days"] == pytest.approx(methods["AdamW, one site"]["days"])
        curve = {point["bandwidth"]: point["utilization"] for point in method["curve"]}
        assert curve[5e9] == pytest.approx(method["compute_utilisation"])


@pytest.mark.slow
def test_the_table_has_eight_rows_of_at_most_80_columns(compared):
    _, output, methods = compared
    lines = output.split("\n\n")[1].splitlines()
    assert max(map(len, lines)) <= 80
    shown = {label for label, one in methods.items() if re.search(rf"(?m)^{re.escape(one['name'])} +\d", output)}
    assert len(shown) == 8
    assert shown >= {next(iter(methods)), "As configured", "AdamW", "AdamW, one site", "Orth-Dion"}


@pytest.mark.slow
def test_methods_quote_a_published_loss_or_are_listed_without_one(compared):
    folder, _, methods = compared
    quoted = {label for label, method in methods.items() if method["published"]}
    assert quoted == {"Muon", "DiLoCo", "Streaming DiLoCo", "MuLoCo"}
    page = (folder / "out" / "ranking.html").read_text()
    assert "MuLoCo: 2.713 vs. 2.682 at 416M parameters, 8.16B tokens, 16 replicas, every 30" in page
    unknown = re.search(r"None known to simdist: ([^<\n]*)", page)[1]
    assert set(unknown.split("; ")) == set(methods) - quoted - {"AdamW", "AdamW, pipeline", "AdamW, one site"}


@pytest.mark.slow
@pytest.mark.parametrize("label", ["DiLoCo", "Streaming DiLoCo", "PowerSGD"])
def test_a_row_has_the_mildest_setting_that_reaches_the_target(compared, label):
    method = compared[2][label]
    reached = plan_method(method["settings"])
    value = attrgetter(method["target"]["key"])(reached.scenario)
    assert [*method["target"].values()][1:] == [value, value, pytest.approx(reached.utilisation)]
    assert reached.utilisation >= TARGET
    settings = BY_LABEL[label].settings
    if index := [one.name for one in settings].index(method["name"]):
        milder = settings[index - 1]
        shared = {key: value for key, value in method["settings"].items() if key != "compression.replicas"}
        assert plan_method(shared | milder.build_overrides(ModelShape(2048, has_head=False))).utilisation < TARGET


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


@pytest.mark.cover(1)
@pytest.mark.slow
@pytest.mark.parametrize("topology", ["wan", "file"])
def test_links_with_their_own_values_set_the_curve(topology, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    keep_families(monkeypatch)
    Path("net.yaml").write_text("{hosts: [a, b], links: [{from: a, to: b, bandwidth: 5Gbit/s, latency: 0.5s}]}")
    matrices = "bandwidths: [[null, 5Gbit/s], [5Gbit/s, null]], latencies: [[null, 0.5s], [0.5s, null]]"
    network = {"wan": f"regions: {{a: 1, b: 1}}, {matrices}", "file": "path: net.yaml"}[topology]
    settings = ["workload.depth=1", "mesh.replicas=2", "mesh.shards=1"]
    settings.append(f"network={{window: 1TB, topology: {topology}, {network}}}")
    command = ["plan", "gpt2-124m", "--compare", "--out=out", "--verbose", *(f"--set={one}" for one in settings)]
    result = CliRunner().invoke(app, command)
    assert result.exit_code == 0, result.output
    assert re.search(r"Bottleneck: latency( \(network.latencies\))?, \d+% of the step", result.output)
    assert result.stdout.startswith("Fastest: one site alone.")
    alone, method = methods = json.loads(Path("out/plan.json").read_text())["methods"]
    assert (alone["workers"], method["method"]) == (1, "AdamW")
    again = json.loads(CliRunner().invoke(app, ["plan", "out", "--json"]).stdout)["plans"].values()
    assert [one["step_seconds"] for one in again] == [one["step_seconds"] for one in methods]
    curve = {point["bandwidth"]: point["utilization"] for point in method["curve"]}
    assert curve[5e7] < curve[5e9] == pytest.approx(method["compute_utilisation"])


@pytest.mark.slow
@pytest.mark.cover(0)
def test_a_trace_is_not_mistaken_for_the_nominal_rate(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("trace.csv").write_text("seconds,bandwidth\n0,100Mbit/s\n5,50Mbit/s\n")
    command = ["plan", "gpt2-124m", "--gpus-per-site=1", "--set=workload.depth=1", "--set=network.trace.path=trace.csv"]
    assert "network.trace" in CliRunner().invoke(app, command).output.splitlines()[1]


@pytest.mark.parametrize(("options", "name"), [([], "time"), (["--model=llama3-8b"], "times")])
def test_a_wrong_table_is_rejected_before_the_runs_are_read(options, name, tmp_path):
    result = CliRunner().invoke(app, ["report", str(tmp_path), *options, f"--table={name}"])
    assert result.exit_code == 2
    assert f"--table: got '{name}'" in result.output
