"""A footnote that needs more lines in a column than at the standard width gets room for them."""

from matplotlib.figure import Figure

from simdist._src.reports.figures.footnote import add_footnote
from simdist._src.reports.figures.print_width import drawing_for_width, fit_to_width, parse_figure_width
from simdist._src.reports.figures.style import WIDTH


def test_the_footnote_stays_below_the_label_of_the_x_axis():
    column = parse_figure_width("column", "width")
    figure = Figure(figsize=(WIDTH, 4), layout="constrained")
    axes = figure.subplots()
    axes.set_xlabel("Bandwidth per link (log scale)")
    with drawing_for_width(column):
        add_footnote(axes, "overlap dataflow, buckets auto, latency 10ms one way; not compared alike in tuning")
    fit_to_width(figure, column)
    figure.draw_without_rendering()
    [footnote] = figure.texts
    assert "\n" in footnote.get_text()
    assert footnote.get_window_extent().y1 <= axes.xaxis.label.get_window_extent().y0
