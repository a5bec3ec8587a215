"""A report's times on other links, in Python and in the page, against real retimings."""

import math
from dataclasses import replace
from pathlib import Path
from statistics import geometric_mean

import numpy as np
import pytest

import simdist
from simdist._src.base.settings.units import parse_time
from simdist._src.extras.studies.comparison import build_comparison, start_link_map
from simdist._src.frontend.commands import report_command
from simdist._src.frontend.commands.report_command import _print_summary
from simdist._src.reports.compare.budgets import find_best_losses
from simdist._src.reports.compare.interpolation import interpolate_seconds
from simdist._src.reports.compare.link_map import rank_links
from simdist._src.reports.compare.link_surface import ACCURACY
from simdist._src.reports.compare.target_stops import choose_target_stops
from simdist._src.reports.compare.verdict import RESOLUTION
from simdist._src.reports.figures.link_map import draw_best_by_link
from simdist._src.reports.page import html_report
from simdist._src.reports.page.headline import build_conclusion
from simdist._src.reports.simulation import link_map
from simdist._src.reports.simulation.report_runs import prepare_report_runs
from simdist._src.reports.simulation.run_simulator import RunSimulator
from simdist._src.runs.site_options import SiteOptions
from tests.reports.page import test_browser
from tests.reports.page.planned_runs import plan_run, retime_to_target
from tests.training.schedules.test_invariants import configure

page = test_browser.page
enter_link = test_browser.enter_link
TARGET = 1.5
GRID = {"network.bandwidth": [1e6, 1e8, 1e10]}
SETTINGS = {
    "network": {"topology": "two-level", "island_size": 2, "bandwidth": 1e8, "latency": "200us"},
    "overlap": {"policy": "dataflow", "buckets": "auto"},
}


@pytest.fixture(scope="module")
def runs(tmp_path_factory):
    folder = tmp_path_factory.mktemp("links")
    runs = {"AdamW": [], "Orth-Dion": []}
    for seed in (0, 1):
        own = {**SETTINGS, "seed": seed}
        runs["AdamW"].append(plan_run(folder / str(seed), "AdamW", 0.03 + seed / 1e3, **own))
        runs["Orth-Dion"].append(plan_run(folder / str(seed), "Orth-Dion", 0.025, 0.95, **own))
    simdist.retime(folder, GRID)
    return runs


@pytest.fixture(scope="module")
def folder(runs):
    return runs["AdamW"][0].folder.parent.parent


@pytest.fixture(scope="module")
def comparison(folder):
    return build_comparison([folder], TARGET, retime=GRID, explained=True)


def retime(runs, rate, latency, buckets=(1, 2, 3), target=TARGET):
    """Return a method's shortest time with any of ``buckets``. A route of this topology has two links."""
    variants = ({"network.latency": latency / 2, "overlap.buckets": count} for count in buckets)
    return min(geometric_mean(retime_to_target(run, target, rate, one) for run in runs) for one in variants)


def add_link_map(comparison):
    return start_link_map(comparison)(comparison)


def draw_links(seed, count):
    return (10 ** np.random.default_rng(seed).uniform([6, -4], [10, -0.7], (count, 2))).tolist()


@pytest.mark.slow
def test_interpolated_times_match_retimings(runs, comparison):
    for rate, latency in draw_links(0, 3):
        for label, times in comparison.link_map.methods.items():
            expected = retime(runs[label], rate, latency)
            assert times.interpolate(TARGET, rate, latency) == pytest.approx(expected, rel=ACCURACY)


@pytest.mark.slow
def test_curves_match_retimings_between_their_bandwidths_at_any_target(runs, comparison):
    curves = next(comparison.vary_target([2.0])).time_curves
    for rate, _ in draw_links(1, 2):
        for label, curve in curves.items():
            expected = retime(runs[label], rate, 4e-4, ["auto"], 2.0)
            assert interpolate_seconds(curve, [rate])[0] == pytest.approx(expected, rel=RESOLUTION)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["AdamW", "Orth-Dion"])
def test_shortcuts_change_only_the_rounding_of_times(comparison, name):
    run = comparison.first_runs[name]
    plain = RunSimulator()
    fast = RunSimulator(shortcuts=True)
    for rate, latency in draw_links(4, 4):
        link = {"network.bandwidth": rate, "network.latency": latency}
        for column in ("simulated_seconds", "compute_seconds"):
            assert fast.simulate(run, link)[column] == pytest.approx(plain.simulate(run, link)[column], rel=1e-9)


def test_the_long_latency_has_its_own_buckets(runs, comparison):
    far = comparison.alternatives[-1].comparison
    assert retime(runs["Orth-Dion"], 1e8, 0.03) < 0.9 * retime(runs["Orth-Dion"], 1e8, 0.03, [8])
    for label, curve in far.time_curves.items():
        assert curve[1e8] == pytest.approx(retime(runs[label], 1e8, 0.03), rel=2e-3)


@pytest.mark.slow(quick=1)
@pytest.mark.parametrize("is_link", [True, False])
@pytest.mark.parametrize("fixed", [{"overlap.buckets": 8}, {}])
def test_a_fixed_number_of_buckets_stays(runs, folder, tmp_path, is_link, fixed):
    sites = SiteOptions(link="100Mbit/s,30ms" if is_link else None)
    grid = {} if is_link else {key: [value] for key, value in {"network.latency": "15ms", **fixed}.items()}
    shown = build_comparison(prepare_report_runs([folder], tmp_path, sites, fixed, grid, print), TARGET, retime=grid)
    for label, curve in shown.time_curves.items():
        assert curve[1e8] == pytest.approx(retime(runs[label], 1e8, 0.03, [8] if fixed else [1, 2, 3]), rel=2e-3)


@pytest.mark.slow
@pytest.mark.cover(0)
def test_a_warm_up_with_other_buckets_is_interpolated_by_itself(tmp_path):
    compression = {"compression.replicas": {"name": "powersgd", "rank": 1, "start": 40}}
    run = plan_run(tmp_path, "AdamW", **SETTINGS, **compression)
    times = add_link_map(build_comparison([tmp_path], TARGET)).link_map.methods["AdamW"]
    assert len(times.parts) == 2
    for rate, latency in draw_links(5, 12):
        expected = retime_to_target(run, TARGET, rate, {"network.latency": latency / 2})
        assert times.interpolate(TARGET, rate, latency) == pytest.approx(expected, rel=ACCURACY)


def test_the_command_for_real_size_names_the_users_folder(tmp_path, monkeypatch, capsys):
    for name in ("sgd", "adamw"):
        settings = {"workload": {"name": "teacher"}, "mesh": {"replicas": 2}, "optimizer": {"name": name, "lr": 0.01}}
        simdist.run(simdist.Scenario(steps=2, **settings), tmp_path / name, progress=False)
    monkeypatch.setattr(report_command, "write_report", lambda *args: tmp_path)
    original = Path("my runs", "long" * 20)
    report_command.report_command([tmp_path], None, target=1e3, originals=[original])
    assert f"  simdist report '{original}' --model llama3-8b --link 1Gbit/s,30ms\n" in capsys.readouterr().out


def test_the_summary_is_short_and_its_first_caveat_is_the_scale(comparison, capsys):
    assert "the device and the batch" in build_conclusion(comparison).caveats[0]
    for verbose in (False, True):
        _print_summary(comparison, verbose)
        printed = " ".join(capsys.readouterr().out.split())
        assert "400us one way" in printed
        assert ["Bottleneck" in printed, "Mesh:" in printed] == [verbose, verbose]


@pytest.mark.slow
def test_an_irregular_time_gets_the_work_that_the_others_leave(comparison, monkeypatch):
    limits = []

    def fit_links(simulate, network, workers, rates, latencies, limit):
        limits.append(limit)
        for number in range(limit if len(limits) == 1 else 0):
            simulate(1e6 + number, 0.0)
        return []

    monkeypatch.setattr(link_map, "fit_links", fit_links)
    monkeypatch.setattr(link_map.RunSimulator, "classify_steps", lambda self, run: None)
    monkeypatch.setattr(link_map._LinkMapper, "_simulate", lambda *args: np.ones(1))
    monkeypatch.setattr(link_map.RunSimulator, "count_work", lambda self, runs: len(runs))
    monkeypatch.setattr(link_map, "MAX_WORK", 400)
    link_map.map_links(comparison)
    # Four runs are sure of 40 simulations each, which leaves 120 more for the two seeds of one method.
    assert limits == [160, 40]


@pytest.mark.slow
def test_runs_that_cost_too_much_get_no_map(comparison, monkeypatch):
    monkeypatch.setattr(link_map, "MAX_WORK", 1000)
    limited = add_link_map(replace(comparison, link_map=None))
    assert "too large" in draw_best_by_link(limited).reason


@pytest.mark.slow
def test_a_schedule_that_depends_on_timing_gets_no_map(tmp_path):
    for name in ("gossip", "async_local_sgd"):
        simdist.run(configure(name, steps=8, mesh={"replicas": 2, "shards": 1}), tmp_path / name, progress=False)
    comparison = build_comparison([tmp_path], 1e3, explained=True)
    assert comparison.link_map is None
    assert "cannot be retimed" in comparison.link_obstacle


@pytest.mark.slow
def test_the_start_of_the_tcp_window_is_interpolated_on_both_sides(tmp_path):
    settings = {"network.wan_window": "1kB", "network.latency": "1ms"}
    run = plan_run(tmp_path, "AdamW", **settings)
    mapped = add_link_map(build_comparison([tmp_path], TARGET))
    for rate, latency in np.array([(1e9, 4.7e-4), (1e9, 5e-4), *draw_links(2, 6)]):
        expected = retime_to_target(run, TARGET, rate, {"network.latency": float(latency)})
        ranking = rank_links(mapped.race.select(["AdamW"]), mapped.link_map, TARGET, rate, latency)
        assert math.exp(ranking.values[0]) == pytest.approx(expected, rel=ACCURACY)


def test_the_figure_shades_each_winner_where_it_wins(comparison):
    [axes] = draw_best_by_link(comparison).figure.axes
    seconds = {comparison.one_site.label: comparison.one_site.seconds}
    assert axes.texts
    for text in (text for text in axes.texts if text.get_text() != "tie"):
        for label, times in comparison.link_map.methods.items():
            seconds[label] = times.interpolate(TARGET, *text.get_position())
        assert text.get_text() == min(seconds, key=seconds.get)


@pytest.mark.slow
def test_the_page_answers_for_a_typed_link(runs, comparison, page, tmp_path, monkeypatch):
    monkeypatch.setattr(html_report, "draw_all", lambda *_: [])
    page.goto(html_report.write_report(comparison, tmp_path).as_uri())
    for target, seed in ((2.0, 3), (TARGET, 1)):
        page.get_by_role("slider", name="Target loss").fill(str(choose_target_stops(comparison).index(target)))
        for rate, latency in draw_links(seed, 3):
            table = enter_link(page, f"{rate / 1e9} Gbit/s", str(1e3 * latency))
            for label, own in runs.items():
                assert table[label][0] == pytest.approx(retime(own, rate, latency, target=target), rel=ACCURACY)
            first = min(table, key=table.get)
            race = next(comparison.vary_target([target])).race
            ranking = rank_links(race, comparison.link_map, target, np.array([rate]), np.array([latency]))
            assert [table[name][0] for name in ranking.names] == pytest.approx(np.exp(ranking.values[:, 0]), rel=1e-4)
            verdict = ranking.at(0)
            assert page.inner_text("#answer b").startswith(first.replace(", one site", " on one site"))
            assert page.inner_text("#answer b").endswith(" tie") == verdict.is_tie
    test_browser.check_drawn_links(page, 4e-4, (1e6, 1e10))
    check_step_and_curve(page, runs["AdamW"][0])
    check_charts_follow_the_latency(page, runs)
    check_close_leads(page, comparison)
    check_click(page)
    check_pair(page, comparison)
    check_phone(page)
    check_invalid_links(page)
    check_link_beyond_the_chart(page)
    enter_link(page, "100", "80")
    page.get_by_label("Assumptions").select_option(index=1)
    assert "at 100 Mbit/s and 0.4 ms, with" in page.inner_text("#answer")
    assert "80 ms applies again" in page.inner_text("#setting")
    assert "bandwidth=100Mbit/s&latency=80ms" in page.url
    page.get_by_label("Assumptions").select_option(label="at 30 ms latency")
    assert page.get_by_label("One-way latency").input_value() == "30"
    assert "at 100 Mbit/s, at 30 ms latency:" in page.inner_text("#answer")
    assert "0.4 ms" not in page.inner_text("#top") + page.text_content("#times summary")
    page.get_by_label("Assumptions").select_option(index=0)
    assert page.get_by_label("One-way latency").input_value() == "80"


def check_invalid_links(page):
    valid = enter_link(page, "1", "1")
    for rate, latency in (("abc", "1"), ("0", "1"), ("1", "-1"), ("1", "2 s"), ("1,5", "1")):
        assert str(enter_link(page, rate, latency)) == str(valid)
        assert page.locator(".problem:visible").count() == 1
        assert "latency of 1 ms" in page.inner_text("#conclusion")


def check_link_beyond_the_chart(page):
    enter_link(page, "400 Gbit/s", "700")
    assert not page.locator(".problem:visible").count()
    shapes = page.locator("#race .drawn").evaluate("chart => chart.layout.shapes")
    assert [one["x0"] for one in shapes if one.get("name") == "selected"] == [4e11]
    ends = page.locator("#map .drawn").evaluate("chart => [chart.layout.xaxis.range[1], chart.layout.yaxis.range[1]]")
    assert (np.power(10, ends) > [4e11, 700]).all()


def check_step_and_curve(page, run):
    shares = enter_link(page, "1.25 MB/s", "20ms")["AdamW"][2:]
    links = ((1e7, 0.01), (1e7, 0), (1e12, 0))
    own, near, ideal = (run.retime(bandwidth=rate, latency=latency)[0].steps for rate, latency in links)
    total = own.simulated_seconds.max()
    parts = [own.compute_seconds.sum(), near.simulated_seconds.max() - ideal.simulated_seconds.max()]
    assert shares == pytest.approx([100 * part / total for part in (*parts, total - sum(parts))], abs=3)
    end = page.locator("#curves .drawn").evaluate("chart => chart.data.find(one => one.name === 'AdamW').x.at(-1)")
    assert end == pytest.approx(total, rel=ACCURACY)
    assert "network.latency=10ms" in page.inner_text("#setting")


def check_charts_follow_the_latency(page, runs):
    for rate, latency in ((1e7, 0.08), (1e10, 0.08), (1e10, 0.003)):
        table = enter_link(page, str(rate / 1e6), str(1e3 * latency))
        winner = min(table, key=table.get).partition(",")[0]
        race = page.locator("#race .drawn").evaluate("chart => [chart.data, chart.layout.shapes]")
        for label, own in runs.items():
            line = next(one for one in race[0] if one["name"] == label and one["mode"] == "lines")
            seconds = np.interp(math.log(rate), np.log(line["x"]), line["y"])
            assert seconds == pytest.approx(retime(own, rate, latency), rel=ACCURACY)
        ranges = [one for one in race[1] if one.get("name") == "range"]
        [at] = [at for at, one in enumerate(ranges) if one["x0"] <= rate <= one["x1"]]
        assert winner in page.locator("#conclusion dd b").nth(at).inner_text()
        for box in ("#headline", "#times"):
            assert f"at a latency of {1e3 * latency:g} ms" in page.text_content(f"{box} :is(h2, summary)")
            last = page.locator(f"{box} tbody td:last-child").first.get_attribute("data-value")
            assert float(last) == pytest.approx(retime(runs["AdamW"], 1e10, latency), rel=ACCURACY)
        assert f"at a latency of {1e3 * latency:g} ms" in page.inner_text("#conclusion")
        limit = parse_time(page.locator("#within output").inner_text().replace(" ", ""))
        loss, _ = test_browser.read_losses_in_time(page)["AdamW"][rate]
        tables = [run.retime(bandwidth=rate, latency=latency / 2)[0].record.steps for run in runs["AdamW"]]
        bounds = [find_best_losses(one, limit * np.array([1 + ACCURACY, 1 - ACCURACY]), "validation") for one in tables]
        low, high = np.mean(bounds, axis=0)
        assert math.isnan(high) if loss is None else low - 1e-3 <= loss <= np.nan_to_num(high, nan=np.inf) + 1e-3
    assert "#bandwidth=10000Mbit/s&latency=3ms&target=" in page.url
    answer = page.inner_text("#answer")
    page.reload()
    page.locator("#answer", has_text="3 ms").wait_for()
    assert page.inner_text("#answer") == answer


def check_close_leads(page, comparison):
    for rate in (float(f"{comparison.race.crossovers[0].rate:.2g}"), 1e10):
        enter_link(page, str(rate / 1e6), "0.4")
        test_browser.check_agreement(page, comparison, rate)


def check_pair(page, comparison):
    enter_link(page, "100", "0.4")
    page.locator("#pair select").first.select_option(label="Orth-Dion")
    assert comparison.race_across_sites.crossovers[0].text in page.inner_text("#pair p")
    assert "one site" not in page.text_content("#map .legend")


def check_click(page):
    area = page.locator("#map .nsewdrag")
    box = area.bounding_box()
    area.click(position={"x": box["width"] / 4, "y": box["height"] / 4}, force=True)
    link = [float(field.input_value()) for field in page.locator(".typed input").all()]
    assert link == pytest.approx([10, 0.1**0.25 * 300**0.75], rel=0.15)


def check_phone(page):
    page.add_script_tag(path=Path(test_browser.__file__).with_name("page_check.js"))
    page.set_viewport_size({"width": 360, "height": 640})
    for chart in page.locator(".drawn").all():
        chart.locator(f".main-svg[width='{chart.bounding_box()['width']:g}']").first.wait_for()
    assert page.evaluate("findLayoutFaults()") == []
    assert page.locator("#conclusion dl").evaluate("ranges => ranges.getBoundingClientRect().bottom + scrollY") < 640
