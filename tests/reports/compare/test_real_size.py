"""The verdicts at real size follow from the planned steps, the expected multipliers and their intervals."""

import json
import math
import random
from dataclasses import replace
from itertools import permutations

import pytest

from simdist._src.reports.compare.extrapolation import FITTED, QUANTILE
from simdist._src.reports.compare.multiplier import MethodKind, TokenMultiplier
from simdist._src.reports.compare.real_size import Choice, RealSizeComparison
from simdist._src.reports.figures.real_size import plot_real_size
from simdist._src.runs.storage.labels import rate_label

RATES = [10.0**power for power in range(7, 12)]
BASELINE = TokenMultiplier(1.0, source="budgets", is_baseline=True)
TOY = 10**5
PAIRS = [*permutations("ABC", 2)]


def build(lines, multipliers, alone=None):
    """Build a comparison from method -> (seconds of compute, bits per step), and method -> seconds on one site."""
    curves = {label: {rate: fixed + bits / rate for rate in RATES} for label, (fixed, bits) in lines.items()}
    choices = {label: Choice(label, curve, 10) for label, curve in curves.items()}
    for method, seconds in (alone or {}).items():
        choices[f"{method} alone"] = Choice(method, dict.fromkeys(RATES, seconds), 10, is_one_site=True)
    return RealSizeComparison(choices, multipliers, "model", 10**9, 1000.0, "tokens", 1e9)


def list_fastest(comparison):
    return [one.labels for one in comparison.ranges]


def measure(label, value, parameters=TOY):
    """Return the multiplier of a method with its own optimizer, on which two seeds agree. The baseline is A."""
    by_seed = dict.fromkeys(range(2), value)
    return TokenMultiplier(value, by_seed, "budgets", None, None, label == "A", 0, parameters, MethodKind((label,)))


@pytest.mark.parametrize("seed", range(12))
def test_days_leads_and_ties_equal_a_direct_calculation(seed):
    rng = random.Random(seed)
    lines = {label: (rng.uniform(1, 3), 10 ** rng.uniform(7, 10)) for label in "ABC"}
    values = {"A": 1.0} | {label: rng.uniform(0.5, 2) for label in "BC"}
    size = round(10 ** rng.uniform(5, 8.5))
    comparison = build(lines, {label: measure(label, value, size) for label, value in values.items()})
    power = FITTED.find_power(size, 1e9)

    def count_seconds(label, rate):
        return 100 * values[label] ** power * (lines[label][0] + lines[label][1] / rate)

    def find_spread(label, other):
        deviation = math.hypot(FITTED.optimizer_error, FITTED.relative_error * math.log(values[label] / values[other]))
        return 1 if label == other else math.exp(QUANTILE * deviation * math.sqrt(math.log(1e9 / size)))

    for rate in RATES:
        ratios = {(one, other): count_seconds(one, rate) / count_seconds(other, rate) for one, other in PAIRS}
        beaten = {one for (one, other), ratio in ratios.items() if ratio > find_spread(one, other)}
        answer = replace(comparison, bandwidth=rate).answer
        assert {*answer.verdict.leaders} == {*values} - beaten
        seconds = count_seconds(answer.fastest, rate)
        spread = find_spread(answer.fastest, "A")
        assert (answer.seconds, *answer.interval) == pytest.approx((seconds, seconds / spread, seconds * spread))
        for label, lead in answer.leads.items():
            factor = count_seconds(label, rate) / seconds
            spread = find_spread(label, answer.fastest)
            assert lead[:3] == pytest.approx((factor, factor / spread, factor * spread))
    assert answer.coverage == 0.8


def test_a_crossover_has_the_interval_of_the_step_to_real_size():
    comparison = build({"A": (1, 1e9), "B": (2, 0)}, {"A": measure("A", 1), "B": measure("B", 1.2)})
    [crossover] = comparison.race.crossovers
    low, high = comparison.find_interval("B")
    expected = [1e9 / (2 * multiplier - 1) for multiplier in (high, comparison.expected["B"].value, low)]
    assert [crossover.low, crossover.rate, crossover.high] == pytest.approx(expected, rel=0.1)
    exported = comparison.to_dict()["multipliers"]["B"]
    assert (exported["value"], exported["interval_at_size"]) == (1.2, [low, high])
    assert exported["at_size"] == pytest.approx(1.2 ** FITTED.find_power(TOY, 1e9))


def test_the_conclusion_says_how_the_multipliers_were_carried_over():
    lines = {"A": (9, 0), "B": (1, 0)}
    toy = build(lines, {"A": measure("A", 1), "B": measure("B", 1.2)})
    power = f"power of {FITTED.find_power(TOY, 1e9):.2f}. The 80% intervals"
    assert all(part in toy.conclusion for part in ("at 100k parameters, and model has 1B.", power, "study measured"))
    assert " if " not in toy.conclusion
    assert "ladder" not in toy.extrapolation
    assert "ladder" in replace(toy, smaller={"A": measure("A", 1, 1000)}).extrapolation
    real = build(lines, {"A": measure("A", 1, 10**9), "B": measure("B", 1.2, 10**9)})
    assert real.extrapolation == "Token multipliers were measured at 1B parameters, the size of model."
    given = replace(toy, multipliers={**toy.multipliers, "B": TokenMultiplier(1.2)})
    assert "B is fastest, if the token multipliers hold." in given.conclusion
    assert "if the assumed bytes hold" in replace(toy, assumed_traffic={"A": ["rank"]}).conclusion


def test_a_method_on_one_site_shares_its_multiplier():
    comparison = build({"A": (9, 1e9), "B": (1, 1e9)}, {"A": BASELINE, "B": TokenMultiplier(0.5)}, {"B": 2})
    assert list_fastest(comparison) == [("B alone",), ("B",)]
    assert comparison.ranges[0].high == pytest.approx(1e9)


def test_methods_on_one_site_tie_like_any_others():
    lines = {"A": (9, 1e9), "B": (1.9, 1e9), "C": (9, 1e9)}
    multipliers = {"A": measure("A", 1), "B": measure("B", 0.98), "C": measure("C", 1.01)}
    comparison = build(lines, multipliers, {"A": 2, "B": 2, "C": 8})
    slow, *_, fast = comparison.ranges
    assert (slow.labels, slow.names[0]) == (("B alone", "A alone"), "one site alone: 2 methods tie")
    assert (fast.labels, fast.names[0]) == (("B", "A alone"), "tie: B or one site")
    assert [*comparison.time_curves] == ["A", "B", "C", "B alone"]
    assert "C alone" not in comparison.answer.leads


def test_a_changed_method_on_one_site_does_not_hide_another():
    multipliers = {"A": BASELINE, "B": TokenMultiplier(0.5)}
    comparison = build({"A": (1, 1e9), "B": (1, 1e9)}, multipliers, {"A": 2, "B": 2})
    assert comparison.ranges[0].labels[0] == "B alone"
    assert replace(comparison, fixed_settings={"B": ["rank"]}).ranges[0].labels[0] == "A alone"


@pytest.mark.parametrize(
    ("bandwidth", "expected"),
    [
        (1e8, "B on one site alone is fastest for model{}: 100s, against 9.17 minutes for B."),
        (1e10, "B is fastest for model{}: 55s, against 100s for B on one site alone."),
        (1e9, "B and B on one site alone tie for model{}: 100s, against 16.7 minutes for A; either is at most 1%"),
    ],
)
def test_the_conclusion_begins_with_the_fastest_on_the_own_link(bandwidth, expected):
    comparison = build({"A": (9, 1e9), "B": (1, 1e9)}, {"A": BASELINE, "B": TokenMultiplier(0.5)}, {"B": 2})
    tokens, first_line, *_ = replace(comparison, bandwidth=bandwidth).conclusion.splitlines()
    assert "given multipliers" in tokens
    expected = expected.format(", if the token multipliers hold")
    assert first_line.startswith(f"At {rate_label(bandwidth)} and 10 tokens per step, {expected}")


def test_an_upper_bound_gives_the_most_time():
    upper = TokenMultiplier(0.5, bound="upper", limit=0.5)
    comparison = build({"A": (1, 1e9), "B": (1.5, 0)}, {"A": BASELINE, "B": upper})
    assert "at most 75s, against 3.33 minutes" in comparison.describe_own_link()


def test_a_tie_is_not_called_a_win():
    comparison = build({"A": (1, 0), "B": (1, 0)}, {"A": BASELINE, "B": TokenMultiplier(1.0)})
    [fastest] = comparison.ranges
    assert comparison.describe_range(fastest) == ("A and B", "tie; either is at most 1% slower than the best.")


@pytest.mark.parametrize(("by_seed", "leaders"), [([0.79, 0.8, 0.81], ("B",)), ([0.6, 0.8, 1.067], ("B", "A"))])
def test_the_seeds_of_the_multipliers_decide_whether_plans_tie(by_seed, leaders):
    baseline = replace(BASELINE, by_seed=dict.fromkeys(range(3), 1.0))
    measured = TokenMultiplier(0.8, dict(enumerate(by_seed)), "budgets")
    [fastest] = build({"A": (1, 0), "B": (1, 0)}, {"A": baseline, "B": measured}).ranges
    assert fastest.labels == leaders


def test_bounds_and_fixed_sizes_prevent_a_winner():
    lines = {"A": (1, 0), "B": (9, 0)}
    plain = build(lines, {"A": BASELINE, "B": TokenMultiplier(0.5)})
    assert list_fastest(plain) == [("A",)]
    for change in ({"fixed_settings": {"A": ["optimizer.rank=4"]}}, {"dropped_settings": {"A": ["workload.dropout"]}}):
        changed = replace(plain, **change)
        assert list_fastest(changed) == [("B",)]
        assert "no winner for model: A needs at least 100s, but" in changed.describe_own_link()
        assert "B is fastest of those whose tokens are known; A may be faster." in changed.conclusion
    missed = build(
        {"A": (9, 0), "B": (1, 0)}, {"A": BASELINE, "B": TokenMultiplier(math.inf, bound="lower", limit=2.0)}
    )
    assert [(one.labels, one.undecided) for one in missed.ranges] == [(("A",), ("B",))]
    assert json.loads(json.dumps(missed.to_dict(), allow_nan=False))["multipliers"]["B"]["value"] is None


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
