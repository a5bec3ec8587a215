"""Runs on several sizes of the mesh are compared against the number of workers, at one target."""

from itertools import product

import numpy as np
import pytest
import yaml

import simdist
from simdist._src.extras.studies.comparison import build_comparison
from simdist._src.reports.compare.comparison import compare, compare_runs
from simdist._src.reports.compare.scaling import ScalingSeries, list_scaling_series
from simdist._src.reports.figures.comparison import draw_selected
from simdist._src.reports.figures.scaling import SCALING_FIGURES
from simdist._src.reports.page.html_report import build_report_data
from simdist._src.reports.page.scaling_conclusion import build_scaling_conclusions
from tests.runs.resumed_runs import call, keep_figures

__all__ = ["call"]  # a fixture

#: A step takes COMPUTE / workers + 8 SENT / bandwidth seconds, so the methods are level at 90 Mbit/s per worker.
COMPUTE = {"adamw": 0.08, "dion": 0.16}
SENT = {"adamw": 1e6, "dion": 1e5}
RATES = (1e7, 1e8, 1e10)
STEPS = 20


@pytest.fixture
def write_mesh(write_run):
    def write(replicas, shards, settings=None, optimizers=tuple(SENT), folder=".", **more):
        workers = replicas * shards
        mesh = {"mesh.replicas": replicas, "mesh.shards": shards, "workload.batch": 64 // workers}
        for name in optimizers:
            costs = {"sent": SENT[name], "flop_seconds": COMPUTE[name] / workers, "steps": STEPS, **more}
            write_run(f"{folder}/{name}{replicas}x{shards}", optimizer=name, settings=mesh | (settings or {}), **costs)

    return write


@pytest.fixture
def growing(write_mesh, tmp_path):
    for side in (4, 2):
        write_mesh(side, side, {"network.site_size": side}, retimed=RATES)
    return compare([tmp_path])


def list_lines(folder):
    found = list_scaling_series(compare([folder]))
    return {one.title: {label: [*line] for label, line in one.lines.items()} for one in found}


def expect_seconds(name, workers, rate):
    return STEPS * (COMPUTE[name] / workers + 8 * SENT[name] / rate)


def test_tables_and_conclusion_equal_the_closed_form(growing):
    data = build_report_data(growing)
    for row, (workers, name) in zip(data["scaling"], product((4, 16), SENT), strict=True):
        assert (row["workers"], row["method"].lower()) == (workers, name)
        assert row["total bytes"] == 8 * SENT[name] / workers  # the fixture's total is always that of eight workers
        assert row["10 Gbit/s"] == pytest.approx(expect_seconds(name, workers, 1e10))
    ends = [(row["workers"], row["fastest"], round(row["to"] / 1e6)) for row in data["fastest_by_workers"]]
    assert ends == [(4, "Dion", 360), (4, "AdamW", 10_000), (16, "Dion", 1440), (16, "AdamW", 10_000)]
    [answer] = build_scaling_conclusions(growing)
    assert [data["conclusion"].splitlines()[0]] == answer.opening
    assert answer.rows[0] == ("4 workers (2 replicas × 2 shards)", "Dion up to 360 Mbit/s (350 to 370), then AdamW")
    assert "0.116 s on 16 workers, and 3.6× as long on 4" in answer.remarks[1]


def test_figures_plot_the_closed_form(growing):
    times, winners, sent = (drawn.figure for drawn in draw_selected(growing, [*SCALING_FIGURES], None))
    for axes, rate in zip(times.axes, RATES, strict=True):
        for line, name in zip(axes.lines, SENT, strict=True):
            assert dict(line.get_xydata()) == pytest.approx({at: expect_seconds(name, at, rate) for at in (4, 16)})
    assert [bar.get_y() for bar in winners.axes[0].patches] == pytest.approx([1e7, 3.6e8, 1e7, 1.44e9])
    assert [[*line.get_ydata()] for line in sent.axes[0].lines] == [[2e6, 5e5], [2e5, 5e4]]


def test_runs_without_losses_compare_their_steps(growing):
    for run in growing.runs:
        run.summary["engine"] = "plan"
        run.steps.update(dict.fromkeys(("train_loss", "val_loss"), np.full(STEPS, np.nan)))
    series = ScalingSeries("", {at: compare_runs(own.runs) for at, own in growing.by_workers[""].items()})
    assert [own[0].high for own in series.winners.values()] == pytest.approx([3.6e8, 1.44e9])
    [log] = series.measure_log_seconds("Dion", 16, 1e7)
    assert np.exp(log) == pytest.approx(expect_seconds("dion", 16, 1e7) / STEPS)


def test_all_sizes_share_a_target_that_they_reach_unless_one_is_given(write_mesh, tmp_path):
    write_mesh(2, 1)
    write_mesh(4, 1, floor=1.2)
    [series] = list_scaling_series(compare([tmp_path]))
    assert {own.target.loss for own in series.sizes.values()} == {series.sizes[4].runs[0].summary["final_val_loss"]}
    [answer] = build_scaling_conclusions(compare([tmp_path], 3.7))
    assert "AdamW and Dion on 4 workers" in answer.remarks[0]


@pytest.mark.parametrize(
    ("settings", "named"), [({"workload.batch": 32}, "--global-batch"), ({"network.latency": 0.1}, "network.latency")]
)
def test_the_conclusion_opens_with_what_else_changes(write_mesh, tmp_path, settings, named):
    write_mesh(2, 1)
    write_mesh(4, 1, settings)
    [answer] = build_scaling_conclusions(compare([tmp_path]))
    assert [named in sentence for sentence in answer.opening] == [True, False]


@pytest.mark.parametrize(
    ("meshes", "expected"),
    [
        ([(2, 4), (4, 2)], {}),
        ([(1, 1), (2, 1), (2, 4)], {"": [1, 2, 8]}),
        ([*product((2, 4), (2, 8))], {"2 shards": [4, 8], "8 shards": [16, 32]}),
        ([(2, 2), (4, 2), (2, 4), (2, 8)], {"2 replicas": [4, 8, 16], "2 shards": [4, 8]}),
    ],
)
def test_no_axis_shrinks_along_a_line(write_mesh, tmp_path, meshes, expected):
    for mesh in meshes:
        write_mesh(*mesh, optimizers=["adamw"])
    assert list_lines(tmp_path) == {title: {"AdamW": sizes} for title, sizes in expected.items()}


def test_labels_that_span_meshes_name_the_lines(write_mesh, tmp_path):
    for size in (2, 4):
        write_mesh(size, 1, {"label": "DDP"}, ["adamw"])
        write_mesh(1, size, {"label": "FSDP"}, ["adamw"])
    assert list_lines(tmp_path) == {"": {"DDP": [2, 4], "FSDP": [2, 4]}}


def test_labels_of_single_meshes_give_way_to_the_settings(write_mesh, tmp_path):
    for size, name in product((2, 4), SENT):
        write_mesh(size, 1, {"label": f"{name} on {size}"}, [name])
    assert list_lines(tmp_path) == {"": {"AdamW": [2, 4], "Dion": [2, 4]}}


@pytest.mark.parametrize("budgets", ["auto", []])
def test_sizes_differ_in_steps_only_if_the_user_has_set_them(write_mesh, tmp_path, budgets):
    study = {"base": {"steps": STEPS}, "methods": {"AdamW": {}}, "budgets": budgets}
    (tmp_path / "study.yaml").write_text(yaml.safe_dump(study))
    write_mesh(2, 1, {"label": "AdamW"}, ["adamw"], "long", steps=2 * STEPS)
    for size in (2, 4) if budgets else (4,):
        write_mesh(size, 1, {"label": "AdamW"}, ["adamw"], "short")
    conclusion = build_report_data(compare([tmp_path]))["conclusion"]
    assert ("The sizes also differ in steps." in conclusion) == (not budgets)


def test_different_methods_on_different_meshes_form_no_line(write_mesh, tmp_path):
    write_mesh(2, 1, optimizers=["adamw"])
    write_mesh(4, 1, optimizers=["dion"])
    assert list_lines(tmp_path) == {}


def test_rungs_that_differ_in_more_than_the_mesh_are_separate_series(write_mesh, tmp_path):
    rungs = [{"mesh.replicas": size, "schedule.every": every} for size, every in product((2, 4), (5, 10))]
    (tmp_path / "study.yaml").write_text(yaml.safe_dump({"rungs": rungs}))
    for index, rung in enumerate(rungs):
        write_mesh(rung["mesh.replicas"], 1, rung | {"label": "AdamW"}, ["adamw"], f"rungs/{index}/runs")
        (tmp_path / f"rungs/{index}/study.yaml").write_text("{}")
    assert list_lines(tmp_path) == {f"every {every} steps": {"AdamW": [2, 4]} for every in (5, 10)}


@pytest.mark.slow
@pytest.mark.cover(0)
def test_each_size_of_a_sweep_agrees_with_a_report_of_its_runs_alone(call, tmp_path, monkeypatch):
    keep_figures(monkeypatch, "*_workers")
    base = simdist.Scenario.from_dict(
        {"steps": 6, "workload": "teacher", "optimizer": {"name": "sgd", "lr": 0.05}, "compute": {"device": "cpu-core"}}
    )
    methods = {"<b>fp32": {}, "int8": {"wire.grads": "int8"}}
    meshes = {"mesh.replicas": [1, 2, 4]}
    simdist.sweep(base, meshes, "s", methods=methods, global_batch=1024, retime={"network.bandwidth": RATES})
    [series] = list_scaling_series(build_comparison([tmp_path / "s"]))
    for workers in (2, 4):
        own = series.sizes[workers]
        alone = build_comparison([run.path for run in own.runs], series.target.loss)
        assert own.one_site.seconds == pytest.approx(alone.one_site.seconds)
        assert [one.labels for one in own.ranges] == [one.labels for one in alone.ranges]
        assert [one.high for one in own.ranges] == pytest.approx([one.high for one in alone.ranges], rel=0.03)
    assert "by number of workers" in call("report", "s")[1].splitlines()[0]
    page = (tmp_path / "s" / "report.html").read_text()
    assert all(page.index(f'id="{name}"') < page.index('id="top"') for name in SCALING_FIGURES)
    assert "<b>fp32" not in page
