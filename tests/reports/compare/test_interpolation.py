"""A refined curve locates every crossover, and extends to other links without a jump or a fall."""

import numpy as np
import pytest

from simdist._src.reports.compare.interpolation import MAX_ADDED_RATES, interpolate_seconds, refine_curve
from simdist._src.reports.compare.link_map import extend_curve
from simdist._src.reports.compare.link_surface import build_terms
from simdist._src.reports.compare.verdict import RESOLUTION

RATES = (1e7, 1e8, 1e9, 1e10)
OWN = 1e-3


def draw_time(seed):
    """Return the least of two convex times, as with ``overlap.buckets: auto``, as a function of the link."""
    chains = np.random.default_rng(seed).uniform(size=(2, 3, 3)) ** 2 * [1, 1e9, 300]
    return lambda rate, latency=OWN: np.min([(build_terms(rate, latency) @ own.T).max(axis=-1) for own in chains], 0)


@pytest.mark.parametrize("seed", range(10))
def test_a_refined_curve_is_accurate_at_every_bandwidth(seed):
    seconds = draw_time(seed)
    curve = refine_curve({rate: seconds(rate) for rate in RATES}, seconds)
    assert len(curve) < len(RATES) + MAX_ADDED_RATES
    rates = np.geomspace(RATES[0], RATES[-1], 500)
    assert interpolate_seconds(curve, rates) == pytest.approx(seconds(rates), rel=RESOLUTION)


@pytest.mark.parametrize("error", [0.98, 1.02])
@pytest.mark.parametrize("seed", range(5))
def test_an_extended_curve_is_accurate_and_never_faster_on_a_worse_link(seed, error):
    seconds = draw_time(seed)
    curve = refine_curve({rate: seconds(rate) for rate in RATES}, seconds)
    rates = np.union1d(np.geomspace(1e6, 1e11, 200), np.outer(RATES, [0.999, 1, 1.001]))
    latencies = OWN * np.array([0, 0.1, 0.99, 0.999, 1, 1.001, 1.01, 10])[:, None]
    exact = seconds(rates, latencies)
    extended, _ = extend_curve(curve, OWN, (0, 1), error * exact, rates, latencies)
    assert extended == pytest.approx(exact, rel=0.0201)
    assert np.diff(extended, axis=0).min() > -1e-12
    assert np.diff(extended, axis=1).max() < 1e-12
    inside = (RATES[0] <= rates) & (rates <= RATES[-1])
    assert extended[4, inside] == pytest.approx(interpolate_seconds(curve, rates[inside]))
    assert extended[3, inside] == pytest.approx(extended[5, inside], rel=0.0021)


def test_a_curve_does_not_bound_the_times_beyond_a_jump():
    latencies = np.array([0.5, 0.8, 1.0, 1.25, 2.0])
    fitted = np.array([0.1, 0.1, np.nan, 10.0, 10.0])
    extended, _ = extend_curve({1e9: 1.0}, 1.0, (0.6, 1.5), fitted, np.array(1e9), latencies)
    assert extended.tolist() == [0.1, 0.8, 1.0, 1.25, 10.0]
