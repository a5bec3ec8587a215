"""Figures show units and one line per run, are legible without color, and are byte-for-byte reproducible."""

from __future__ import annotations

from collections import UserDict
from functools import cache, partial
from pathlib import Path

import numpy as np
import pytest

from simdist._src.reports.compare.comparison import compare
from simdist._src.reports.figures.comparison import FIGURE_BUILDERS, ReportFigure, draw_all, save_figure
from simdist._src.reports.figures.loss import loss_limits
from simdist._src.reports.figures.scaling import SCALING_FIGURES
from simdist._src.reports.figures.style import BAR_STYLES, LINE_STYLES
from simdist._src.reports.summary_tables.utilization import UtilizationCurve, UtilizationTable

RATES = (1e7, 1e8, 1e9, 1e10)


def drawn_from(path: Path) -> dict[str, ReportFigure]:
    comparison = compare([path])
    used = UtilizationTable([over_bandwidth(method.label) for method in comparison.shown], {})
    return {drawn.name: drawn for drawn in draw_all(comparison, used)}


def over_bandwidth(label: str) -> UtilizationCurve:
    """Steps of a second and 1e8 bits, half a second of it useful."""
    curve = {10.0 ** (half / 2): 1 + 10 ** (8 - half / 2) for half in range(6, 31)}
    return UtilizationCurve(label, 0.5, 1.0, curve, {0.25: 1e8}, {1.0: 1e8})


class LazyFigures(UserDict):
    """Figures by name, each drawn on first use."""

    def __getitem__(self, name: str) -> ReportFigure:
        return self.data[name]()


@pytest.fixture
def figures(write_run, tmp_path: Path) -> LazyFigures:
    write_run("a", optimizer="adamw", sent=4e6, flop_seconds=0.01, retimed=RATES)
    write_run("b", optimizer="dion", sent=4e5, flop_seconds=0.02, retimed=RATES, nu=1.2, drift=0.01)
    comparison = compare([tmp_path])
    draws = {name: cache(partial(draw, comparison)) for name, draw in FIGURE_BUILDERS.items()}
    return LazyFigures(draws, computing_vs_bandwidth=lambda: drawn_from(tmp_path)["computing_vs_bandwidth"])


def lines(axes, labels=("AdamW", "Dion")) -> list:
    return [line for line in axes.lines if line.get_label() in labels]


@pytest.mark.slow
def test_every_figure_is_drawn_when_the_data_is_there(figures) -> None:
    omitted = {name: drawn.applicable for name, drawn in figures.items() if drawn.figure is None}
    assert omitted == dict.fromkeys(
        (
            "best_by_link",
            "time_at_two_sizes",
            "multiplier_vs_rungs",
            "nu_vs_rank",
            "loss_by_rank",
            *SCALING_FIGURES,
            "data_shards",
            "replica_drift",
        ),
        False,
    )


@pytest.mark.slow
def test_log_axes_are_marked(figures) -> None:
    for figure in filter(None, (drawn.figure for drawn in figures.values())):
        for axes in figure.axes:
            assert ("log scale" in axes.get_xlabel() + figure.get_supxlabel()) == (axes.get_xscale() == "log")
            assert ("log scale" in axes.get_ylabel()) == (axes.get_yscale() == "log")


def test_the_target_line_is_labeled_and_unlike_any_method(figures) -> None:
    [axes] = figures["best_method"].figure.axes
    [target] = [line for line in axes.lines if line.get_gid() == "target"]
    assert target.get_color() not in {style.color for style in LINE_STYLES}
    assert not target.is_dashed()
    assert any(text.get_text().startswith("target") for text in axes.texts)


@pytest.mark.slow
@pytest.mark.cover(3)
@pytest.mark.parametrize(
    ("name", "x", "y"),
    [
        ("loss_vs_steps", "Optimizer steps", "Validation loss (nats per byte)"),
        ("loss_vs_bytes", "Total bytes sent, all workers (log scale)", "Validation loss (nats per byte)"),
        ("time_vs_bandwidth", "Bandwidth per link (log scale)", "Simulated seconds to validation loss"),
        ("computing_vs_bandwidth", "Bandwidth per link (log scale)", "Share of time in forward and backward"),
        ("bytes_by_purpose", "Bytes per step, all workers (MB)", ""),
        ("time_split", "Simulated time per step (ms) at 100 Mbit/s", ""),
    ],
)
def test_axes_say_what_they_show_in_which_unit(figures, name: str, x: str, y: str) -> None:
    axes = figures[name].figure.axes[0]
    assert axes.get_xlabel() == x
    assert axes.get_ylabel().startswith(y)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["loss_vs_steps", "loss_vs_bytes", "time_vs_bandwidth", "computing_vs_bandwidth"])
def test_one_line_per_run_and_a_legend_entry_for_each(figures, name: str) -> None:
    figure = figures[name].figure
    assert [line.get_label() for line in lines(figure.axes[0])] == ["AdamW", "Dion"]
    assert [text.get_text() for text in figure.legends[0].get_texts()][:2] == ["AdamW", "Dion"]


@pytest.mark.slow
def test_time_panels_are_low_middle_high_and_share_their_loss_axis(figures) -> None:
    axes = figures["loss_vs_time"].figure.axes
    assert [panel.get_title() for panel in axes] == ["10 Mbit/s", "1 Gbit/s", "10 Gbit/s"]
    assert len({panel.get_ylim() for panel in axes}) == 1
    assert figures["loss_vs_time"].figure.get_supxlabel().startswith("Simulated time (seconds")


@pytest.mark.slow
def test_bandwidth_ticks_read_as_rates(figures) -> None:
    figure = figures["time_vs_bandwidth"].figure
    figure.canvas.draw()
    ticks = [tick.get_text() for tick in figure.axes[0].get_xticklabels()]
    assert ticks == ["10 Mbit/s", "100 Mbit/s", "1 Gbit/s", "10 Gbit/s"]


def test_crossover_is_marked_between_the_names_of_the_fastest(figures) -> None:
    axes = figures["time_vs_bandwidth"].figure.axes[0]
    [mark] = [line for line in axes.lines if line.get_gid() == "crossover"]
    # Seconds a step are 0.01 + 3.2e7/B and 0.02 + 3.2e6/B.
    assert mark.get_xdata()[0] == pytest.approx(2.88e9)
    assert [text.get_text() for text in axes.texts] == ["Dion", "AdamW", "2.9 Gbit/s (2.8 to 3)"]
    [interval] = [patch for patch in axes.patches if patch.get_gid() == "interval"]
    assert (interval.get_x(), interval.get_width()) == pytest.approx((2.8e9, 0.2e9))


def test_speedup_equals_the_ratio_of_step_times(figures) -> None:
    adamw, dion = lines(figures["speedup_vs_bandwidth"].figure.axes[0])
    rates = dion.get_xdata()
    assert adamw.get_ydata() == pytest.approx(1)
    assert dion.get_ydata() == pytest.approx((0.01 + 3.2e7 / rates) / (0.02 + 3.2e6 / rates))


@pytest.mark.slow
def test_names_on_the_map_stay_on_it(write_run, tmp_path: Path) -> None:
    """One is first over a narrow strip at the left only, as wide as half of its long name."""
    for name, sent, computing in (("a name of many words, as people write them", 4e5, 0.3), ("b", 4e6, 0.01)):
        for seed in (0, 1):
            settings = {"label": name, "seed": seed}
            write_run(f"{name}{seed}", sent=sent, flop_seconds=computing, retimed=RATES, settings=settings)
    figure = FIGURE_BUILDERS["best_method"](compare([tmp_path])).figure
    assert figure is not None
    figure.canvas.draw()
    [axes] = figure.axes
    names = [text for text in axes.texts if not text.get_text().startswith("target")]
    assert names
    for text in names:
        box = text.get_window_extent()
        assert axes.bbox.x0 <= box.x0 < box.x1 <= axes.bbox.x1


def test_bars_stack_to_the_bytes_of_a_step(figures) -> None:
    axes = figures["bytes_by_purpose"].figure.axes[0]
    assert [text.get_text() for text in axes.get_yticklabels()] == ["AdamW", "Dion"]
    assert sum(bars[0].get_width() for bars in axes.containers) == pytest.approx(8 * 4.0)
    assert len({bars[0].get_hatch() for bars in axes.containers}) == 4


def test_bars_stack_to_the_time_of_a_step(figures) -> None:
    axes = figures["time_split"].figure.axes[0]
    parts = {bars.get_label(): [bar.get_width() for bar in bars] for bars in axes.containers}
    # 10 and 20 ms of computing, a quarter of it over traffic; 32 and 3.2 Mbit over 100 Mbit/s
    assert parts["compute"] == pytest.approx([7.5, 15.0])
    assert parts["overlapped"] == pytest.approx([2.5, 5.0])
    assert parts["exposed communication"] == pytest.approx([320.0, 32.0])
    assert [text.get_text() for text in axes.texts] == ["330 ms", "52 ms"]
    assert len({bars[0].get_hatch() for bars in axes.containers}) == 3


@pytest.mark.slow
def test_utilisation_is_drawn_where_it_changes_for_runs_that_have_it(write_run, tmp_path: Path) -> None:
    write_run("a", optimizer="adamw", retimed=RATES)
    write_run("b", optimizer="dion", retimed=RATES)
    comparison = compare([tmp_path])
    row = over_bandwidth("Dion")
    used = UtilizationTable([row], {"AdamW": "no reason"})
    drawn, none = (
        next(drawn for drawn in draw_all(comparison, each) if drawn.name == "computing_vs_bandwidth")
        for each in (used, None)
    )
    [line] = lines(drawn.figure.axes[0])
    assert line.get_label() == "Dion"
    assert {float(x): float(y) for x, y in line.get_xydata()}.items() <= row.shares.items()
    assert row.shares[1e8] == 0.25
    left, right = drawn.figure.axes[0].get_xlim()
    assert 1e5 < left < 1e8 < right < 1e12  # where nothing changes any more is not shown
    # re-timings do not tell a model's computing from an optimizer's
    assert none.figure is None
    assert not none.applicable


def test_styles_differ_without_colour() -> None:
    assert len({style.marker for style in LINE_STYLES}) == len(LINE_STYLES)
    assert len({str(style.dashes) for style in LINE_STYLES}) == len(LINE_STYLES)
    assert len({hatch for _, hatch in BAR_STYLES}) == len(BAR_STYLES)


def test_nu_band_spans_the_matrices(figures) -> None:
    [line] = lines(figures["nu_vs_steps"].figure.axes[0])
    assert line.get_ydata() == pytest.approx(1.2 * 1.1)
    band = figures["nu_vs_steps"].figure.axes[0].collections[0].get_paths()[0].vertices[:, 1]
    assert (band.min(), band.max()) == pytest.approx((1.2, 1.44))


def test_drift_is_the_mean_over_matrices(figures) -> None:
    [line] = lines(figures["drift_vs_steps"].figure.axes[0])
    assert line.get_xdata().tolist() == list(range(5, 201, 5))
    assert line.get_ydata() == pytest.approx(0.01 * line.get_xdata())


@pytest.mark.slow
def test_files_are_the_same_bytes_each_time(figures, write_run, tmp_path: Path) -> None:
    comparison = compare([tmp_path])
    for name in ("best_method", "time_split"):
        first = save_figure(figures[name].figure, tmp_path / "one" / name)
        second = save_figure(FIGURE_BUILDERS[name](comparison).figure, tmp_path / "two" / name)
        assert [path.read_bytes() for path in first] == [path.read_bytes() for path in second]
        assert b"dc:date" not in first[1].read_bytes()


@pytest.mark.slow
def test_one_run_without_retimings_leaves_figures_out_with_a_reason(write_run, tmp_path: Path) -> None:
    write_run(retimed=())
    figures = drawn_from(tmp_path)
    reasons = {name: drawn.reason for name, drawn in figures.items() if drawn.figure is None}
    assert set(reasons) == {
        "best_by_link",
        *("speedup_vs_bandwidth", "loss_vs_bandwidth", "time_at_two_sizes"),
        *("time_vs_bandwidth", "best_method", *SCALING_FIGURES, "pareto", "nu_vs_steps", "drift_vs_steps"),
        *("nu_vs_rank", "loss_by_rank", "data_shards", "replica_drift", "multiplier_vs_rungs"),
    }
    assert "100 Mbit/s" in reasons["time_vs_bandwidth"]
    assert not any("`" in drawn.title + drawn.caption + drawn.reason for drawn in figures.values())


def test_runs_that_share_no_bandwidth_show_their_own_networks(write_run, tmp_path: Path) -> None:
    write_run("a", optimizer="adamw", bandwidth=1e7)
    write_run("b", optimizer="muon", bandwidth=1e8)
    figures = drawn_from(tmp_path)
    names = [text.get_text() for text in figures["time_split"].figure.axes[0].get_yticklabels()]
    assert names == ["AdamW, 10 Mbit/s", "Muon, 100 Mbit/s"]
    drawn = figures["loss_vs_time"]
    assert ["own network" in axes.get_title() for axes in drawn.figure.axes] == [True]
    assert "No bandwidth is common" in drawn.caption


def test_a_run_that_sends_nothing_has_no_figure_of_bytes(write_run, tmp_path: Path) -> None:
    write_run(sent=0.0)
    figures = drawn_from(tmp_path)
    assert "sent no bytes" in figures["loss_vs_bytes"].reason
    assert "no run sent any bytes" in figures["bytes_by_purpose"].reason


def test_a_run_that_blows_up_does_not_flatten_the_others() -> None:
    learns, explodes = (
        {"step": np.arange(1.0, 4), "train_loss": losses, "val_loss": losses}
        for losses in (np.array([2.0, 1.0, 0.5]), np.array([2.0, 1e2, 1e4]))
    )
    assert loss_limits([learns, explodes], "validation")[1] < 2.5
    assert loss_limits([explodes], "validation")[1] > 1e4
