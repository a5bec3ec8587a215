"""Model sizes and the rungs of a study are concluded separately."""

import json
import math
from dataclasses import replace

import pytest

import simdist
from simdist._src.extras.studies.comparison import build_comparison
from simdist._src.reports.compare.comparison import compare
from simdist._src.reports.compare.multiplier import TokenMultiplier
from simdist._src.reports.compare.rung_multipliers import select_rung, select_smallest
from simdist._src.reports.compare.rungs import SIZE, Rung, list_series, split_rungs
from simdist._src.reports.figures.ladder import draw_ladder, plot_multipliers
from simdist._src.reports.figures.style import line_styles
from simdist._src.reports.page.html_report import build_report_data, write_report
from simdist._src.reports.summary_tables.ladder import describe_order
from simdist._src.runs.storage.run_reader import find_runs
from simdist.errors import InputError
from tests.runs.resumed_runs import call, keep_figures, report_quickly

__all__ = ["call"]  # a fixture

#: The speed at which each method's loss falls, by width. The order of the methods changes.
RATES = {16: {"AdamW": 0.02, "Dion": 0.04}, 8: {"AdamW": 0.04, "Dion": 0.02}}


@pytest.fixture
def write_sizes(write_run):
    def write(rates=RATES, parameters=lambda width: width**2):
        for width, methods in rates.items():
            for label, rate in methods.items():
                settings = {"label": label, "workload.width": width}
                optimizer = label.split()[0].lower()
                folder = write_run(f"{label}-{width}", optimizer=optimizer, rate=rate, retimed=[1e6], settings=settings)
                summary = json.loads((folder / "summary.json").read_text()) | {"parameters": parameters(width)}
                (folder / "summary.json").write_text(json.dumps(summary))

    return write


def test_each_size_has_the_conclusion_of_its_own_runs(write_sizes, tmp_path):
    write_sizes()
    comparison = build_comparison([tmp_path])
    data = build_report_data(comparison)
    assert comparison.rung.label == "width 16"
    assert [(row["rung"], row["methods"]) for row in data["fastest"]] == [
        ("width 8", ["AdamW"]),
        ("width 16", ["Dion"]),
    ]
    assert "At width 8: AdamW, Dion. At width 16: Dion, AdamW." in data["conclusion"].splitlines()[0]
    for width in RATES:
        alone = build_report_data(build_comparison(sorted(tmp_path.glob(f"*-{width}"))))
        assert data["rungs"][f"width {width}"] == alone
        assert all(f"  {line}" in data["conclusion"] for line in alone["conclusion"].splitlines())
        rows = [row for row in data["methods"] if row["rung"] == f"width {width}"]
        assert all(own.items() <= row.items() for own, row in zip(alone["methods"], rows, strict=True))
    results = simdist.load(tmp_path)
    assert results.fastest()[["rung", "method"]].values.tolist() == [["width 8", "AdamW"], ["width 16", "Dion"]]
    assert {*results.methods["method"]} == {f"{label}, width {width}" for width in RATES for label in RATES[width]}
    times = results.time_to_target()
    assert {*times["method"]} == {*results.methods["method"]}


def test_each_size_is_timed_to_its_own_target(write_sizes, tmp_path):
    write_sizes({8: {"AdamW": 0.01, "Dion": 0.02}, 16: {"AdamW": 0.02, "Dion": 0.04}})
    assert "all 2 rungs: Dion, AdamW." in describe_order(compare([tmp_path]))
    times = simdist.load(tmp_path).time_to_target()
    for width in (8, 16):
        alone = simdist.load(*sorted(tmp_path.glob(f"*-{width}"))).time_to_target()
        assert [*times[times["rung"] == f"width {width}"]["seconds"]] == [*alone["seconds"]]


@pytest.mark.slow
@pytest.mark.parametrize(("largest", "keys"), [(32, [SIZE]), (16, [SIZE, "workload.width"])])
def test_a_setting_that_tells_rungs_of_one_size_apart_is_not_taken_for_the_size(write_sizes, tmp_path, largest, keys):
    write_sizes({**RATES, 32: RATES[16]}, parameters=lambda width: min(width, largest))
    assert [[*rung.position] for rung in split_rungs(find_runs([tmp_path]))] == [keys] * 3


@pytest.mark.slow
def test_the_table_and_the_figure_give_the_multipliers(write_sizes, tmp_path):
    write_sizes(
        {8: {"AdamW": 0.01, "Dion": 0.005}, 16: {"AdamW": 0.01, "Dion": 0.02}, 32: {"AdamW": 0.01, "Dion": 0.04}}
    )
    comparison = build_comparison([tmp_path])
    rows = [row for row in build_report_data(comparison)["ladder"] if row["method"] == "Dion"]
    assert [row["parameters"] for row in rows] == [64, 256, 1024]
    assert [row["token multiplier"] for row in rows] == pytest.approx([2, 0.5, 0.25], rel=0.01)
    assert all(row["best seed"] == row["worst seed"] == pytest.approx(row["token multiplier"]) for row in rows)
    drawn = draw_ladder(comparison)
    assert "arrow" not in drawn.caption
    [axes] = drawn.figure.axes
    assert [row["token multiplier"] for row in rows] in [[*line.get_ydata()] for line in axes.lines]
    assert [tick.get_text().split()[0] for tick in axes.get_xticklabels()] == ["64", "256", "1,024"]


def test_the_figure_draws_seeds_as_dots_and_bounds_as_arrows_beside_their_rung():
    multipliers = {
        "AdamW": TokenMultiplier(1.0, {0: 1.0}, is_baseline=True),
        "Dion": TokenMultiplier(2.0, {0: 1.0, 1: 4.0}),
        "Lion": TokenMultiplier(math.inf, bound="lower", limit=3.0),
        "Muon": TokenMultiplier(0.5, bound="upper", limit=0.5),
    }
    rungs = [Rung("", "", {SIZE: size, "mesh.replicas": 4}, (), None) for size in (64, 256)]
    [axes] = plot_multipliers(dict.fromkeys(rungs, multipliers), line_styles([*multipliers]), "AdamW").axes
    dots = [line.get_xydata().tolist() for line in axes.lines if line.get_marker() == "."]
    assert dots == [[[rung - 1 / 32, 1], [rung - 1 / 32, 4]] for rung in (0, 1)]
    arrows = [y for bars in axes.collections[::2] for _, y in bars.get_segments()[0]]
    assert arrows == pytest.approx([3, 3.12, 0.48, 0.5])
    assert (axes.get_xlabel(), axes.get_xlim()) == ("4 replicas", (-0.4, 1.4))


@pytest.mark.parametrize(("multiplier", "ticks"), [(1.5, [1, 1.1, 1.2, 1.3, 1.4, 1.5]), (5, [1, 2, 3, 5])])
def test_the_ticks_of_the_figure_suit_the_range_of_the_multipliers(multiplier, ticks):
    multipliers = {"AdamW": TokenMultiplier(1.0, is_baseline=True), "Dion": TokenMultiplier(multiplier)}
    rungs = [Rung(str(size), str(size), {SIZE: size}, (), None) for size in (64, 256)]
    [axes] = plot_multipliers(dict.fromkeys(rungs, multipliers), line_styles([*multipliers]), "AdamW").axes
    low, high = axes.get_ylim()
    assert [tick for tick in axes.get_yticks() if low <= tick <= high] == pytest.approx(ticks)


def test_the_smallest_rung_differs_from_the_chosen_one_only_in_size():
    rungs = {
        (size, replicas): Rung(f"{size},{replicas}", "", {SIZE: size, "mesh.replicas": replicas}, (), None)
        for size, replicas in [(16, 2), (4, 4), (2, 2), (8, 2), (32, 2)]
    }
    multipliers = {rung: {"Dion": TokenMultiplier(size)} for (size, _), rung in rungs.items()} | {rungs[2, 2]: {}}
    assert select_smallest(multipliers, rungs[32, 2]) == {"Dion": TokenMultiplier(8)}
    assert select_smallest(multipliers, rungs[8, 2]) == {}


@pytest.mark.parametrize(("replicas", "expected"), [(1, 2), (3, 2), (5, 8), (64, 8)])
def test_the_largest_size_is_taken_at_the_closest_number_of_replicas(write_run, replicas, expected):
    race = compare([write_run()])
    positions = [(10, 5), (20, 2), (20, 8)]
    runs = {size: [replace(race.runs[0], summary={"parameters": size})] for size in (10, 20)}
    rungs = [Rung("", "", {SIZE: size, "mesh.replicas": count}, runs[size], None) for size, count in positions]
    study = replace(race, rungs={rung: replace(race, rung=rung) for rung in rungs})
    assert select_rung(study, replicas).rung.position == {SIZE: 20, "mesh.replicas": expected}


def test_a_bound_is_neither_exported_nor_drawn_as_a_value(write_sizes, tmp_path):
    write_sizes({8: {"AdamW": 0.01, "Dion": 0.005}, 16: {"AdamW": 0.01, "Dion": 0.02}})
    comparison = build_comparison([tmp_path], target=2.0)
    assert build_report_data(comparison)["ladder"][1]["token multiplier"].startswith("over")
    [axes] = draw_ladder(comparison).figure.axes
    assert len(axes.containers) == 1
    assert any(math.isnan(line.get_ydata()[0]) for line in axes.lines)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "by"),
    [
        ({"rates": {8: {"AdamW": 0.02}, 16: {"AdamW": 0.02}}}, None),
        ({"rates": {8: {"AdamW LoRA": 0.02, "Dion LoRA": 0.04}, 16: RATES[16]}}, None),
        ({"parameters": lambda width: 100}, None),
        ({}, ["label", "workload.width"]),
    ],
    ids=["one method", "other rivals", "one size", "grouped by hand"],
)
def test_other_comparisons_stay_one_race(write_sizes, tmp_path, options, by):
    write_sizes(**options)
    comparison = build_comparison([tmp_path], by=by)
    assert not comparison.rungs
    assert len(comparison.methods) == len([*tmp_path.iterdir()])


@pytest.mark.parametrize(
    ("positions", "expected"),
    [
        ([(1, 2), (2, 2), (2, 4), (3, 2)], [(SIZE, "013"), ("mesh.replicas", "12")]),
        ([(1, 2), (2, 2), (3, 4)], [("", "012")]),
    ],
)
def test_lines_join_only_rungs_that_differ_in_one_setting(positions, expected):
    rungs = [
        Rung(str(index), "", {SIZE: size, "mesh.replicas": replicas}, [], None)
        for index, (size, replicas) in enumerate(positions)
    ]
    assert [(key, "".join(rung.label for rung in series)) for key, series in list_series(rungs)] == expected


def test_pages_of_rungs_are_not_written_through_a_symlink(write_sizes, tmp_path, tmp_path_factory):
    write_sizes()
    (tmp_path / "rungs").symlink_to(tmp_path_factory.mktemp("elsewhere"))
    with pytest.raises(InputError, match="symlink"):
        write_report(build_comparison([tmp_path]), tmp_path)


@pytest.mark.slow
def test_the_page_concludes_every_rung_and_links_to_the_smaller_ones(write_sizes, tmp_path, monkeypatch):
    keep_figures(monkeypatch, "multiplier_vs_rungs")
    write_sizes()
    page = write_report(build_comparison([tmp_path]), tmp_path).read_text()
    assert 'href="rungs/width-8/report.html"' in page
    assert page.index("<b>AdamW</b>") < page.index("at width 16</h1>") < page.index("<b>Dion</b>")
    assert "at width 8</h1>" in (tmp_path / "rungs/width-8/report.html").read_text()
    assert (tmp_path / "figures/multiplier_vs_rungs.png").is_file()


def test_the_command_prints_the_ladder_and_the_caveats_of_smaller_rungs(write_sizes, tmp_path, monkeypatch, call):
    report_quickly(monkeypatch)
    write_sizes()
    summary = tmp_path / "Dion-8" / "summary.json"
    summary.write_text(json.dumps(json.loads(summary.read_text()) | {"status": "diverged"}))
    status, printed, errors = call("report", tmp_path)
    assert status == 0, errors
    assert "\nAt width 16:\n" in printed.partition("multiplier")[2]
    assert "Note: At width 8:" in printed + errors
    assert (printed + errors).count("One seed") == 1
