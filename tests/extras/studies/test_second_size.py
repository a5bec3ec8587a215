"""A sweep's ``at_size`` gives its reports the answer of ``report --model``, on any link, also from the cache."""

import json
import re
import shutil
import subprocess
import sys
from dataclasses import asdict, replace

import numpy as np
import pytest
import yaml

import simdist
from simdist._src.extras.planner import one_site_run
from simdist._src.extras.planner.cache_entries import caching_recordings
from simdist._src.extras.studies import comparison as building
from simdist._src.extras.studies import real_size, report_cache
from simdist._src.extras.studies.comparison import build_comparison
from simdist._src.extras.studies.report_cache import CachedKind, load_or_compute
from simdist._src.frontend.commands import sweep_preview
from simdist._src.reports.compare.break_evens import find_break_evens
from simdist._src.reports.compare.interpolation import interpolate_seconds
from simdist._src.reports.compare.link_surface import ACCURACY, build_terms, interpolate_times
from simdist._src.reports.compare.loss_metrics import round_target_up
from simdist._src.reports.compare.race import Race
from simdist._src.reports.compare.second_size import find_second_size
from simdist._src.reports.compare.target_stops import choose_target_stops
from simdist._src.reports.compare.verdict import RESOLUTION
from simdist._src.reports.figures.two_sizes import draw_two_sizes
from simdist._src.reports.page import html_report
from simdist._src.reports.page.explorer_data import build_link_data, build_size_data
from simdist._src.reports.page.headline import state_conclusion
from simdist._src.runs.storage.run_reader import find_runs
from tests.reports.page import test_browser
from tests.reports.page.planned_runs import BASE, OPTIMIZERS
from tests.runs import resumed_runs

call = resumed_runs.call
page = test_browser.page
GRID = {"network.bandwidth": [1e5, 1e7, 1e9]}
CLUSTER = {"sites": 2, "gpus_per_site": 1, "link": "10Gbit/s,2ms"}
AT_SIZE = {"model": "gpt2-124m", **CLUSTER, "device": "a100", "accumulate": 2, "tokens": 1e9}
SETTINGS = {"compute.device": "a100", "accumulate": 2}
SWEEP = {
    "base": {
        **BASE,
        "steps": 12,
        "workload": {**BASE["workload"], "width": 16, "depth": 1, "validation_batches": 1},
        "mesh": {"replicas": 2},
        "network": {"topology": "sites", "site_size": 1, "bandwidth": 1e7, "latency": "200us"},
        "optimizer": {"name": "adamw", "lr": 0.003},
        "evaluation": {"every": 3},
        "engine": {"name": "stacked", "threads": 1},
    },
    "methods": {
        "AdamW": {},
        "Orth-Dion": {
            "optimizer": OPTIMIZERS["Orth-Dion"] | {"rank": None, "rank_fraction": 0.25, "auxiliary": {"lr": 0.005}}
        },
    },
    "at_size": AT_SIZE,
}


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("sizes") / "runs"
    simdist.sweep(simdist.Sweep.model_validate(SWEEP), out=folder, progress=False)
    simdist.retime(folder, GRID)
    return folder


@pytest.fixture(scope="module")
def cache(tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_CACHE_HOME", str(tmp_path_factory.mktemp("cache")))
        patch.delenv("SIMDIST_PLAN_CACHE")
        yield


@pytest.fixture(scope="module")
def comparison(folder, cache):
    with caching_recordings():
        return build_comparison([folder], explained=True)


def plan_at_size(folder, monkeypatch, target=None, link=CLUSTER["link"]):
    monkeypatch.setattr(real_size, "add_larger_batch", lambda planned, *_: planned)
    return simdist.load(folder).at_size("gpt2-124m", SETTINGS, **CLUSTER | {"link": link}, tokens=1e9, target=target)


def list_stops(comparison):
    return [*comparison.vary_target(choose_target_stops(comparison))]


@pytest.mark.slow
def test_each_target_has_the_times_of_report_with_a_model(folder, comparison, monkeypatch):
    stops = list_stops(comparison)
    data = build_size_data(stops)
    at = len(stops) * 3 // 4
    expected = plan_at_size(folder, monkeypatch, stops[at].target.loss)
    assert expected.multipliers != comparison.at_size.multipliers
    assert find_second_size(stops[at]).time_curves == expected.time_curves
    lines = data["stops"][at]["lines"]
    assert data["stops"][at]["goal"].endswith(f"as scaled from {stops[at].target.goal}")
    alone = next(line for line in lines if "method" in line)
    for line, method in zip([line for line in lines if "method" not in line], data["links"]["methods"], strict=True):
        curve = expected.time_curves[line["name"]]
        assert dict(line["points"]) == pytest.approx(curve, rel=1e-4)
        assert dict(method["step"]) == pytest.approx(expected.choices[line["name"]].step_seconds)
    assert dict(alone["points"]) == pytest.approx(expected.time_curves[alone["name"]])
    assert find_second_size(stops[0]) is None  # only Orth-Dion reaches that loss
    first, *_, last = (stop.target.text for stop, own in zip(stops, data["stops"], strict=True) if own["lines"])
    assert data["stops"][0]["obstacle"].endswith(f"to {stops[0].target.goal}. Choose a target from {first} to {last}.")
    assert comparison.at_size.list_fastest() in " ".join(state_conclusion(comparison).split())


@pytest.mark.parametrize("latency", [2e-3, *(pytest.param(one, marks=pytest.mark.slow) for one in (1e-4, 0.04))])
def test_step_times_on_other_links_are_those_of_their_plans(folder, comparison, monkeypatch, latency):
    planned = comparison.at_size
    expected = planned if latency == planned.latency else plan_at_size(folder, monkeypatch, link=f"10Gbit/s,{latency}s")
    assert [*planned.surfaces] == ["AdamW", "Orth-Dion"]
    for label, patches in planned.surfaces.items():
        curve = expected.choices[label].step_seconds
        step, compute = interpolate_times(patches, build_terms(np.array([*curve]), latency), [0, 1]).T
        assert step == pytest.approx([*curve.values()], rel=ACCURACY)
        assert compute[0] < 0.1 * step[0]


@pytest.mark.slow
def test_step_times_between_the_simulated_bandwidths_are_those_of_their_plans(folder, comparison, monkeypatch):
    # A plan for this link has exact times halfway between the report's.
    other = plan_at_size(folder, monkeypatch, link="17.8Gbit/s,2ms")
    rates = other.rates[:-1]
    for label, choice in comparison.at_size.choices.items():
        expected = [other.choices[label].step_seconds[rate] for rate in rates]
        assert interpolate_seconds(choice.step_seconds, rates) == pytest.approx(expected, rel=2 * RESOLUTION)


def test_the_figure_draws_both_sizes(comparison):
    upper, lower = draw_two_sizes(comparison).figure.axes
    for axes, curves in ((upper, comparison.time_curves), (lower, comparison.at_size.time_curves)):
        unit = 3600 if "hours" in axes.get_ylabel() else 1
        lines = {line.get_label(): line for line in axes.lines}
        for label, curve in curves.items():
            assert unit * lines[label].get_ydata()[[0, -1]] == pytest.approx([curve[min(curve)], curve[max(curve)]])


def test_a_break_even_is_where_a_method_stops_beating_the_reference():
    def build_curve(fixed, bits):
        return {rate: fixed + bits / rate for rate in (1.0, 4.0, 16.0, 64.0)}

    terms = {"reference": (1, 20), "low": (5, 4), "high": (2, 4), "always": (0.5, 1), "never": (2, 30), "late": (0, 40)}
    race = Race([1.0, 4.0, 16.0, 64.0], {label: build_curve(*one) for label, one in terms.items()})
    found = find_break_evens(race, "reference")
    assert [one.below for one in found] == ["high", "low"]
    assert [one.rate for one in found] == pytest.approx([16, 4])


def test_a_repeated_comparison_comes_from_the_cache(folder, comparison, monkeypatch):
    def describe(own):
        stops = list_stops(own)
        links = build_link_data(own, choose_target_stops(own))
        return json.loads(json.dumps([html_report.build_report_data(own), links, build_size_data(stops)]))

    for module, name in ((building, "map_links"), (one_site_run, "record_one_site"), (real_size, "compare_at_size")):
        monkeypatch.setattr(module, name, lambda *_, name=name, **__: pytest.fail(f"{name} was called again"))
    with caching_recordings():
        assert describe(build_comparison([folder], explained=True)) == describe(comparison)


def test_a_repeated_utilization_table_comes_from_the_cache(comparison, monkeypatch):
    with caching_recordings():
        first = report_cache.load_utilization(comparison, {})
        monkeypatch.setattr(report_cache, "tabulate_method_utilization", lambda *_: "simulated")
        second = report_cache.load_utilization(comparison, {})
        assert len(second.rows) == 2
        assert json.dumps(asdict(second)) == json.dumps(asdict(first))
        assert report_cache.load_utilization(comparison, {"overlap.policy": "fsdp"}) == "simulated"


def test_a_cached_result_belongs_to_its_runs_settings_and_inputs(folder, cache):
    kind = CachedKind("test", lambda value: {"value": value}, lambda data: data["value"])
    first, second = find_runs([folder])
    retimed = replace(first, connections=4.0)
    with_file = replace(first, original={**first.saved, "losses": "/losses.csv"})
    with_code = replace(first, original={**first.saved, "optimizer": {"name": "mine:Rule"}})
    keys = [([first], 1), ([first], 2), ([second], 1), ([first, second], 1), ([retimed], 1)]
    with caching_recordings():
        for offset in (0, 10):
            found = [load_or_compute(kind, *key, lambda at=at + offset: at) for at, key in enumerate(keys)]
            assert found == [*range(len(keys))]
            for run in (with_file, with_code):
                assert load_or_compute(kind, [run], 1, lambda offset=offset: offset) == offset
    assert load_or_compute(kind, *keys[0], lambda: "uncached") == "uncached"


@pytest.mark.slow
@pytest.mark.cover(0)
def test_a_repeated_report_needs_no_torch(folder, comparison, tmp_path):
    code = "import sys\nfrom simdist._src.frontend.commands.cli import app\n"
    code += "try:\n app()\nfinally:\n print('torch' in sys.modules)"
    options = ["report", folder, "--figure", "time_at_two_sizes", "--out", tmp_path]
    output = subprocess.run([sys.executable, "-c", code, *options], capture_output=True, text=True, check=True).stdout
    assert output.split()[-1] == "False"


@pytest.mark.parametrize("change", [{"model": "model.py:build"}, {"link": "fast"}, {"device": "abacus"}, {"sites": 0}])
def test_an_invalid_size_is_rejected_before_training(call, tmp_path, change):
    file = tmp_path / "sweep.yaml"
    file.write_text(yaml.safe_dump(SWEEP | {"at_size": AT_SIZE | change}))
    for command in (["check"], ["sweep", "--out", tmp_path / "runs"]):
        status, _, error = call(*command, file)
        assert status == 2
        assert "at_size" in error
        assert str(*change.values()) in error
    assert not (tmp_path / "runs").exists()


def test_a_folder_cannot_make_a_report_load_a_model(folder, tmp_path, monkeypatch):
    copy = shutil.copytree(folder, tmp_path / "runs")
    (tmp_path / "model.py").write_text(f"open({str(tmp_path / 'executed')!r}, 'w')")
    stored = yaml.safe_load((copy / "sweep.yaml").read_text())
    (copy / "sweep.yaml").write_text(yaml.safe_dump(stored | {"at_size": {"model": f"{tmp_path}/model.py:build"}}))
    monkeypatch.setattr(building, "start_link_map", lambda _: lambda completed: completed)
    monkeypatch.setattr(building, "_start_explaining", lambda own, _: lambda: own)
    found = build_comparison([copy], explained=True)
    assert found.at_size is None
    assert "at_size.model" in found.notes[-1]
    assert not (tmp_path / "executed").exists()


@pytest.mark.parametrize(("seconds", "runs", "is_drawn"), [(0, 3, True), (0, 2, False), (1e6, 3, False)])
def test_a_preview_is_drawn_if_much_training_remains(folder, tmp_path, monkeypatch, seconds, runs, is_drawn):
    monkeypatch.setattr(sweep_preview, "MIN_REMAINING_SECONDS", seconds)
    copy = shutil.copytree(folder, tmp_path / "runs")
    lines = []
    preview = sweep_preview.SweepPreview([simdist.Scenario.from_dict(SWEEP["base"])] * runs, GRID, lines.append)
    for name in ("sweep.yaml", "AdamW", "Orth-Dion"):
        assert not lines
        preview.add(copy / name)
    assert (copy / "preview.png").exists() == bool(lines) == is_drawn


@pytest.mark.slow
def test_the_page_switches_between_the_sizes(folder, comparison, page, tmp_path, monkeypatch):
    def read_times():
        script = "rows => rows.map(row => [row.dataset.name, row.cells[1].dataset.value])"
        rows = page.locator("#link tbody tr").evaluate_all(script)
        return {name: float(seconds) for name, seconds in rows}

    monkeypatch.setattr(html_report, "draw_all", lambda *_: [])
    address = html_report.write_report(comparison, tmp_path).as_uri()
    page.goto(address)
    page.get_by_label("Model").wait_for()
    trained = read_times()
    page.get_by_label("Model").select_option(index=1)
    own = {label: curve[1e10] for label, curve in comparison.at_size.race.curves.items()}
    assert read_times() == pytest.approx(own, rel=ACCURACY)
    for width in (390, 1280):
        page.set_viewport_size({"width": width, "height": 800})
        test_browser.check_agreement(page, comparison.at_size, 1e10)
    assert "gpt2-124m" in page.inner_text("#experiment")
    assert not page.is_visible("#curves")
    page.get_by_label("Model").select_option(index=0)
    assert read_times() == trained
    loss = round_target_up(choose_target_stops(comparison)[-3])
    page.goto(f"{address}#size=gpt2-124m&bandwidth=1Gbit/s&latency=40ms&target={loss:.4g}")
    page.locator("#answer", has_text="40 ms").wait_for()
    expected = plan_at_size(folder, monkeypatch, loss, "1Gbit/s,40ms")
    far = {label: curve[1e9] for label, curve in expected.race.curves.items()}
    assert read_times() == pytest.approx(far, rel=ACCURACY)
    assert re.search(f"as scaled from validation loss {loss:.4g} at a latency of 40 ms", page.inner_text("#conclusion"))
    test_browser.check_drawn_links(page, comparison.at_size.latency, (1e8, 1e12))
    for key in ("Home", "End"):
        page.get_by_role("slider", name="Target loss").press(key)
        assert read_times()
    page.goto(f"{address}#target={list_stops(comparison)[0].target.text}")
    page.locator("#answer", has_text="Choose a target from").wait_for()
    assert not read_times()
    assert "AdamW's, which has no time to" in page.inner_text("#answer") in page.inner_text("#conclusion")


def test_a_built_in_network_needs_no_note_on_its_layout(comparison):
    assert not [note for note in find_second_size(comparison).notes if "outermost axis" in note]


def test_a_report_without_a_second_size_does_not_miss_the_figure(comparison, monkeypatch):
    monkeypatch.setattr("simdist._src.reports.figures.two_sizes.find_second_size", lambda comparison: None)
    assert not draw_two_sizes(comparison).applicable
