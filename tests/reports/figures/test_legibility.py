"""Figures have round ticks and captions that match them, and stay legible at the width of a paper's column."""

import re
from itertools import combinations

import pytest
from matplotlib.text import Text

import simdist
from simdist._src.reports.compare.comparison import compare
from simdist._src.reports.figures import comparison as figures
from simdist._src.reports.figures.comparison import FIGURE_BUILDERS
from simdist._src.reports.figures.footnote import add_footnote
from simdist._src.reports.figures.print_width import fit_to_width, parse_figure_width
from simdist._src.reports.figures.style import add_line_legend, line_styles, new_figure
from simdist.errors import InputError
from tests.runs.resumed_runs import call

__all__ = ["call"]  # a fixture

RATES = (1e6, 1e11)


def list_ticks(axes):
    low, high = axes.get_xlim()
    return [label for label in axes.get_xticklabels() if low <= label.get_position()[0] <= high]


@pytest.mark.parametrize("width", ["column", 3.25, "3.25in", "82.55 mm", "8.255cm", "234.8775pt"])
def test_widths_are_converted_to_inches(width):
    assert parse_figure_width(width, "width") == pytest.approx(3.25)


@pytest.mark.parametrize("width", ["wide", "84", "1in", "300px", "", -3, float("nan"), True])
def test_unusable_widths_are_rejected(width, tmp_path):
    with pytest.raises(InputError, match=f"figure_width: got {width!r}"):
        simdist.report(tmp_path, figure_width=width)


@pytest.mark.slow
def test_saved_figures_have_the_width_asked_for(write_run, tmp_path, call, monkeypatch):
    few = {name: FIGURE_BUILDERS[name] for name in ("time_split", "nu_vs_steps", "drift_vs_steps")}
    monkeypatch.setattr(figures, "FIGURE_BUILDERS", few)
    monkeypatch.setattr("simdist._src.reports.page.html_report.draw_all", figures.draw_all)
    assert call("report", write_run(), "--figure-width", "3in")[0] == 0
    assert re.search(rb"/MediaBox \[ 0 0 216 ", (tmp_path / "run/figures/time_split.pdf").read_bytes())


@pytest.mark.slow(quick=1)
@pytest.mark.parametrize("name", ["time_vs_bandwidth", "pareto", "bytes_by_purpose"])
def test_text_fits_a_column_at_a_legible_size(write_run, tmp_path, name):
    write_run("a", retimed=RATES, settings={"label": "a method with a name much too long for one line of the legend"})
    write_run("b", optimizer="dion", sent=1e5, retimed=RATES)
    figure = FIGURE_BUILDERS[name](compare([tmp_path])).figure
    fit_to_width(figure, 3.25)
    figure.draw_without_rendering()
    texts = [text for axes in figure.axes for text in (axes.xaxis.label, axes.yaxis.label, *list_ticks(axes))]
    texts = [text for text in (*texts, *figure.legends[0].findobj(Text)) if text.get_text()]
    boxes = [text.get_window_extent() for text in texts]
    assert min(text.get_fontsize() for text in texts) > 6.5
    assert all(figure.bbox.contains(*corner) for box in boxes for corner in box.corners())
    assert not any(one.overlaps(other) for one, other in combinations(boxes, 2))


@pytest.mark.slow
def test_pareto_has_two_panels_per_row_and_round_ticks(write_run, tmp_path):
    write_run("a", sent=2.37e6, retimed=RATES)
    write_run("b", optimizer="dion", sent=2.71e6, retimed=RATES)
    panels = FIGURE_BUILDERS["pareto"](compare([tmp_path])).figure.axes
    assert [axes.get_subplotspec().rowspan.start for axes in panels] == [0, 1, 1]
    assert [label.get_text() for label in list_ticks(panels[0])] == ["4 GB", "4.5 GB"]


@pytest.mark.parametrize(
    ("rates", "sent", "entries"),
    [
        ([0.2, 0.2], 1e5, ["Dion"]),
        ([0.02, 0.02], 1e6, ["tie"]),
        # One seed of Dion misses the lowest targets, and on slow links its whole run is shorter than AdamW's time.
        ([0.019, 0.021], 1e4, ["AdamW", "Dion", "tie", "pale: with more steps, another may be faster"]),
    ],
)
def test_best_method_lists_only_the_regions_that_it_shows(write_run, tmp_path, rates, sent, entries):
    for seed, rate in enumerate(rates):
        write_run(f"a{seed}", retimed=RATES, settings={"seed": seed})
        write_run(f"b{seed}", optimizer="dion", rate=rate, sent=sent, retimed=RATES, settings={"seed": seed})
    drawn = FIGURE_BUILDERS["best_method"](compare([tmp_path]))
    assert [text.get_text() for text in drawn.figure.legends[0].get_texts()] == entries


@pytest.mark.parametrize("length", [10, 20, 35])
def test_a_legend_of_wide_letters_fits_the_figure(length):
    figure, _ = new_figure(3)
    add_line_legend(figure, line_styles([f"{'D' * length}{index}" for index in range(4)]))
    [legend] = figure.legends
    assert legend.get_window_extent().width <= figure.bbox.width


@pytest.mark.parametrize("is_shared", [False, True])
def test_a_long_footnote_fits_below_the_axis_label(is_shared):
    figure, [axes] = new_figure(3)
    label = figure.supxlabel("Bandwidth", fontsize=10) if is_shared else axes.set_xlabel("Bandwidth")
    add_footnote(axes, "; ".join(["imported losses, planned times"] * 8))
    figure.draw_without_rendering()
    box = figure.texts[-1].get_window_extent()
    assert all(figure.bbox.contains(*corner) for corner in box.corners())
    assert box.y1 < label.get_window_extent().y1 - label.get_fontsize() * figure.dpi / 72
