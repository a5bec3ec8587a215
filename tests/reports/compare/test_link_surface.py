"""Interpolated times are accurate wherever there are any, and convex ones need few simulations."""

import numpy as np
import pytest

from simdist._src.reports.compare import link_surface
from simdist._src.reports.compare.link_surface import ACCURACY, build_terms, fit_patches, interpolate_times


def measure_errors(seconds):
    """Return the relative errors on drawn links and on the corners, and the number of simulations."""
    links = []

    def simulate(rate, latency):
        links.append((rate, latency))
        return np.array([seconds(rate, latency), 5 + latency])

    patches = fit_patches(simulate, (1e5, 1e12), (0.0, 1.0), 300)
    draw = np.random.default_rng(0)
    rates = np.array([1e5, 1e12, *10 ** draw.uniform(5, 12, 2000)])
    latencies = np.array([1.0, 0.0, *10 ** draw.uniform(-6, 0, 2000)])
    exact = np.column_stack([seconds(rates, latencies), 5 + latencies])
    return abs(interpolate_times(patches, build_terms(rates, latencies), [0, 1]) / exact - 1), len(links)


@pytest.mark.parametrize("seed", range(10))
def test_the_longest_of_drawn_chains_is_known_on_every_link(seed):
    chains = np.random.default_rng(seed).uniform(size=(5, 3)) ** 3 * [1, 1e9, 300]
    errors, simulations = measure_errors(lambda rate, latency: (build_terms(rate, latency) @ chains.T).max(axis=-1))
    assert errors.max() < ACCURACY
    assert simulations <= 40


def test_a_mildly_concave_time_is_known_on_every_link():
    errors, _ = measure_errors(
        lambda rate, latency: 1 + np.minimum(1e9 / rate + 120 * latency, 12e8 / rate + 100 * latency)
    )
    assert errors.max() < ACCURACY


@pytest.mark.parametrize("seed", range(4))
def test_ripples_that_tilt_the_tangents_leave_one_patch_that_never_falls(seed):
    draw = np.random.default_rng(seed)
    chains = draw.uniform(size=(4, 3)) ** 3 * [1, 1e9, 300]

    def seconds(rate, latency):
        ripple = 0.001 * np.sin(20 * np.log(rate) + 20 * np.log(latency + 1e-5))
        return (build_terms(rate, latency) @ chains.T).max(axis=-1) * (1 + ripple)

    [patch] = fit_patches(lambda *link: np.array([1, 2]) * seconds(*link), (1e5, 1e12), (0.0, 1.0), 300)
    assert patch.planes[:, 1:].min() > -1e-6
    links = 10 ** draw.uniform([5, -6], [12, 0], (500, 2)).T
    assert patch.evaluate(build_terms(*links)) == pytest.approx(np.outer(seconds(*links), [1, 2]), rel=ACCURACY)


@pytest.mark.slow
def test_links_near_a_jump_have_no_time_instead_of_a_wrong_one():
    errors, simulations = measure_errors(lambda rate, latency: 1 + 1e9 / rate + np.where(rate < 1e9, 300, 50) * latency)
    assert np.nanmax(errors) < ACCURACY
    assert 0 < np.isnan(errors).mean() < 0.25
    assert simulations < 350


@pytest.mark.parametrize("is_regular", [True, False])
def test_the_least_of_several_times_is_unknown_only_where_one_of_them_is(is_regular):
    functions = [
        lambda rate, latency: 1 + 2e9 / rate + 200 * latency,
        lambda rate, latency: 1 + 1e9 / rate + np.where(is_regular or rate < 1e9, 300, 50) * latency,
    ]
    patches = []
    for function in functions:
        patches += fit_patches(lambda *link, own=function: np.array([own(*link)]), (1e5, 1e12), (0.0, 1.0), 100)
    links = 10 ** np.random.default_rng(0).uniform([5, -6], [12, 0], (500, 2))
    exact = [min(function(*link) for function in functions) for link in links]
    errors = abs(interpolate_times(patches, build_terms(*links.T), [0])[:, 0] / exact - 1)
    assert np.nanmax(errors) < ACCURACY
    assert np.isnan(errors).any() != is_regular


@pytest.mark.parametrize("limit", [60, 300])
@pytest.mark.parametrize("seed", range(4))
def test_no_patch_contradicts_a_link_that_a_later_patch_simulated(seed, limit):
    center, width = np.random.default_rng(seed).uniform((7.5, 0.1), (8.5, 0.5))
    simulated = {}

    def simulate(rate, latency):
        dip = 0.2 * np.exp(-(((np.log10(rate) - center) / width) ** 2))
        simulated[rate, latency] = (1 + 1e8 / rate + 30 * latency) * (1 - dip)
        return np.array([simulated[rate, latency]])

    patches = fit_patches(simulate, (1e6, 1e10), (0.0, 0.1), limit)
    terms = build_terms(*np.array([*simulated]).T)
    for patch in patches:
        errors = patch.evaluate(terms)[:, 0] / [*simulated.values()] - 1
        assert not (abs(errors[(terms @ patch.borders.T >= 0).all(axis=1)]) > 0.0201).any()


@pytest.mark.parametrize("ripple", [0, 0.004])
def test_the_edges_of_cells_are_checked_if_a_time_is_not_convex(ripple):
    def simulate(rate, latency):
        return np.array([max(1.0, 1e8 / rate, 100 * latency) * (1 - ripple * (3e6 < rate < 3e9))])

    fitter = link_surface._Fitter(simulate, (1e6, 1e10), (0.0, 0.1))
    [patch] = fitter.cover(100)
    cell = fitter._list_corners([*patch.borders, *(patch.planes[0, :, 0] - patch.planes[..., 0])])
    middles = [fitter._round((cell[index - 1] + cell[index]) / 2) for index in range(len(cell))]
    assert all(link in fitter._times for link in middles) == bool(ripple)
