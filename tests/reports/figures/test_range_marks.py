"""Ranges, crossovers and break-evens are drawn at their bandwidths, and in the colors of their methods."""

from itertools import pairwise

import pytest
from matplotlib.colors import to_hex
from matplotlib.figure import Figure

from simdist._src.reports.compare.fastest_ranges import Crossover, FastestRange
from simdist._src.reports.figures.fastest_ranges import (
    MARKER_WIDTH,
    ROW_POINTS,
    TIE_COLOR,
    mark_break_evens,
    shade_ranges,
)
from simdist._src.reports.figures.style import ONE_SITE_LINE, line_styles

STYLES = line_styles(["Dion", "Muon"])
CROSSOVER = Crossover(1e8, 5e7, 2e8, "Dion", "Muon")
RANGES = [
    FastestRange(1e6, 1e7, ("alone",), one_site=("alone",)),
    FastestRange(1e7, 1e8, ("Dion",), end=CROSSOVER),
    FastestRange(1e8, 1e9, ("Muon",), start=CROSSOVER),
    FastestRange(1e9, 1e10, ("Muon", "Dion")),
]


@pytest.fixture
def axes():
    return Figure().add_subplot(xscale="log", xlim=(1e6, 1e10), autoscalex_on=False)


def select(artists, gid):
    return [one for one in artists if one.get_gid() == gid]


def list_spans(axes, gid):
    return [(one.get_x(), one.get_x() + one.get_width()) for one in select(axes.patches, gid)]


def test_each_range_has_its_limits_its_color_and_its_name(axes):
    shade_ranges(axes, RANGES, STYLES)
    colors = [ONE_SITE_LINE["color"], STYLES["Dion"].color, STYLES["Muon"].color, TIE_COLOR]
    for gid in ("range", "winner"):
        assert list_spans(axes, gid) == [(one.low, one.high) for one in RANGES]
        assert [to_hex(one.get_facecolor()) for one in select(axes.patches, gid)] == [*map(to_hex, colors)]
    assert [bool(one.get_hatch()) for one in select(axes.patches, "winner")] == [False, False, False, True]
    assert list_spans(axes, "interval") == [(5e7, 2e8)]
    assert [line.get_xdata()[0] for line in select(axes.lines, "crossover")] == [1e7, 1e8, 1e9]
    names = {" ".join(text.get_text().split()): text.get_position() for text in axes.texts[:4]}
    assert [*names] == ["alone", "Dion", "Muon", "tie: Muon or Dion"]
    assert [x for x, _ in names.values()] == pytest.approx([1 / 8, 3 / 8, 5 / 8, 7 / 8])
    strip = select(axes.patches, "winner")[0]
    assert strip.get_y() == 1
    assert [y for _, y in names.values()] == pytest.approx([1 + strip.get_height() / 2] * 4)
    limits = {text.get_text(): text.xy[0] for text in axes.texts[4:]}
    assert limits == pytest.approx({"10 Mbit/s": 0.25, "100 Mbit/s (50 to 200)": 0.5, "1 Gbit/s": 0.75})


def test_limits_that_would_overlap_take_separate_rows_within_the_axes(axes):
    limits = [1e6, 1.1e6, 1.2e6, 1e8, 9.9e9, 1e10]
    ranges = [FastestRange(low, high, ("Dion",)) for low, high in pairwise(limits)]
    assert shade_ranges(axes, ranges, STYLES) == 2
    first, second, third, last = axes.texts[-4:]
    assert [text.xyann[1] - first.xyann[1] for text in (second, third, last)] == [ROW_POINTS, 0, 0]
    assert first.xy[0] == pytest.approx(1 - last.xy[0])
    assert 0.03 < first.xy[0] < 0.1


def test_a_range_that_is_too_narrow_for_a_name_shows_markers_if_they_fit(axes):
    styles = line_styles(["Orth-Dion at a low rank", "Muon with many steps"])
    shade_ranges(axes, [FastestRange(10**7.9, 10**8.1, ("Orth-Dion at a low rank",))], styles)
    [marker] = select(axes.lines, "first")
    assert (marker.get_xdata()[0], marker.get_color()) == (pytest.approx(0.5), styles["Orth-Dion at a low rank"].color)
    assert marker.get_ydata()[0] > 1
    assert not marker.get_clip_on(), "the axes would hide a marker above them"
    half = 10 ** (4 * MARKER_WIDTH / 2 * 0.9)
    shade_ranges(axes, [FastestRange(1e8 / half, 1e8 * half, ("Muon with many steps",))], styles)
    assert select(axes.lines, "first") == [marker]


def test_a_break_even_has_a_ring_an_interval_and_a_line_of_text(axes):
    curves = {"Dion": {1e6: 120.0, 1e10: 120.0}, "Muon": {1e6: 30.0, 1e10: 30.0}}
    crossovers = [Crossover(1e9, 5e8, None, "Muon", "AdamW"), Crossover(1e8, None, 2e8, "Dion", "AdamW")]
    mark_break_evens(axes, crossovers, curves, 60, STYLES, "95% interval")
    rings = [select(axes.lines, f"ring {label}")[0].get_xydata().tolist() for label in ("Muon", "Dion")]
    assert rings == [[[1e9, 0.5]], [[1e8, 2]]]
    intervals = [line.get_xydata().tolist() for line in select(axes.lines, "interval")]
    assert intervals == [[[5e8, 0.5], [1e10, 0.5]], [[1e6, 2], [2e8, 2]]]
    assert [text.get_text() for text in axes.texts] == [
        "Faster than AdamW below (95% interval)",
        "Muon: 1 Gbit/s (0.5 or more)",
        "Dion: 100 Mbit/s (200 or less)",
    ]
    assert [text.get_color() for text in axes.texts[1:]] == [STYLES["Muon"].color, STYLES["Dion"].color]
    first, second, third = (text.xyann[1] for text in axes.texts)
    assert first - second == second - third > axes.texts[0].get_fontsize()
