"""Log-normal sampling is accurate to a few ULPs and bitwise deterministic across processors."""

from __future__ import annotations

import math
import statistics
import sys

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from simdist._src.clock.network.lognormal import exp, log, lognormal, normal_quantile
from tests.processors import OLD, begin, printed

DRAWS = """
import hashlib, math, sys
import numpy as np
from simdist._src.clock.network.lognormal import exp, log, lognormal
from simdist._src.clock.network.bandwidth_variation import Jitter
from simdist._src.clock.timing.compute.stragglers import Lognormal

places = np.random.default_rng(0).random(100_000)
slowness = Lognormal(sigma=0.5).slowness(1000)
jitter = Jitter(sigma=0.5, every=1).build_variation(1000)
numbers = {
    "library": [math.exp(place) for place in places],
    "exp": exp(places),
    "log": log(places),
    "lognormal": lognormal(np.random.default_rng(1), 0.5, 100_000),
    "stragglers": [slowness(step) for step in range(100)],
    "jitter": [jitter.factors(step + 0.5) for step in range(100)],
}
print(*(hashlib.sha256(np.array(found).tobytes()).hexdigest() for found in numbers.values()))
"""


def units(found: float, expected: float) -> float:
    """Distance in units of the last place of ``expected``."""
    return abs(found - expected) / math.ulp(expected)


@pytest.mark.slow
def test_draws_are_the_same_bits_on_another_processor() -> None:
    here, there = begin(DRAWS), begin(DRAWS, switches=OLD)
    library, *ours = printed(here).split()
    elsewhere, *theirs = printed(there).split()
    assert ours == theirs
    if sys.platform == "linux" and "FMA3" in np.show_config(mode="dicts")["SIMD Extensions"].get("found", []):
        assert library != elsewhere, "the switches change what the C library rounds, so that there is something to see"


@pytest.mark.slow
@pytest.mark.external
@given(st.floats(-700, 700))
def test_exp_is_within_two_units_of_the_c_library(x: float) -> None:
    assert units(float(exp(np.array([x]))[0]), math.exp(x)) <= 2


@pytest.mark.slow
@pytest.mark.external
@given(st.floats(min_value=sys.float_info.min))
def test_log_is_within_four_units_of_the_c_library(x: float) -> None:
    assert x == math.inf or units(float(log(np.array([x]))[0]), math.log(x)) <= 4


@pytest.mark.external
@given(st.floats(1e-300, 1, exclude_max=True))
def test_quantiles_are_those_of_the_standard_library(p: float) -> None:
    """Both are Wichura's AS 241."""
    expected = statistics.NormalDist().inv_cdf(p)
    assert float(normal_quantile(np.array([p]))[0]) == pytest.approx(expected, rel=2e-15, abs=1e-16)


def test_exp_ends_at_zero_and_infinity_without_a_warning() -> None:
    assert exp(np.array([-1e300, -800.0, 0.0, 800.0, 1e300])).tolist() == [0, 0, 1, math.inf, math.inf]


@pytest.mark.slow
def test_draws_are_log_normal_with_mean_one() -> None:
    draws = lognormal(np.random.default_rng(3), 0.5, 200_000)
    logs = np.log(draws)
    assert draws.mean() == pytest.approx(1, abs=0.005)
    assert logs.mean() == pytest.approx(-0.125, abs=0.005)
    assert logs.std() == pytest.approx(0.5, abs=0.003)
    normals = (logs - logs.mean()) / logs.std()
    # the tails too: kurtosis 3, and as many beyond 4 as the normal distribution has, 6.3e-5
    assert (normals**4).mean() == pytest.approx(3, abs=0.05)
    assert 4 <= (abs(normals) > 4).sum() <= 24


def test_the_first_draws_do_not_depend_on_how_many_follow() -> None:
    few, many = (lognormal(np.random.default_rng(5), 1.0, count) for count in (3, 9))
    assert few.tolist() == many[:3].tolist()
