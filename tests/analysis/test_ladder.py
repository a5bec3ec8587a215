"""The ladder's tables hold the results of the same study in one piece."""

import json

import pandas as pd
import pytest

import simdist
from analysis.findings.ladder import design, figures, outcomes, train
from simdist import Scenario, StudySettings, TuningSettings
from simdist._src.reports.compare.comparison import compare
from simdist._src.reports.compare.multiplier import TokenMultiplier
from simdist._src.reports.compare.real_size import RealSizeComparison
from simdist._src.reports.compare.token_multipliers import measure_token_multipliers
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.storage.tuning_file import read_tunings


@pytest.mark.slow
def test_training_in_parts_gives_the_trials_and_losses_of_the_whole_study(tmp_path, monkeypatch):
    base = {
        "steps": 4,
        "workload": {"name": "teacher", "batch": 2},
        "optimizer": {"name": "sgd", "lr": 0.01},
        "engine": {"name": "stacked"},
    }
    study = StudySettings(
        name="parts",
        base=Scenario.from_dict({**base, "mesh": {"replicas": 2}}),
        methods={"SGD": {"optimizer": {"name": "sgd", "lr": 0.01}}},
        tuning=TuningSettings(methods={"SGD": {"optimizer.lr": [0.001, 0.002, 0.004]}}, seeds=(100,), trials=4),
        seeds=(0,),
        budgets=(0.5, 1),
        rungs=({}, {"mesh.replicas": 4}),
    )
    runs = simdist.study(study, out=tmp_path / "whole", progress=False)

    train.train_ladder(study, tmp_path, [1, 0], ["SGD"])

    stored = train.read_rows(tmp_path / "losses.csv")
    losses = {(row["rung"], int(row["steps"])): float(row["val_loss"]) for row in stored}
    assert losses == {
        (run.folder.parents[1].name, run.settings["steps"]): run.summary["final_val_loss"] for run in runs
    }
    for rung in (tmp_path / "whole" / "rungs").iterdir():
        (record,) = read_tunings([rung])
        trials = train.read_rows(tmp_path / "trials.csv", rung=rung.name)
        expected = [(trial.changes, trial.losses[0]) for trial in record.data.methods["SGD"].trials]
        assert [(json.loads(row["settings"]), float(row["val_loss"])) for row in trials] == expected

    monkeypatch.setattr(simdist, "run", pytest.fail)
    monkeypatch.setattr(simdist, "study", pytest.fail)
    train.train_ladder(study, tmp_path, [0, 1], ["SGD"])
    assert train.read_rows(tmp_path / "losses.csv") == stored


def test_multipliers_from_the_table_equal_those_of_a_report(tmp_path):
    rates = {"baseline": 0.02, "slower": 0.015, "never": 0.001, "at once": 0.1}
    study = StudySettings(
        name="multipliers",
        base=Scenario.from_dict(
            {"steps": 4, "workload": {"name": "teacher", "batch": 32}, "optimizer": {"name": "sgd", "lr": 0.02}}
        ),
        methods={label: {"optimizer": {"name": "sgd", "lr": rate}} for label, rate in rates.items()},
        seeds=(0,),
        budgets=(0.5, 1, 2),
    )
    runs = simdist.study(study, out=tmp_path, progress=False)
    rows = [(run.settings["label"], 0, run.settings["steps"], run.summary["final_val_loss"]) for run in runs]
    losses = pd.DataFrame(sorted(rows), columns=["method", "seed", "steps", "val_loss"])
    expected = measure_token_multipliers(compare([tmp_path]))

    found = outcomes.measure_multipliers(losses, study)

    assert [multiplier.bound for multiplier in found.values()] == [None, "lower", "upper"]
    for label, multiplier in found.items():
        assert multiplier.text == expected[label].text
        assert multiplier.by_seed == pytest.approx(expected[label].by_seed)
    assert outcomes.measure_multipliers(losses, study.model_copy(update={"seeds": (0, 1)})) == {}


@pytest.mark.slow
def test_the_finding_quotes_the_stored_multipliers():
    losses = pd.read_csv(outcomes.HERE / "losses.csv")
    rungs = [f"width={width},hidden={3 * width}" for width in design.WIDTHS]
    rungs += [f"{rungs[1]},replicas={sites}" for sites in design.SITES]
    measured = [outcomes.measure_multipliers(losses[losses.rung == rung], design.study()) for rung in rungs]
    page = (outcomes.HERE.parents[2] / "docs" / "findings" / "ladder.md").read_text("utf-8")
    for label in design.REGISTERED_BANDS:
        cells = [own[label].text.removesuffix("×") for own in measured]
        assert f"| {label} | {' | '.join(cells)} |" in page


def test_deficits_are_paired_by_seed():
    muon = {"1-bit Muon": TokenMultiplier(1.0, {1: 2.0, 0: 0.5})}
    orth_dion = {"4-bit Orth-Dion": TokenMultiplier(1.0, {0: 1.0, 1: 0.5})}
    assert outcomes.measure_deficits(muon | orth_dion) == [2.0, 0.25]
    assert outcomes.measure_deficits(muon) == outcomes.measure_deficits(orth_dion) == []


@pytest.mark.parametrize(
    ("largest", "trend"), [([1, 2], "shrinks"), ([1, 3], "neither"), ([4, 6], "neither"), ([5, 6], "grows")]
)
def test_a_trend_needs_all_seeds_on_one_side(largest, trend):
    assert outcomes.describe_trend([3, 4], largest).startswith(trend)


@pytest.mark.parametrize(
    ("value", "bound", "holds"), [(0.9, None, False), (1.2, None, True), (1.5, None, False), (1.2, "upper", False)]
)
def test_a_band_holds_if_it_contains_a_measured_multiplier(value, bound, holds):
    assert outcomes.check_bands({"16-bit DiLoCo": TokenMultiplier(value, bound=bound)}) == {"16-bit DiLoCo": holds}


@pytest.mark.slow
def test_plans_take_the_largest_finished_rung_with_their_sites(monkeypatch):
    study = design.study()
    study = study.model_copy(update={"methods": dict([*study.methods.items()][:3]), "tuning": None, "seeds": (0,)})
    needed = {
        "width=20,hidden=60": [1, 1, 1],
        "width=40,hidden=120": [1, 1, 1.5],
        "width=40,hidden=120,replicas=4": [1, 1, 0.75],
        "width=80,hidden=240": [1, 1],
    }
    rows = [
        (rung, label, 0, 100 * budget, 3 + multiplier - budget)
        for rung, own in needed.items()
        for label, multiplier in zip(study.methods, own, strict=False)
        for budget in study.budgets
    ]
    planned = {}

    def record_methods(cluster, methods, multipliers):
        planned.update(methods)
        return RealSizeComparison({}, multipliers, "model", 1, 1, "tokens", 1)

    monkeypatch.setattr(figures, "compare_plans", record_methods)
    rungs = figures.measure_rungs(pd.DataFrame(rows, columns=["rung", "method", "seed", "steps", "val_loss"]), study)
    two, four = (figures.plan_methods(rungs, study, override(study.base, {"mesh.replicas": n})) for n in (2, 4))

    assert [rung.parameters for rung in rungs] == [20_740, 62_280, 62_280, 207_760]
    assert two.measured_parameters == 62_280
    assert [one.multipliers["4-bit Orth-Dion"].value for one in (two, four)] == pytest.approx([1.5, 0.75])
    assert (two.smaller["4-bit Orth-Dion"].parameters, four.smaller) == (20_740, {})
    assert len({one.kind for one in two.multipliers.values()}) == 3
    assert planned["4-bit Orth-Dion"]["optimizer"]["rank_fraction"] == 1 / 4
    assert {method["accumulate"] for method in planned.values()} == {1}
