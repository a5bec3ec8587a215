"""At every target that the page offers, it holds what a report made for that target would say."""

from dataclasses import replace

import numpy as np
import pyarrow.parquet
import pytest

from simdist._src.reports.compare.comparison import compare
from simdist._src.reports.compare.loss_metrics import time_to_loss
from simdist._src.reports.compare.metric_targets import parse_target
from simdist._src.reports.compare.one_site import OneSiteTimes
from simdist._src.reports.compare.target_stops import MAX_GRID_STOPS, choose_target_stops
from simdist._src.reports.page.explorer_data import build_explorer_data, describe_stop
from simdist._src.reports.page.headline import build_headline_table, state_conclusion

ALONE = 0.1 * np.arange(1, 201)


def find_fastest(comparison, tables):
    """Return the fastest method, or one site, from each run's own time to the target."""
    entrants = {method.label: [tables[run] for run in method.runs] for method in comparison.shown}
    if comparison.alone:
        entrants["A, one site alone"] = [{**steps, "simulated_seconds": ALONE} for steps in entrants["A"]]
    target = comparison.target
    times = {name: [time_to_loss(one, target.loss, target.curve) for one in runs] for name, runs in entrants.items()}
    return min((name for name in times if None not in times[name]), key=lambda name: np.prod(times[name]))


@pytest.mark.slow
@pytest.mark.cover(1)
@pytest.mark.parametrize("case", ["one site", "training loss", "accuracy", "budgets", "crashed", "own networks"])
def test_every_stop_equals_a_comparison_at_that_target(write_run, tmp_path, case):
    options = {"retimed": () if case == "own networks" else (1e7, 1e10), "val_every": 10 * (case != "training loss")}
    other = {"crashed": {"cut": 60, "status": "failed"}, "own networks": {"bandwidth": 1e9}}.get(case, {})
    for label, own in (("A", {"sent": 4e6}), ("B", {"sent": 4e5, "floor": 1.3, "flop_seconds": 0.02, **other})):
        for seed in range(2):
            for steps in (50, 100, 200) if case == "budgets" else (200,):
                settings, rate = {"seed": seed, "label": label}, 0.02 + 0.004 * seed
                write_run(f"runs/{label}{seed}-{steps}", steps=steps, rate=rate, settings=settings, **options, **own)
    if case == "budgets":
        (tmp_path / "study.yaml").write_text("budgets: [0.5, 1, 2]")
    for file in tmp_path.rglob("steps.parquet") if case == "accuracy" else ():
        table = pyarrow.parquet.read_table(file)
        pyarrow.parquet.write_table(table.append_column("val_accuracy", [1 / table["val_loss"].to_numpy()]), file)
    prefix = "accuracy=" if case == "accuracy" else ""
    comparison = compare([tmp_path], f"{prefix}0.5" if prefix else None)
    assert bool(comparison.budgeted) == (case == "budgets")
    if case == "one site":
        comparison = replace(comparison, alone={"A": OneSiteTimes(4, ALONE)}, one_site_obstacles={"B": "too large"})

    stops = [*comparison.vary_target(choose_target_stops(comparison))]
    assert 15 < len(stops) <= MAX_GRID_STOPS + 4
    [shared] = {stop.data for stop in stops if stop is not comparison}
    assert replace(stops[0], shown=comparison.shown[:1]).data.shown == comparison.shown[:1] != shared.shown
    assert (np.diff([float(stop.target.text) for stop in stops]) > 0).all()
    fixed, winners = {*comparison.cautions} - {*comparison.target_cautions}, set()
    for stop, data in zip(stops, map(describe_stop, stops), strict=True):
        target = parse_target(prefix + data["text"], comparison.shown_runs)
        fresh = (
            comparison if stop.target == comparison.target else replace(comparison, target=target, baseline_target=None)
        )
        assert state_conclusion(stop) == state_conclusion(fresh)
        assert build_headline_table(stop).csv() == build_headline_table(fresh).csv()
        assert fixed | {*stop.target_cautions} == {*fresh.cautions}
        assert data["lines"] == describe_stop(fresh)["lines"]
        for name, tables in fresh.data.timed_networks:
            verdict = stop.decide_on(name)
            assert verdict == fresh.decide_on(name)
            assert find_fastest(fresh, tables) == verdict.leaders[0]
            winners.add(verdict.leaders[0])
    assert winners >= {"A", "B", *(f"{label}, one site alone" for label in comparison.alone)}


def test_the_page_compares_with_the_baseline_or_else_the_first_method(write_run, tmp_path):
    write_run("runs/a", settings={"label": "A"})
    write_run("runs/b", optimizer="dion", settings={"label": "B"})
    comparison = compare([tmp_path / "runs"])
    variants = [replace(comparison, baseline=baseline) for baseline in (comparison.shown[1], None)]
    assert [build_explorer_data(one)["baseline"] for one in variants] == ["B", "A"]
