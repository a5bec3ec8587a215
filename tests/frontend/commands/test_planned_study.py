"""``plan --study`` and ``simdist study`` answer for a link, and ``report --model`` agrees with them."""

import json
from pathlib import Path

import pytest

import simdist
from simdist._src.extras.planner import contenders, ranking
from simdist._src.extras.planner.families import ADAMW, FAMILIES, MUON, ORTH_DION
from simdist._src.extras.studies import study as studies
from simdist._src.extras.studies.loading import load_study
from simdist._src.runs.scenario.loading import load_scenario
from simdist.errors import InputError
from tests.runs.resumed_runs import call

__all__ = ["call"]  # a fixture

SMALL = [f"--set=workload.{text}" for text in ("depth=4", "vocabulary=1024", "batch=16")]
PLAN = ["gpt2-124m", "--sites=2", "--gpus-per-site=1", "--link=2Gbit/s,5ms", "--tokens=1B", *SMALL]


@pytest.mark.slow
def test_two_commands_give_an_answer_that_a_report_and_a_plan_repeat(call, monkeypatch):
    monkeypatch.setattr(ranking, "FAMILIES", (ADAMW, MUON, ORTH_DION, FAMILIES[-1]))
    monkeypatch.setattr(contenders, "MIN_STEPS", 48)
    monkeypatch.setattr(contenders, "FEW_ROUNDS", 4)
    monkeypatch.setattr(contenders, "REACH", 1)
    status, printed, errors = call("plan", *PLAN, "--compare", "--study=study.yaml")
    assert (status, "  simdist study study.yaml" in printed.splitlines()) == (0, True), errors
    written = load_study("study.yaml")
    *_, low_rank, streaming = written.methods
    steps = {step.label: step for ladder in written.scaled_from.ladders.values() for step in ladder}
    neighbor = written.scaled_from.ladders[streaming][-1].label
    asked = []

    def choose_once(study, out, choose=studies.choose_next_methods):
        asked.append(choose(study, out))
        return [neighbor] * (neighbor not in study.methods)

    monkeypatch.setattr(studies, "choose_next_methods", choose_once)
    command = ["study", "study.yaml", "--parallel=1", "--set=base.workload.validation_batches=1"]
    status, printed, errors = call(*command)
    assert status == 0, errors
    assert (len(asked), f"Adding {neighbor}." in " ".join((printed + errors).split())) == (2, True)
    folder = Path("runs/scaled-study")
    scenario = folder / "gpt2-124m/fastest.yaml"
    *_, file, page = printed.splitlines()
    assert (file, Path(page.split()[-1]).is_file()) == (f"Scenario: {scenario}", True)
    assert "The 80% intervals include the error of that step" in " ".join(printed.split())
    assert all(f"\n{name}" in printed for name in ("AdamW ", "Orth-Dion", "Streaming Muon"))
    assert "one site alone" in printed
    assert "Streaming Muon" in (folder / "gpt2-124m/figures/paper_table.tex").read_text()

    finished = {path: path.stat().st_mtime_ns for path in folder.glob("runs/*/steps.parquet")}
    status, printed, errors = call(*command, "--json")
    assert (status, len(asked)) == (0, 3), errors
    assert finished == {path: path.stat().st_mtime_ns for path in folder.glob("runs/*/steps.parquet")}
    found = json.loads(printed)
    assert [*found["multipliers"]] == ["AdamW", "Muon", low_rank, streaming, neighbor]
    assert written.scaled_from.parameters == found["parameters"]
    assert streaming not in found["changed_methods"]

    def read_point(label):
        return next(point for point in found["plans"][label]["curve"] if point["bandwidth"] == 2e9)

    for label in found["multipliers"]:
        assert read_point(label)["step_seconds"] == pytest.approx(steps[label].step_seconds, rel=0.02)
    fastest = found["answer"]["methods"][0]
    own = found["plans"][fastest]
    step_seconds = read_point(fastest)["step_seconds"]
    tokens = 1e9 * found["multipliers"][own["method"]]["at_size"]
    assert found["answer"]["seconds"] == pytest.approx(tokens / own["global_batch"] * step_seconds)
    answer = load_scenario(str(scenario), [])
    assert simdist.plan(answer).step_seconds == pytest.approx(step_seconds)
    assert (answer.steps * own["global_batch"], answer.workload.corpus) == (pytest.approx(1e9, rel=0.01), "???")

    status, printed, errors = call("report", folder, *written.scaled_from.options, "--out=again", "--json")
    assert status == 0, errors
    assert json.loads(printed)["answer"] == found["answer"]
    status, printed, errors = call("report", folder, "--json")
    assert (status, json.loads(printed)["answer"]) == (0, found["answer"]), errors
    with pytest.raises(InputError, match="a toy's times do not rank"):
        simdist.load(folder).fastest()
