"""Notes on unused codecs reach every output, and their advice can be followed."""

import re

import pytest
import yaml

import simdist
from simdist._src.extras.planner.model_scenarios import build_plan_scenarios
from simdist._src.frontend.commands.check_command import check_scenario, check_sweep
from simdist._src.reports.compare.comparison import compare
from simdist._src.runs.preparation import prepare_run
from simdist._src.runs.scenario import Sweep
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.storage.unused_settings import UNUSED
from tests.extras.planner.few_families import keep_families
from tests.training.schedules.test_invariants import configure


def unsharded(name, **wire):
    return configure(name, steps=3, mesh={"replicas": 4}, wire=wire)


@pytest.mark.slow
def test_note_reaches_run_report_check_and_plan(tmp_path, capsys):
    scenario = unsharded("gossip", grads="int8")
    (note,) = prepare_run(scenario)[0].notes
    assert re.match(r"wire.grads: int8 .*wire.params", note)
    simdist.run(scenario, tmp_path / "run", progress=False)
    assert note in capsys.readouterr().err
    assert note in " ".join(compare([tmp_path / "run"]).notices())
    assert note in check_scenario(scenario)
    assert note in simdist.plan(scenario, {"steps": 3}).notes
    assert note in capsys.readouterr().err
    assert not prepare_run(unsharded("gossip", params="int8"))[0].notes


@pytest.mark.parametrize("given", [{}, {"wire.factors": "bf16"}])
def test_plan_reports_a_default_codec_only_if_the_caller_set_it(given):
    notes = simdist.plan("gpt2-124m", {"workload.depth": 1, **given}).notes
    assert [note.partition(":")[0] for note in notes if UNUSED in note] == [*given]


def test_plan_with_losses_and_ranking_report_an_unused_codec(tmp_path, capsys, monkeypatch):
    scenario, curve = unsharded("every_step", factors="int8"), tmp_path / "curve.csv"
    curve.write_text("step,loss\n1,3\n2,2\n3,1\n")
    simdist.plan(scenario, losses=curve, out=tmp_path / "run")
    assert f"wire.factors: int8 {UNUSED}" in capsys.readouterr().err
    keep_families(monkeypatch)
    simdist.rank_methods(scenario, {"mesh": {"replicas": 1, "shards": 2}})
    assert f"wire.factors: int8 {UNUSED}" in capsys.readouterr().err


def test_plan_of_a_preset_keeps_mixed_precision_without_shards():
    (scenario,) = build_plan_scenarios("gpt2-124m", {"schedule": "gossip", "mesh": {"replicas": 4}}, {}).values()
    assert scenario.computes_in == "bfloat16"


@pytest.mark.parametrize("trains", [False, True])
def test_shared_codec_is_reported_only_if_no_method_uses_it(trains, tmp_path, capsys):
    base = unsharded("gossip", grads="int8", factors="int8")
    sweep = Sweep(base=base, over={"schedule.name": ["gossip", "every_step"]})
    if trains:
        simdist.sweep(sweep, out=tmp_path / "sweep", progress=True)
    text = "".join(capsys.readouterr()) if trains else check_sweep(sweep)
    assert set(re.findall(rf"(wire\.\w+): int8 {UNUSED}", text)) == {"wire.factors"}


@pytest.mark.slow
@pytest.mark.parametrize("name", ["every_step", "diloco", "fedavg", "gossip", "sparta", "muloco", "async_local_sgd"])
def test_error_feedback_advice_is_accepted(name):
    scenario = unsharded(name, grads="topk")
    advice = re.search(r"(compression\.\w+): (\{.*\})", "\n".join(prepare_run(scenario)[0].notes))
    assert bool(advice) == (name in ("every_step", "diloco"))
    if advice:
        assert "# note" not in check_scenario(override(unsharded(name), {advice[1]: yaml.safe_load(advice[2])}))


@pytest.mark.slow
@pytest.mark.parametrize("name", ["fedavg", "gossip", "monna", "noloco", "async_local_sgd", "async_server"])
def test_download_codec_keeps_the_compute_dtype(name):
    assert unsharded(name, params="bf16").computes_in == "float64"
