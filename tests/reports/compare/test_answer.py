"""The answer for a link equals hand arithmetic on multipliers and planned steps, and nothing else is charged."""

import math
import re
from dataclasses import replace
from types import SimpleNamespace

import pytest

from simdist.commands import report_real_size
from simdist.files.yaml_io import parse_yaml
from simdist.reports.compare.multiplier_band import TokenMultiplier
from simdist.reports.compare.planned_studies import StudyPlan
from simdist.reports.compare.uncertainty import USUAL_STEP_DIFFERENCE
from simdist.reports.page.real_size_report import build_answer_table, format_fastest_scenario
from tests.reports.compare.test_real_size import BASELINE, build

SPREAD = math.exp(USUAL_STEP_DIFFERENCE)
#: At 1 Gbit/s, a step takes 11 s, 3 s and 3 s. A run at the multiplier 1 has 100 steps.
LINES = {"AdamW": (1, 1e10), "Local": (2, 1e9), "Sparse": (2, 1e9)}


def build_measured(local, sparse):
    multipliers = {label: TokenMultiplier(x, {0: x}, "budgets") for label, x in (("Local", local), ("Sparse", sparse))}
    if sparse == math.inf:
        multipliers["Sparse"] = replace(multipliers["Sparse"], bound="lower", limit=3.0)
    return build(LINES, {"AdamW": replace(BASELINE, by_seed={0: 1.0}), **multipliers}, {"AdamW": 6})


def test_a_winner_has_days_leads_and_the_bandwidths_between_which_it_wins():
    comparison = build_measured(0.8, 2.0)
    answer = comparison.answer
    assert answer.verdict.leaders == ("Local",)
    assert (answer.seconds, *answer.interval) == pytest.approx((240, 240 / SPREAD, 240 * SPREAD))
    assert [*answer.leads][::3] == ["Local", "AdamW"]
    assert answer.leads["AdamW"] == pytest.approx([1100 / 240 * SPREAD**power for power in (0, -1, 1)])
    assert answer.leads["AdamW alone"].factor == pytest.approx(600 / 240)
    low, high = answer.bandwidths
    assert 1 <= low / (1e9 / (6 / 0.8 / SPREAD - 2)) < 1.5
    assert 1 <= (1e10 - 0.8e9 * SPREAD) / (1.6 * SPREAD - 1) / high < 1.5
    assert answer.is_open == (False, False)
    assert comparison.to_dict()["answer"]["methods"] == ["Local"]
    days, bandwidths = comparison.describe_answer()
    assert re.findall(r"0\.\d+", days) == ["0.00278", "0.00244", "0.00316"]
    assert " is fastest from " in bandwidths


def test_a_lead_within_the_uncertainty_is_a_tie():
    comparison = build_measured(0.8, 0.85)
    assert comparison.answer.verdict == comparison.race.decide_at(1e9)
    exported = comparison.answer.to_dict()
    assert exported["methods"] == ["Local", "Sparse"]
    assert exported["tie_cost"] == pytest.approx(0.85 / 0.8 * SPREAD - 1)
    assert comparison.answer.bandwidths[0] < 1e9 < comparison.answer.bandwidths[1]
    assert "fastest or tied" in comparison.describe_answer()[1]


def test_a_method_that_misses_the_target_has_only_bounds():
    rows = {label: cells for label, *cells in build_answer_table(build_measured(0.8, math.inf)).texts}
    assert rows["Sparse"][::2] == ["over 3.00×", ">3.75×"]
    assert rows["AdamW alone"][2] == "2.50× (2.20–2.85)"
    assert rows["Local"][2] == "–"


def test_the_scenario_of_the_fastest_has_the_steps_that_it_needs():
    comparison = replace(build_measured(0.75, 2.0), scenarios={"Local": {"name": "model", "steps": 1}})
    scenario = parse_yaml(format_fastest_scenario(comparison), "fastest.yaml")
    assert (scenario["name"], scenario["label"], scenario["steps"]) == ("model", "Local", 75)


@pytest.mark.parametrize("verbose", [False, True])
def test_a_planned_study_ends_with_the_answer_the_toy_and_the_files(tmp_path, monkeypatch, capsys, verbose):
    comparison = replace(build_measured(0.8, 2.0), measured_parameters=82_000, notes=["A remark."])
    asked = []
    monkeypatch.setattr(report_real_size, "compare", lambda _: SimpleNamespace(runs=[]))
    monkeypatch.setattr(report_real_size, "compare_at_size", lambda *given, trusted: asked.extend(given) or comparison)
    monkeypatch.setattr(report_real_size, "choose_real_size_folder", lambda paths, out, name: paths[0] / name)
    monkeypatch.setattr(report_real_size, "write_real_size_report", lambda _, folder: folder / "report.html")
    cluster = {"name": "large", "workload": {"name": "teacher"}, "optimizer": {"name": "sgd", "lr": 1}}
    planned = StudyPlan(cluster=cluster, given={"accumulate": 2}, tokens=5e9)
    result = report_real_size.answer_command(planned, tmp_path, verbose)
    assert (asked[1].name, *asked[2:]) == ("large", {"accumulate": 2}, 5e9)
    printed, notes = capsys.readouterr()
    assert " ".join(printed.split()).startswith(comparison.describe_own_link()) or verbose
    assert ("2.50× (2.20–2.85)" in printed, "A remark." in notes) == (True, verbose)
    *_, toy, scenario, page = printed.splitlines()
    assert "a toy of 82k parameters" in toy
    assert (scenario, page) == (f"Scenario: {result['scenario']}", f"Report: {tmp_path / 'large/report.html'}")
    assert result["scenario"] == str(tmp_path / "large/fastest.yaml")
    assert result["figure"] == str(tmp_path / "large/figures/time_vs_bandwidth.png")
