"""A range has a winner only if it wins across the sensitivity bands; elsewhere the deciding multiplier is right."""

import json
import math
import random
from dataclasses import replace

import numpy as np
import pytest

from simdist.reports.compare.interpolation import interpolate_seconds
from simdist.reports.compare.multiplier_band import TokenMultiplier, Trend
from simdist.reports.compare.real_size import Choice, RealSizeComparison
from simdist.reports.figures.real_size import plot_real_size
from simdist.storage.labels import rate_label

RATES = [10.0**power for power in range(7, 12)]
BASELINE = TokenMultiplier(1.0, source="budgets", is_baseline=True)


def build(lines, multipliers, alone=None):
    """Build a comparison from method -> (seconds of compute, bits per step), and method -> seconds on one site."""
    curves = {label: {rate: fixed + bits / rate for rate in RATES} for label, (fixed, bits) in lines.items()}
    choices = {label: Choice(label, curve, 10) for label, curve in curves.items()}
    for method, seconds in (alone or {}).items():
        choices[f"{method} alone"] = Choice(method, dict.fromkeys(RATES, seconds), 10, is_one_site=True)
    return RealSizeComparison(choices, multipliers, "model", 10**9, 1000.0, "tokens", 1e9, measured_parameters=10**5)


def list_verdicts(comparison):
    return [(one.range.labels[0], one.decider and one.decider.rival) for one in comparison.outcomes]


@pytest.mark.parametrize("seed", range(12))
def test_winners_and_deciding_multipliers_equal_a_direct_calculation(seed):
    rng = random.Random(seed)
    lines = {label: (rng.uniform(1, 3), 10 ** rng.uniform(7, 10)) for label in "ABC"}
    multipliers = {"A": BASELINE} | {label: TokenMultiplier(rng.uniform(0.5, 2)) for label in "BC"}
    comparison = build(lines, multipliers, {label: 2 * lines[label][0] for label in "AB"})
    choices = comparison.choices

    def step(label, rate):
        return interpolate_seconds(choices[label].step_seconds, [rate])[0]

    outcomes = comparison.outcomes
    assert [one.range.low for one in outcomes] + [RATES[-1]] == [RATES[0]] + [one.range.high for one in outcomes]
    for fastest, _, decider in outcomes:
        leader = fastest.labels[0]
        own = multipliers[choices[leader].method]
        others = {
            label: multipliers[one.method] for label, one in choices.items() if one.method != choices[leader].method
        }
        for rate in np.geomspace(fastest.low, fastest.high, 5)[1:-1]:
            assert leader == min(choices, key=lambda one: step(one, rate) * multipliers[choices[one].method].value)
            wins = all(step(leader, rate) * own.band[1] < step(one, rate) * x.band[0] for one, x in others.items())
            assert wins == (decider is None)
        if decider:
            assert decider.limit * step(leader, decider.bandwidth) == pytest.approx(
                step(decider.rival, decider.bandwidth)
            )
            assert decider.limit * others[decider.rival].band[0] < own.band[1]


def test_a_method_on_one_site_shares_its_multiplier():
    comparison = build({"A": (9, 1e9), "B": (1, 1e9)}, {"A": BASELINE, "B": TokenMultiplier(0.5)}, {"B": 2})
    assert list_verdicts(comparison) == [("B alone", None), ("B", None)]
    assert comparison.ranges[0].high == pytest.approx(1e9)


def test_a_changed_method_on_one_site_does_not_hide_another():
    multipliers = {"A": BASELINE, "B": TokenMultiplier(0.5)}
    comparison = build({"A": (1, 1e9), "B": (1, 1e9)}, multipliers, {"A": 2, "B": 2})
    assert comparison.ranges[0].labels[0] == "B alone"
    assert replace(comparison, fixed_settings={"B": ["rank"]}).ranges[0].labels[0] == "A alone"


@pytest.mark.parametrize(
    ("bandwidth", "expected"),
    [
        (1e8, "B on one site alone is fastest for model: 100s, against 9.17 minutes for B."),
        (1e10, "B is fastest for model: 55s, against 100s for B on one site alone."),
        (
            1e9,
            "B and B on one site alone tie for model: 100s, against 16.7 minutes for A; either costs at most 1% more.",
        ),
    ],
)
def test_the_conclusion_begins_with_the_fastest_on_the_own_link(bandwidth, expected):
    comparison = build({"A": (9, 1e9), "B": (1, 1e9)}, {"A": BASELINE, "B": TokenMultiplier(0.5)}, {"B": 2})
    tokens, first_line, *_ = replace(comparison, bandwidth=bandwidth).conclusion.splitlines()
    assert "given multipliers" in tokens
    assert first_line == f"At {rate_label(bandwidth)} and 10 tokens per step, {expected}"


def test_the_fastest_on_the_own_link_is_qualified_only_where_the_bands_do_not_decide():
    multipliers = {"A": BASELINE, "B": TokenMultiplier(0.5)}
    comparison = build({"A": (1, 1e9), "B": (1.5, 0)}, multipliers)
    assert list_verdicts(comparison) == [("B", None), ("B", "A")]
    assert " if " not in replace(comparison, bandwidth=1e8).describe_own_link()
    assert " if " in replace(comparison, bandwidth=1e11).describe_own_link()
    upper = replace(comparison, multipliers=multipliers | {"B": TokenMultiplier(0.5, bound="upper", limit=0.5)})
    assert "at most 75s, against 3.33 minutes" in upper.describe_own_link()


def test_the_deciding_multiplier_is_stated_with_the_measured_one():
    measured = TokenMultiplier(1.24, source="budgets")
    comparison = build({"A": (1.3, 0), "B": (1, 0)}, {"A": BASELINE, "B": measured})
    assert list_verdicts(comparison) == [("B", "A")]
    assert all(
        part in comparison.conclusion for part in ("1 Gbit/s, A would", "below 0.954×; it has 1.00×", "10,000 times")
    )
    assert "measured" in comparison.token_note
    assert "confidence" not in comparison.conclusion


def test_a_tie_is_not_called_a_win():
    comparison = build({"A": (1, 0), "B": (1, 0)}, {"A": BASELINE, "B": TokenMultiplier(1.0)})
    [outcome] = comparison.outcomes
    assert comparison.describe_outcome(outcome) == ("A and B", "tie; either costs at most 1% more.")


@pytest.mark.parametrize(("by_seed", "leaders"), [([0.79, 0.8, 0.81], ("B",)), ([0.6, 0.8, 1.067], ("B", "A"))])
def test_the_seeds_of_the_multipliers_decide_whether_plans_tie(by_seed, leaders):
    baseline = replace(BASELINE, by_seed=dict.fromkeys(range(3), 1.0))
    measured = TokenMultiplier(0.8, dict(enumerate(by_seed)), "budgets")
    [fastest] = build({"A": (1, 0), "B": (1, 0)}, {"A": baseline, "B": measured}).ranges
    assert fastest.labels == leaders


def test_bounds_and_fixed_sizes_prevent_a_winner():
    lines = {"A": (1, 0), "B": (9, 0)}
    plain = build(lines, {"A": BASELINE, "B": TokenMultiplier(0.5)})
    assert list_verdicts(plain) == [("A", None)]
    for change in ({"fixed_settings": {"A": ["optimizer.rank=4"]}}, {"dropped_settings": {"A": ["workload.dropout"]}}):
        changed = replace(plain, **change)
        assert list_verdicts(changed) == [("B", "A")]
        assert "no winner for model: A needs at least 100s, but" in changed.describe_own_link()
        assert "B is fastest of those whose tokens are known; A may be faster." in changed.conclusion
    upper = TokenMultiplier(0.5, bound="upper", limit=0.5)
    assert list_verdicts(build(lines, {"A": BASELINE, "B": upper})) == [("A", "B")]
    missed = build(
        {"A": (9, 0), "B": (1, 0)}, {"A": BASELINE, "B": TokenMultiplier(math.inf, bound="lower", limit=2.0)}
    )
    assert list_verdicts(missed) == [("A", "B")]
    assert json.loads(json.dumps(missed.to_dict(), allow_nan=False))["multipliers"]["B"]["value"] is None


@pytest.mark.parametrize(
    ("method", "is_rising", "rival"), [("B", True, "A"), ("B", False, None), ("C", True, None), ("C", False, "C")]
)
def test_a_trend_that_could_reverse_the_verdict_prevents_a_winner(method, is_rising, rival):
    multipliers = {"A": BASELINE, "B": TokenMultiplier(1.0), "C": TokenMultiplier(1.0)}
    comparison = build({"A": (2, 0), "B": (1, 0), "C": (3, 0)}, multipliers)
    comparison = replace(comparison, trends={method: Trend(1000, TokenMultiplier(1.234), is_rising)})
    assert list_verdicts(comparison) == [("B", rival)]
    assert "1.23×" in comparison.conclusion.splitlines()[1]


def test_the_figure_of_many_methods_keeps_the_baseline_and_each_winner():
    lines = {"Base": (50, 0), "Thrifty": (40, 0), "Its twin": (40, 0), **{f"M{at}": (1 + at, 1e9) for at in range(11)}}
    multipliers = dict.fromkeys(lines, TokenMultiplier(1.0)) | {"Base": BASELINE}
    [axes] = plot_real_size(build(lines, multipliers)).axes
    drawn = [line.get_label() for line in axes.lines if line.get_label() in lines]
    assert drawn == ["Base", "Thrifty", *(f"M{at}" for at in range(8))]
    [legend] = axes.figure.legends
    assert (legend.get_texts()[-1].get_text(), legend.legend_handles[-1].get_visible()) == (
        "4 more in the table",
        False,
    )


def test_the_figure_begins_where_a_curve_enters_it():
    [axes] = plot_real_size(build({"A": (1, 1e11)}, {"A": BASELINE}, {"A": 2})).axes
    seconds_at_top = axes.get_ylim()[1] * 86400 / 100  # per step: there are 1,000 tokens in batches of 10
    enters = 1e11 / (seconds_at_top - 1)
    assert axes.get_xlim()[0] == pytest.approx(enters, rel=0.2)
    assert min(one.get_x() for one in axes.patches if one.get_gid() == "range") == pytest.approx(enters, rel=0.2)
