"""A choice wins only if its lead over every other exceeds the uncertainty of that lead."""

from __future__ import annotations

import math
from pathlib import Path

import numpy as np
import pytest
import scipy.stats
from hypothesis import given
from hypothesis import strategies as st

from simdist._src.reports.compare import comparison as comparing
from simdist._src.reports.compare.best_method import build_target_map
from simdist._src.reports.compare.comparison import compare
from simdist._src.reports.compare.confidence_intervals import mean_interval
from simdist._src.reports.compare.link_map import LinkMap, MethodTimes, rank_links
from simdist._src.reports.compare.link_surface import Patch
from simdist._src.reports.compare.race import Race
from simdist._src.reports.compare.uncertainty import (
    MID_SCHEDULE_ERROR,
    USUAL_STEP_DIFFERENCE,
    Readings,
    decide_losses,
    decide_readings,
    measure_uncertainty,
)
from simdist._src.reports.compare.verdict import decide
from simdist._src.reports.figures.best_method import plot_best_by_target
from simdist._src.reports.page.headline import state_conclusion
from simdist._src.reports.summary_tables.comparison import winners_table

NUMBERS = st.lists(st.floats(-1e3, 1e3), min_size=2, max_size=9)


@pytest.mark.external
@given(values=NUMBERS)
def test_intervals_are_students(values: list[float]) -> None:
    found, count = mean_interval(values), len(values)
    error = float(np.std(values, ddof=1)) / math.sqrt(count)
    if error > 1e-9:
        low, high = scipy.stats.t.interval(0.95, count - 1, loc=np.mean(values), scale=error)
        assert (found.low, found.high) == (pytest.approx(low), pytest.approx(high))


def test_one_value_has_no_interval_and_none_no_mean() -> None:
    assert math.isnan(mean_interval([1.0]).half_width)
    assert math.isnan(mean_interval([]).mean)


def read(by_seed, limits=None, **options):
    """Return readings whose losses are their own."""
    return Readings(dict(enumerate(by_seed)), object(), limits and dict(enumerate(limits)), **options)


def test_what_all_seeds_share_is_no_spread_between_methods() -> None:
    """Seeds that differ by much more than methods do: paired, the difference is exact."""
    verdict = decide_readings({"other": read([1.5, 5.5, 9.5]), "one": read([1.0, 5.0, 9.0])}).at()
    assert (verdict.leaders, verdict.runner_up, verdict.lead, verdict.half_width) == (("one",), "other", 0.5, 0.0)


@pytest.mark.parametrize(
    ("others", "tied", "undecided"),
    [
        pytest.param({"b": read([2.0, 2.1, 2.2])}, (), (), id="clear"),
        pytest.param({"b": read([2.0, 2.1, 0.9])}, ("b",), (), id="one seed the other way round"),
        pytest.param({"b": read([2.0, 2.1, 2.2]), "c": read([0.9, 3.0, 9.0])}, ("c",), (), id="a noisy third"),
        pytest.param({"b": read([1.35])}, ("b",), (), id="a single seed within both spreads"),
        pytest.param({"b": read([1.4])}, (), (), id="a single seed beyond them"),
        pytest.param({"b": read([math.inf] * 3)}, (), (), id="diverged"),
        pytest.param({"b": read([1.0, 1.1, math.inf])}, (), (), id="one seed diverged"),
        pytest.param({"b": read([math.inf] * 3, [3.0] * 3)}, (), (), id="missed after a long run"),
        pytest.param({"b": read([math.inf] * 3, [1.2] * 3)}, (), ("b",), id="missed after a short run"),
        pytest.param({"b": read([2.0, 2.1, math.inf], [2.2] * 3)}, (), (), id="one seed missed"),
    ],
)
def test_a_winner_beats_every_other(others, tied, undecided):
    verdict = decide_readings({"a": read([1.0, 1.1, 1.2]), **others}).at()
    assert (verdict.leaders, verdict.undecided) == (("a", *tied), undecided)
    assert {*verdict.behind} == others.keys() - {*tied, *undecided}
    assert verdict.is_decided == (not tied and not undecided)


def test_nobody_wins_if_all_miss():
    assert decide_readings({"b": read([math.inf], [1.0])}).at() is None


@pytest.mark.parametrize(
    ("lead", "is_tie"), [(0.99 * USUAL_STEP_DIFFERENCE, True), (1.01 * USUAL_STEP_DIFFERENCE, False)]
)
def test_with_one_seed_a_lead_within_the_usual_difference_is_a_tie(lead, is_tie):
    verdict = decide_readings({"a": read([1.0]), "b": read([1.0 + lead])}).at()
    assert verdict.is_tie == is_tie
    assert verdict.regret == pytest.approx(lead + USUAL_STEP_DIFFERENCE if is_tie else 0)


@pytest.mark.parametrize(("lead", "is_tie"), [(0.004, True), (0.006, False)])
def test_methods_with_the_same_losses_differ_exactly(lead, is_tie):
    readings = {name: Readings({0: log}, "same", {0: 9.0}, True) for name, log in (("a", 1.0), ("b", 1.0 + lead))}
    assert decide_readings(readings).at().is_tie == is_tie


@pytest.mark.parametrize(("limit", "error"), [(9.0, MID_SCHEDULE_ERROR), (1.1, 0.1), (1.0, 0.0)])
def test_a_reading_before_the_end_of_a_schedule_widens_the_interval(limit, error):
    readings = {"a": read([1.0], [limit], is_mid_schedule=True), "b": read([2.0], [9.0])}
    assert measure_uncertainty(readings).between("a", "b") == pytest.approx(math.hypot(USUAL_STEP_DIFFERENCE, error))


def test_a_choice_that_a_third_one_beats_does_not_tie():
    """One site alone borrows the losses of ``b``, so that it is certainly slower, although neither beats ``a``."""
    uncertainty = measure_uncertainty({"a": read([0.0]), "b": read([0.0])}).add_borrowers({"b alone": "b"})
    assert decide({"a": 1.0, "b": 1.02, "b alone": 1.04}, uncertainty).at().leaders == ("a", "b")


@pytest.mark.parametrize(("loss", "leaders"), [(2.05, ("a", "b")), (2.06, ("a",)), (math.inf, ("a",))])
def test_final_losses_of_one_seed_tie_within_a_share_of_the_loss(loss, leaders):
    assert decide_losses({"a": {0: 2.0}, "b": {0: loss}}).at().leaders == leaders


def test_a_method_that_misses_took_at_least_its_whole_run(write_run, tmp_path):
    for seed, rate in enumerate((0.02, 0.021)):
        options = {"rate": rate, "retimed": (1e6, 1e10), "settings": {"seed": seed}}
        write_run(f"a{seed}", sent=1e4, flop_seconds=0.02, **options)
        write_run(f"b{seed}", optimizer="dion", floor=1.1, flop_seconds=0.005, **options)
    comparison = compare([tmp_path], 1.08)
    slow, fast = (comparison.decide_on(name) for name in ("1 Mbit/s", "10 Gbit/s"))
    assert (slow.leaders, slow.behind, fast.leaders, fast.undecided) == (("AdamW",), ("Dion",), ("AdamW",), ("Dion",))
    decided = [row[-1] for row in winners_table(comparison).texts if row[0].startswith("first to loss 1.08")]
    assert decided[0] == "yes, for these settings, 2 seeds"
    assert decided[-1] == "no, Dion may be better with more steps"
    assert "with more steps, Dion may be fastest" in state_conclusion(comparison)
    found = build_target_map(comparison, np.array([1.08, 1.5]))
    assert found.undecided[:, [0, -1]].tolist() == [[False, True], [False, False]]
    [axes] = plot_best_by_target(comparison, build_target_map(comparison, np.linspace(1.07, 1.09, 20))).axes
    places = {text.get_text(): text.get_position()[0] for text in axes.texts}
    assert comparison.race.decide_at(places["AdamW"]).is_decided
    assert comparison.race.decide_at(places["undecided"]).undecided == ("Dion",)


def test_a_map_of_links_scales_the_bound_of_a_miss_with_its_step_time():
    def build_times(plane):
        """Return the times of a method that takes ten steps to a loss of 1."""
        planes = np.outer(plane, [1, 1, 10])[None]
        return MethodTimes(
            [[Patch(np.array([[1, 0, 0], [1, 0, 0], [0, 0, 1], [1, 0, -1]]), planes)]], {1.0: [2]}, [], []
        )

    methods = {"reaches": build_times([2.0, 0.0, 0.0]), "misses": build_times([0.0, 1.0, 10.0])}
    links = LinkMap(methods, *[(0.0, 0.0)] * 4, latency=0.1, route_links=1, note="")
    # The whole run of the method that misses has five steps, of 2 s on the race's own link.
    race = Race([1.0], {"alone": {1.0: 30.0}, "reaches": {1.0: 20.0}}, None, {"misses": {1.0: 10.0}}, ["alone"])
    ranking = rank_links(race, links, 1.0, np.array([0.2, 1.0]), np.array([[0.0], [0.4]]))
    assert np.exp(ranking.least[:, 1, 0]) == pytest.approx([30.0, 20.0, 45.0])
    assert ranking.winner.tolist() == [[1, 1], [1, 1]]
    assert ranking.is_undecided.any(axis=0).tolist() == [[False, True], [False, False]]


def test_a_script_that_would_run_out_of_memory_cannot_win(write_run, tmp_path, monkeypatch):
    write_run("a")
    write_run("b", optimizer="dion", sent=1e5)
    assert compare([tmp_path]).decide_on("100 Mbit/s").leaders == ("Dion",)
    shortages = {1e5: ["too large"], 1e6: []}
    monkeypatch.setattr(
        comparing, "describe_memory_shortage", lambda summary: shortages[summary["sent_bytes_per_worker_per_step"]]
    )
    assert compare([tmp_path]).decide_on("100 Mbit/s").leaders == ("AdamW",)


# -- maps ----------------------------------------------------------------------------------------------------------


def two_methods(write_run) -> None:
    """Step times 0.01 + 8e6/B and 0.02 + 8e5/B, level at 720 Mbit/s, with losses that follow the seed alone."""
    for seed, rate in enumerate((0.019, 0.02, 0.021)):
        settings = {"seed": seed}
        more = {"rate": rate, "retimed": (1e7, 1e8, 7.2e8, 1e10), "settings": settings}
        write_run(f"a-{seed}", optimizer="adamw", sent=1e6, flop_seconds=0.01, **more)
        write_run(f"d-{seed}", optimizer="dion", sent=1e5, flop_seconds=0.02, **more)


def test_a_map_shows_who_wins_where(write_run, tmp_path: Path) -> None:
    two_methods(write_run)
    comparison = compare([tmp_path])
    found = build_target_map(comparison)
    assert found is not None
    assert found.targets[0] <= comparison.target.loss <= found.targets[-1]
    for row in range(0, len(found.targets), 20):  # the same curves: no target changes anything
        expected = ["" if 713e6 < rate < 728e6 else "Dion" if rate < 720e6 else "AdamW" for rate in found.rates]
        assert found.winners[row].tolist() == expected
