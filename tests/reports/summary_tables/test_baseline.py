"""Each method compared with the baseline: the size of the difference and its statistical significance."""

from __future__ import annotations

import re
from dataclasses import replace
from pathlib import Path

import pytest

from simdist._src.reports.compare.comparison import Comparison, compare
from simdist._src.reports.figures.comparison import FIGURE_BUILDERS
from simdist._src.reports.figures.style import assign_styles
from simdist._src.reports.summary_tables.base import Cell
from simdist._src.reports.summary_tables.baseline import baseline_table
from simdist._src.reports.summary_tables.comparison import winners_table

RATES = (1e7, 1e8, 1e9, 1e10)


@pytest.fixture
def four(write_run, tmp_path: Path) -> Comparison:
    """Steps of 10 ms and of 32 or 3.2 Mbit; the twins' curves differ by seed, each time the other way round."""
    (tmp_path / "sweep.yaml").write_text("methods: {fp32: {}, bf16: {}, one: {}, twin: {}}\n")
    for seed, rate in enumerate((0.019, 0.02, 0.021)):
        more = (-1) ** seed * 0.0005
        for label, sent, own in (("fp32", 4e6, 0.0), ("bf16", 2e6, 0.0), ("one", 4e5, more), ("twin", 4e5, -more)):
            settings = {"label": label, "seed": seed}
            write_run(f"{label}{seed}", sent=sent, rate=rate + own, retimed=RATES, settings=settings, val_every=1)
    return compare([tmp_path], target=2.0)


@pytest.mark.slow
def test_factors_are_those_of_the_closed_form(four: Comparison) -> None:
    table = baseline_table(four)
    assert [row[0] for row in table.rows] == ["bf16", "one", "twin"]
    bf16 = dict(zip(table.header, table.rows[0], strict=True))
    for title, rate in (("10 Mbit/s", 1e7), ("10 Gbit/s", 1e10)):
        cell = bf16[title]
        assert isinstance(cell, Cell)
        assert cell.value == pytest.approx((0.01 + 3.2e7 / rate) / (0.01 + 1.6e7 / rate))
        assert cell.decided
        assert cell.text.endswith("*")
    [record] = [record for record in table.records() if record["method"] == "twin"]
    assert record["10 Mbit/s (decided)"]
    assert not record["final loss (decided)"]


@pytest.mark.parametrize(("rate", "is_decided"), [(0.02, True), (0.0201, False)])
def test_one_seed_decides_a_small_lead_only_between_equal_losses(write_run, tmp_path, rate, is_decided):
    write_run("a", sent=1.05e6, retimed=RATES, settings={"label": "a"})
    write_run("b", rate=rate, retimed=RATES, settings={"label": "b"})
    loss, slowest, *_ = baseline_table(compare([tmp_path], 2.0)).rows[0][1:]
    assert (loss.decided, slowest.decided) == (False, is_decided)


def test_who_does_not_get_there_has_no_factor(write_run, tmp_path: Path) -> None:
    for label, floor in (("a", 1.0), ("b", 3.0)):
        for seed in (0, 1):
            write_run(f"{label}{seed}", floor=floor + 0.01 * seed, settings={"label": label, "seed": seed})
    comparison = compare([tmp_path], target=2.0)
    first, second = comparison.methods
    assert baseline_table(comparison).texts[0][-1] == "never*"
    assert baseline_table(replace(comparison, baseline=second)).texts[0][-1] == "b: never*"
    assert baseline_table(replace(comparison, baseline=None)).rows == []
    assert first.label == "a"


@pytest.mark.slow
def test_where_nobody_wins_it_is_told_who_may(four: Comparison) -> None:
    [told] = {row[-1] for row in winners_table(four).texts if "at 10 Mbit/s" in row[0]}
    assert re.fullmatch(
        r"no, a tie with (one|twin) \(either is at most \d+% slower than the best\); ahead of fp32 and bf16", told
    )
    figure = FIGURE_BUILDERS["time_vs_bandwidth"](four).figure
    assert figure is not None
    assert "tie: one or twin" in [text.get_text() for text in figure.axes[0].texts]


@pytest.mark.slow
def test_a_method_keeps_its_look_where_others_are_left_out(four: Comparison, tmp_path: Path) -> None:
    alone = compare([tmp_path / "fp320", tmp_path / "twin0"])
    assert assign_styles(alone) == {label: assign_styles(four)[label] for label in ("fp32", "twin")}


@pytest.mark.slow
def test_labels_of_close_crossovers_do_not_cover_each_other(write_run, tmp_path: Path) -> None:
    """First c, from 1 Gbit/s on b, from 1.2 Gbit/s on a."""
    b = 0.01 + 4e6 / 1.2e9
    for label, sent, computing in (("a", 1e6, 0.01), ("b", 5e5, b), ("c", 1e5, b + 3.2e6 / 1e9)):
        retimed = (*RATES, 9e8, 1.1e9, 1.3e9)
        write_run(label, sent=sent, flop_seconds=computing, retimed=retimed, settings={"label": label})
    figure = FIGURE_BUILDERS["time_vs_bandwidth"](compare([tmp_path])).figure
    assert figure is not None
    figure.canvas.draw()
    boxes = [text.get_window_extent() for text in figure.axes[0].texts if "bit/s" in text.get_text()]
    marks = [line for line in figure.axes[0].lines if line.get_gid() == "crossover"]
    assert len(marks) == 2
    assert boxes
    assert not any(one.overlaps(other) for at, one in enumerate(boxes) for other in boxes[:at])
