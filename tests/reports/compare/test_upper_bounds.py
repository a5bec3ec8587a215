"""A cost to a target that a curve has passed at its first point is an upper bound in every output."""

import json
import math
import re
from dataclasses import replace

import numpy as np
import pytest

import simdist
from simdist._src.reports.compare.answer import find_answer
from simdist._src.reports.compare.comparison import compare
from simdist._src.reports.compare.one_site import OneSiteTimes
from simdist._src.reports.compare.time_to_target import measure_time_to_target
from simdist._src.reports.figures.bandwidth_figures import draw_speedup, draw_time_vs_bandwidth
from simdist._src.reports.page.headline import format_headline_table, state_conclusion
from simdist._src.reports.page.html_report import build_report_data, build_tables
from simdist._src.reports.summary_tables.latex_summary import paper_table

RATES = (1e7, 1e9, 1e10)
#: AdamW reaches it after 10 steps, and Dion after 80.
TARGET = 1 + 4 * math.exp(-1.6)


@pytest.fixture
def write_pair(write_run, tmp_path):
    def write(adamw_every, dion_every, sent=1e4):
        folder = f"{adamw_every}-{dion_every}-{sent}"
        write_run(f"{folder}/a", rate=0.16, retimed=RATES, val_every=adamw_every)
        write_run(f"{folder}/b", optimizer="dion", sent=sent, retimed=RATES, val_every=dion_every)
        return tmp_path / folder

    return write


@pytest.mark.parametrize("sent", [1e4, 1e6])
@pytest.mark.parametrize("every", [(20, 2), (50, 100), (2, 100), (100, 100)])
def test_a_bound_never_beats_the_true_winner_and_makes_no_crossover(write_pair, every, sent):
    truth = compare([write_pair(1, 1, sent)], TARGET).race
    race = compare([write_pair(*every, sent)], TARGET).race
    assert bool(truth.crossovers) == (sent == 1e4)
    assert not race.crossovers
    ranking = race.rank(truth.grid)
    true_logs = truth.rank(truth.grid).values
    for at, logs in enumerate(true_logs.T):
        verdict = ranking.at(at)
        assert ranking.names[logs.argmin()] in verdict.leaders
        assert max(logs[ranking.names.index(label)] for label in verdict.leaders) - logs.min() <= verdict.regret
    lead = find_answer(race, 1e9, None).leads
    [fastest, other] = map(ranking.names.index, lead)
    ratio = np.exp(np.subtract(*truth.rank([1e9]).values[[other, fastest], 0]))
    assert lead[ranking.names[other]].low <= ratio <= lead[ranking.names[other]].high


def test_a_bound_wins_where_it_is_below_every_rival(write_pair):
    comparison = compare([write_pair(20, 2)], TARGET)
    assert [fastest.labels for fastest in comparison.ranges] == [("Dion", "AdamW"), ("AdamW",)]
    assert comparison.measure_margin(comparison.ranges[-1]) is None


def test_equal_losses_are_compared_exactly(write_run, tmp_path):
    write_run("a", val_every=100)
    write_run("b", optimizer="dion", val_every=100, sent=9e5)
    assert compare([tmp_path], TARGET).race.decide_at(1e8).leaders == ("Dion",)


def test_every_output_marks_the_bound(write_pair):
    comparison = compare([write_pair(20, 2)], TARGET)
    assert comparison.upper_bounds == ["AdamW"]
    assert state_conclusion(comparison).startswith("Below the target 1.808 at the first evaluation: AdamW.")
    assert re.search(r"AdamW .* ≤16\.20* s .*\nDion [^≤]*\n", format_headline_table(comparison))
    assert re.search(r"AdamW .*\$\\leq\$16\.2 .*\nDion [^$]*\n", paper_table(comparison))
    data = json.loads(json.dumps(build_report_data(comparison), allow_nan=False))
    assert [row["10 Mbit/s"] for row in data["times"]] == ["≤16.2", pytest.approx(80 * 0.018)]
    assert data["baseline"][0]["10 Mbit/s"] == "≤11.25"
    assert data["methods"][0]["sent per worker to 1.808"] == data["runs"][0]["sent per worker to 1.808"] == "≤2e+07"
    fastest = data["winners"][3]
    assert (fastest["ahead"], fastest["value"], fastest["lead over the next"]) == ("AdamW", "≤0.216", "≥3.70667")
    [times] = [table for table in build_tables(comparison) if table.name == "times"]
    assert "AdamW,≤16.2," in times.csv()
    assert measure_time_to_target(comparison)["seconds_to_target"]["AdamW"]["10000000"] == "≤16.2"
    [legend] = draw_time_vs_bandwidth(comparison).figure.legends
    assert [text.get_text() for text in legend.texts] == ["AdamW: at most", "Dion"]
    assert draw_speedup(comparison).figure is None


def test_one_site_names_every_method_that_may_be_fastest_there(write_pair):
    seconds = np.arange(1.0, 201)
    alone = {"AdamW": OneSiteTimes(4, 2 * seconds), "Dion": OneSiteTimes(4, seconds)}
    comparison = replace(compare([write_pair(50, 2)], TARGET), alone=alone)
    assert comparison.upper_bounds == ["AdamW", "Dion or AdamW, one site alone"]
    assert build_report_data(comparison)["one_site"]["at_most"] == pytest.approx(80)


def test_the_ratio_of_two_bounds_is_not_measured(write_pair):
    data = build_report_data(compare([write_pair(50, 100)], TARGET))
    assert data["baseline"][0]["10 Mbit/s"] == "not measured"
    assert data["winners"][1]["lead over the next"] == "not measured against AdamW"


def test_python_has_a_column_for_each_kind_of_time(write_run, tmp_path):
    write_run(val_every=20)
    frame = simdist.load(tmp_path).time_to_target([4.0, TARGET, 0.5])
    expected = [[np.nan, np.nan, 1.8], [7.2, np.nan, np.nan], [np.nan, 18, np.nan]]
    np.testing.assert_allclose(frame[["seconds", "at_least", "at_most"]], expected)
