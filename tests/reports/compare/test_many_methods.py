"""Every method competes, however many there are. Only the figures have a limit."""

import pytest

from simdist._src.frontend.api.target_times import tabulate_fastest
from simdist._src.reports.compare.comparison import MAX_SHOWN_METHODS, compare
from simdist._src.reports.figures.comparison import FIGURE_BUILDERS, write_footnote
from simdist._src.reports.figures.drawn_methods import select_drawn
from simdist._src.reports.figures.style import assign_styles
from simdist._src.reports.page.headline import build_headline_table, state_conclusion
from simdist._src.reports.page.html_report import build_report_data

TARGET = 2.0
MISSING = ["missing0", "missing1", "missing2", "missing3"]


@pytest.fixture
def comparison(write_run, tmp_path):
    """Twelve methods that end higher the less they send, four that miss the target, and one that diverges."""

    def write(name, **options):
        write_run(name, optimizer=name, bandwidth=1e6, retimed=[1e7], **{"status": "done", **options})

    for number in range(12):
        write(f"m{number:02}", floor=1 + number / 50, sent=1e6 / 2**number)
    for name in MISSING:
        write(name, floor=3.0)
    write("unstable", cut=20, status="diverged")
    return compare([tmp_path], TARGET)


def test_the_method_with_the_highest_final_loss_can_win(comparison):
    assert comparison.ranges[0].labels == ("m11",)
    assert tabulate_fastest(comparison).method[0] == "m11"
    assert len(build_headline_table(comparison).rows) == 17


def test_every_method_without_a_time_is_named(comparison):
    expected = {**dict.fromkeys(MISSING, "not reached"), "unstable": "diverged"}
    assert build_report_data(comparison)["missed"] == expected
    assert tabulate_fastest(comparison).missed[0] == ", ".join(expected)
    conclusion = state_conclusion(comparison, with_details=False)
    assert all(name in conclusion for name in MISSING)
    assert "unstable diverged" in conclusion


def test_a_figure_draws_the_baseline_and_the_winners_and_says_so(comparison):
    drawn = select_drawn(comparison)
    labels = {method.label for method in drawn.shown}
    assert len(labels) == MAX_SHOWN_METHODS
    assert "m00" in labels
    assert labels <= {*comparison.reaching}
    assert [(one.labels[0], one.high) for one in drawn.ranges] == [
        (one.labels[0], one.high) for one in comparison.ranges
    ]
    assert assign_styles(drawn) == {label: assign_styles(comparison)[label] for label in labels}
    assert len({repr(style) for style in assign_styles(comparison).values()}) == 17
    figure = FIGURE_BUILDERS["time_vs_bandwidth"](comparison)
    assert {line.get_label() for line in figure.figure.axes[0].lines} >= labels
    assert "10 of 17" in write_footnote(figure, comparison)
