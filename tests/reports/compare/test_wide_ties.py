"""Summaries and figures show neighboring ties of many choices as one."""

from dataclasses import replace

from matplotlib.figure import Figure

from simdist._src.reports.compare import race
from simdist._src.reports.compare.fastest_ranges import FastestRange, join_wide_ties, summarize_ranges
from simdist._src.reports.figures.fastest_ranges import shade_ranges
from simdist._src.reports.figures.style import line_styles

RANGES = [
    FastestRange(1e6, 2e6, ("A",)),
    FastestRange(2e6, 3e6, ("A", "B")),
    FastestRange(3e6, 4e6, ("A", "B", "C")),
    FastestRange(4e6, 5e6, ("B", "A", "C"), ("A",), regret=0.3),
    FastestRange(5e6, 6e6, ("B", "D"), regret=0.2),
    FastestRange(6e6, 7e6, ("C", "B", "D", "E")),
]


def test_only_wide_ties_with_one_fastest_choice_are_joined():
    joined = FastestRange(4e6, 6e6, ("B", "A", "C", "D"), ("A",), regret=0.3, is_joined=True)
    assert join_wide_ties(RANGES) == [*RANGES[:3], joined, RANGES[-1]]


def test_a_summary_names_only_the_fastest_of_a_wide_tie():
    assert summarize_ranges(RANGES[2:]) == (
        "a tie of A, B and C up to 4 Mbit/s, then a tie of B and 3 others up to 6 Mbit/s, then a tie of C and 3 others"
    )


def test_a_figure_marks_no_limit_within_a_wide_tie():
    axes = Figure().subplots()
    axes.set_xlim(1e6, 7e6)
    shade_ranges(axes, RANGES, line_styles([*"ABCDE"]))
    assert [line.get_xdata()[0] for line in axes.lines if line.get_gid() == "crossover"] == [2e6, 3e6, 4e6, 6e6]


def test_a_tie_on_one_site_is_never_joined_with_one_across_sites(monkeypatch):
    monkeypatch.setattr(race, "MAX_RANGES", 1)
    rates = [1e6, 1e7, 1e8, 1e9]
    curves = {label: dict.fromkeys(rates, 1.0) for label in "ABC"} | {"D": {rate: 0.999 + 1e5 / rate for rate in rates}}
    alone, across = race.Race(rates, curves, one_site=[*"ABC"]).ranges
    assert (alone.labels, alone.is_one_site, len(across.labels)) == (("A", "B", "C"), True, 4)
    across = replace(across, labels=("A", "B", "C", "D"))
    assert join_wide_ties([alone, across]) == [alone, across]
