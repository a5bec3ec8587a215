"""The multipliers at real size and their intervals equal a calculation by hand."""

import math
from dataclasses import replace

import pytest

from simdist._src.reports.compare import extrapolation
from simdist._src.reports.compare.extrapolation import Extrapolation, extrapolate, measure_uncertainty_at_size
from simdist._src.reports.compare.multiplier import MethodKind, TokenMultiplier
from simdist._src.reports.compare.uncertainty import MID_SCHEDULE_ERROR, USUAL_STEP_DIFFERENCE

#: The normal distribution's quantiles at 90% and 97.5%, and Student's at 90% for three seeds.
Z80, Z95, T80 = 1.2815516, 1.9599640, 1.8856181
REAL = 16 * 10**6
PLAIN = MethodKind(("adamw",), ("every_step",))


@pytest.fixture(autouse=True)
def constants(monkeypatch):
    monkeypatch.setattr(extrapolation, "FITTED", Extrapolation(10**6, 0.25, 0.03, 0.04, 0.1))


def measure(*seeds, parameters=1000, **fields):
    value = math.prod(seeds) ** (1 / len(seeds))
    fields = {"source": "budgets", "kind": PLAIN, **fields}
    return TokenMultiplier(value, dict(enumerate(seeds)), parameters=parameters, **fields)


def test_the_interval_of_two_methods_does_not_depend_on_the_others():
    baseline = measure(1.0, 1.0, is_baseline=True)
    methods = {"base": baseline, "twin": replace(baseline, is_baseline=False), "own": measure(1.2, 1.3)}
    whole = measure_uncertainty_at_size(methods, REAL, {})
    assert whole.between("base", "own") == whole.between("twin", "own") == find_half_width(methods["own"])


def find_half_width(method, smaller=None):
    """Return the half-width between a method and a baseline that has the same seeds and size."""
    baseline = measure(*[1.0] * max(1, len(method.by_seed)), parameters=method.parameters, is_baseline=True)
    earlier = {"base": replace(baseline, parameters=smaller.parameters), "own": smaller} if smaller else {}
    uncertainty = measure_uncertainty_at_size({"base": baseline, "own": method}, REAL, earlier)
    assert uncertainty.between("base", "own") == uncertainty.between("own", "base")
    return uncertainty.between("base", "own")


@pytest.mark.parametrize(
    ("measured", "real", "expected"),
    [(1000, REAL, 2), (1000, 400_000, 4), (REAL / 4, 4 * REAL, 2), (REAL, 1000, 4), (None, REAL, 4)],
)
def test_a_multiplier_shrinks_beyond_the_onset_and_its_own_size(measured, real, expected):
    assert extrapolate(measure(4.0, parameters=measured), real).value == pytest.approx(expected)


def test_seeds_and_bounds_are_carried_over_like_the_value():
    upper = extrapolate(measure(0.25, 0.04, bound="upper", limit=0.01, overshoot=0.6), REAL)
    assert (*upper.by_seed.values(), upper.limit, upper.overshoot) == pytest.approx((0.5, 0.2, 0.1, 0.3))
    assert extrapolate(measure(math.inf, bound="lower", limit=4.0), REAL).text == "over 2.00×"
    assert extrapolate(measure(4.0), None).value == 4


@pytest.mark.parametrize(
    ("kind", "variance"),
    [
        (PLAIN, 0),
        (PLAIN._replace(optimizer=("muon",)), 0.03**2),
        (PLAIN._replace(exchange=("diloco",)), 0.04**2),
        (MethodKind(("muon",), ("diloco",)), 0.05**2),
    ],
)
@pytest.mark.parametrize("size", [1000, 10**7, 10**8])
def test_the_error_grows_with_each_difference_and_with_the_ratio_of_sizes(kind, variance, size):
    expected = Z80 * math.sqrt((variance + 0.02**2) * abs(math.log(REAL / size)))
    assert find_half_width(measure(*[math.exp(0.2)] * 2, parameters=size, kind=kind)) == pytest.approx(expected)


def test_the_noise_of_seeds_and_curves_has_the_same_coverage():
    seeds = math.exp(-0.2), 1.0, math.exp(0.2)
    assert find_half_width(measure(*seeds)) == pytest.approx(T80 * 0.1 / math.sqrt(3))
    assert find_half_width(measure(2.0, parameters=REAL)) == USUAL_STEP_DIFFERENCE
    curves = measure(2.0, 2.0, parameters=REAL, source="curves")
    assert find_half_width(curves) == pytest.approx(MID_SCHEDULE_ERROR * Z80 / Z95)
    both = math.hypot(USUAL_STEP_DIFFERENCE, Z80 * 0.1 * math.sqrt(math.log(REAL / 1000)))
    assert find_half_width(measure(math.e)) == pytest.approx(both)


@pytest.mark.parametrize(
    ("seeds", "size", "coverage"), [(1, 1000, 0.8), (2, REAL, 0.8), (1, REAL, None), (1, None, None)]
)
def test_the_noise_of_one_seed_alone_names_no_coverage(seeds, size, coverage):
    multipliers = {"base": measure(*[1.0] * seeds, parameters=size, is_baseline=True)}
    assert measure_uncertainty_at_size(multipliers, REAL).coverage == coverage


def test_methods_with_equal_losses_stay_equal():
    assert find_half_width(measure(1.0, 1.0, kind=MethodKind(("copy",)))) == 0


def test_a_given_multiplier_is_as_certain_as_the_baseline():
    measured = {"base": measure(1.0, 1.0, is_baseline=True), "own": measure(2.0, 2.0, kind=MethodKind(("muon",)))}
    uncertainty = measure_uncertainty_at_size(measured | {"given": TokenMultiplier(9.0)}, REAL)
    assert uncertainty.between("given", "base") == USUAL_STEP_DIFFERENCE
    expected = math.hypot(USUAL_STEP_DIFFERENCE, uncertainty.between("base", "own"))
    assert uncertainty.between("given", "own") == pytest.approx(expected)


@pytest.mark.parametrize("direction", [1, -1])
def test_a_drift_on_a_ladder_widens_the_interval(direction):
    largest = measure(math.exp(0.1), parameters=REAL // 2)
    power = (1 / 8) ** 0.25
    plain = find_half_width(largest)
    assert find_half_width(largest, measure(math.exp(0.1 / power))) == plain
    drifted = measure(math.exp((0.1 + direction * (0.6 + USUAL_STEP_DIFFERENCE)) / power))
    step = Z80 * 0.6 * math.sqrt(math.log(2) / math.log(REAL / 2 / 1000))
    assert find_half_width(largest, drifted) == pytest.approx(math.hypot(USUAL_STEP_DIFFERENCE, step))


@pytest.mark.parametrize(
    ("changes", "differs"),
    [
        ({"optimizer": {"name": "adamw", "lr": 1}, "schedule": {"name": "diloco", "momentum": 1}}, (False, False)),
        ({"optimizer": {"name": "adamw", "rank": 4}}, (False, False)),
        ({"schedule": {"name": "diloco", "every": 9}}, (False, True)),
        ({"wire": {"grads": "bf16", "params": None}, "compression": {"replicas": None}}, (False, False)),
        ({"optimizer": {"name": "muon"}}, (True, False)),
        ({"schedule": {"name": "local_sgd"}}, (False, True)),
        ({"compression": {"replicas": {"groups": {"matrix": {"name": "powersgd"}}}}}, (False, True)),
        ({"wire": {"grads": "int8"}}, (False, True)),
    ],
)
def test_a_kind_has_the_optimizers_names_and_the_untuned_settings_of_the_exchange(changes, differs):
    scenario = {"optimizer": {"name": "adamw"}, "schedule": {"name": "diloco"}}
    plain = MethodKind.read(scenario)
    changed = MethodKind.read(scenario | changes)
    assert (plain.optimizer != changed.optimizer, plain.exchange != changed.exchange) == differs
