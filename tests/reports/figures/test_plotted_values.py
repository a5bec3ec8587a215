"""Figures draw the numbers that they are given, within their axes."""

import numpy as np
import pytest

from simdist._src.reports.compare.comparison import compare
from simdist._src.reports.figures.comparison import FIGURE_BUILDERS
from simdist._src.reports.figures.loss import loss_limits
from simdist._src.reports.figures.memory import MemoryInterval, plot_memory_over_step
from simdist._src.reports.figures.print_width import drawing_for_width, estimate_text_share, parse_figure_width
from simdist._src.reports.figures.time_vs_bandwidth import plot_speedup_vs_bandwidth, plot_time_vs_bandwidth
from simdist._src.reports.figures.utilization import plot_utilization
from simdist._src.reports.summary_tables.partition import partition_table

COURSE = [
    MemoryInterval(0.0, 1.0, {"state": 2e9, "unused": 0.0, "activations": 1e9}),
    MemoryInterval(1.0, 3.0, {"state": 2e9, "unused": 0.0, "activations": 5e9}),
    MemoryInterval(3.0, 8.0, {"state": 2e9, "unused": 0.0, "activations": 0.0}),
]
PARTITION = {
    "name": "dirichlet",
    "seed": 0,
    "unit": "images",
    "by": "label",
    "groups": ["cat", "dog"],
    "shards": [
        {"first_worker": 0, "last_worker": 3, "size": 300, "shares": [0.25, 0.75]},
        {"first_worker": 4, "last_worker": 4, "size": 100, "shares": [0.0, 1.0]},
    ],
    "sha256": "00",
}


def list_legend(figure):
    return [text.get_text() for text in figure.legends[0].get_texts()]


@pytest.mark.parametrize(("device", "levels"), [(None, [8]), (16e9, [8]), (15e9, [8, 15]), (6e9, [8, 6])])
def test_memory_is_stacked_in_gigabytes_below_the_limits_that_are_near(device, levels):
    figure = plot_memory_over_step(COURSE, 8e9, device, "gpu")
    [axes] = figure.axes
    assert [area.get_paths()[0].vertices[:, 1].max() for area in axes.collections] == [2, 7]
    assert [line.get_ydata()[0] for line in axes.lines] == levels
    assert [text.xy for text in axes.texts] == [(3, 7), *zip((0, 8), levels, strict=False)]
    assert axes.texts[0].get_text() == "7GB in use"
    assert (axes.get_xlim(), axes.get_ylim()[0]) == ((0, 8), 0)
    assert max(levels) < axes.get_ylim()[1] < 1.2 * max(levels)
    assert list_legend(figure) == ["activations", "state"]


def test_the_phases_of_a_pipeline_are_named_at_their_middle():
    [axes] = plot_memory_over_step(COURSE, 8e9, None, "gpu", ["forward", "backward", "backward"]).axes
    assert [(label.get_text(), label.get_position()[0]) for label in axes.get_xticklabels()] == [
        ("forward", 0.5),
        ("backward", 4.5),
    ]
    assert list(axes.get_xticks(minor=True)) == [0, 1]


def test_utilization_has_its_curves_the_link_and_the_target():
    curves = {"Dion": {1e8: 0.3, 1e9: 0.9}, "AdamW": {1e8: 0.1, 1e9: 0.5}}
    figure = plot_utilization(curves, 5e8, 0.8, "at 1 ms", {1e8: 0.4, 1e9: 0.4})
    [axes] = figure.axes
    *methods, link, target = axes.lines
    assert {line.get_label(): dict(line.get_xydata().tolist()) for line in methods} == curves
    assert len({line.get_color() for line in methods}) == 2
    assert (link.get_xdata()[0], target.get_ydata()[0]) == (5e8, 0.8)
    assert [text.xy for text in axes.texts] == [(5e8, 1), (1, 0.8)]
    assert axes.get_ylim() == pytest.approx((0, 1), abs=0.1)
    assert axes.yaxis.get_major_formatter()(0.5) == "50%"
    assert list_legend(figure) == ["Dion", "AdamW", "One site is faster"]


def compare_costs(write_run, names=("adamw", "muon", "dion")):
    """Compare methods with equal losses, each of which sends less and computes longer than the one before."""
    costs = {
        "adamw": {"sent": 1e6, "flop_seconds": 0.01},
        "muon": {"sent": 1e5, "flop_seconds": 0.02},
        "dion": {"sent": 1e4, "flop_seconds": 0.05},
    }
    rates = [1e6, 1e7, 1e8, 1e9, 1e10]
    return compare([write_run(name, optimizer=name, retimed=rates, **costs[name]) for name in names])


def list_rings(figure):
    return {line.get_gid(): line.get_xydata()[0] for line in figure.axes[0].lines if "ring" in (line.get_gid() or "")}


def test_a_ring_marks_where_each_method_stops_beating_the_uncompressed_one(write_run):
    rings = list_rings(plot_time_vs_bandwidth(compare_costs(write_run)))
    expected = {"ring Muon": 8 * (1e6 - 1e5) / 0.01, "ring Dion": 8 * (1e6 - 1e4) / 0.04}
    assert {name: rate for name, (rate, _) in rings.items()} == pytest.approx(expected, rel=0.01)
    for rate, height in rings.values():
        assert height == pytest.approx(200 * (0.01 + 8e6 / rate))


def test_a_crossover_that_limits_a_range_gets_no_ring(write_run):
    comparison = compare_costs(write_run, ("adamw", "muon"))
    assert len(comparison.ranges) == 2
    assert list_rings(plot_time_vs_bandwidth(comparison)) == {}


def test_a_speedup_is_the_time_of_the_baseline_over_that_of_the_method(write_run):
    comparison = compare_costs(write_run)
    [axes] = plot_speedup_vs_bandwidth(comparison, "AdamW").axes
    lines = {line.get_label(): line for line in axes.lines}
    curves = comparison.time_curves
    for label, curve in curves.items():
        expected = [curves["AdamW"][rate] / curve[rate] for rate in (1e6, 1e10)]
        assert lines[label].get_ydata()[[0, -1]] == pytest.approx(expected)
        assert axes.get_ylim()[0] < min(expected) <= max(expected) < axes.get_ylim()[1]
    assert axes.get_yscale() == "log"


def test_the_bars_and_rows_of_a_partition_have_its_sizes(write_run):
    comparison = compare([write_run(environment={"data_partition": PARTITION})])
    figure = FIGURE_BUILDERS["data_shards"](comparison).figure
    [axes] = figure.axes
    bars = [(round(bar.get_center()[1]), bar.get_x(), bar.get_width()) for bar in axes.patches]
    assert bars == [(0, 0, 300), (1, 0, 100), (0, 0, 75), (0, 75, 225), (1, 0, 100)]
    assert (axes.get_ylim(), list_legend(figure)) == ((1.5, -0.5), ["cat", "dog"])
    assert [[getattr(cell, "text", cell) for cell in row[1:]] for row in partition_table(comparison).rows] == [
        ["0", "0–3", "300 images", "75.0%", "label: dog (75.0%), cat (25.0%)"],
        ["1", "4", "100 images", "25.0%", "label: dog (100.0%)"],
    ]


def test_loss_curves_pass_through_the_steps_bytes_and_times_of_each_evaluation(write_run):
    comparison = compare([write_run(steps=40, sent=1e6, flop_seconds=0.02)])
    steps = np.array([10, 20, 30, 40])
    for name, per_step in (("loss_vs_steps", 1), ("loss_vs_bytes", 8e6), ("loss_vs_time", 0.1)):
        [axes] = FIGURE_BUILDERS[name](comparison).figure.axes
        [line] = [line for line in axes.lines if line.get_label() == "AdamW"]
        assert line.get_xdata() == pytest.approx(steps * per_step)
        assert line.get_ydata() == pytest.approx(1 + 4 * np.exp(-0.02 * steps))
        low, high = axes.get_xlim()
        assert 0 <= low < 10 * per_step
        assert 40 * per_step <= high < 44 * per_step


@pytest.mark.parametrize(
    ("curves", "limits"),
    [
        ([[9, 5, 4, 3]], (2.9, 5.1)),
        ([[9, 5, 4, 3], [9, 7, 7, 2]], (1.75, 7.25)),
        ([[9, 5, 4, 3], [9, 7, 50, 100]], (2.7, 9.3)),
        ([[np.nan] * 4], (0, 1)),
    ],
)
def test_the_loss_axis_leaves_out_the_start_and_a_diverging_run(curves, limits):
    tables = [{"step": np.arange(1, 5), "val_loss": x, "train_loss": x} for x in np.array(curves, dtype=float)]
    assert loss_limits(tables, "validation") == pytest.approx(limits)


@pytest.mark.parametrize("width", ["5", 5, "12.7cm", "127 mm", "361.35pt"])
def test_widths_are_read_in_every_unit(width):
    assert parse_figure_width(width, "width") == pytest.approx(5)


def test_labels_take_more_of_a_column_than_of_a_screen():
    assert estimate_text_share("0123456789") == pytest.approx(0.145)
    with drawing_for_width(3.25):
        assert 0.2 < estimate_text_share("0123456789") < 0.3
