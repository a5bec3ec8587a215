"""The figures of a rank follow from three curves, and the finding quotes the stored runs."""

import numpy as np
import pytest

from analysis.findings.published_curves.conventions import outcomes as conventions
from analysis.findings.published_curves.curves import Curve, read_curves
from analysis.findings.published_curves.published import compare_curves
from analysis.findings.published_curves.widths import outcomes as widths
from tests.pages.blocks import ROOT

PAGE = (ROOT / "docs/findings/orth_dion.md").read_text("utf-8")


def test_straight_curves_give_the_ratios_of_their_slopes():
    steps = np.arange(1.0, 101)
    orth_dion, dion, muon = (Curve(steps, 10 - slope * steps) for slope in (0.04, 0.0375, 0.05))
    figures = compare_curves(orth_dion, dion, muon)
    assert figures[:3] == pytest.approx([1.25] * 3)
    assert figures.passed_after == pytest.approx(0.8)
    assert figures.minus_dion == pytest.approx(-0.25)
    assert figures.gap_closed == pytest.approx(0.2)
    assert figures[-3:] == pytest.approx([1 / 16] * 3)


def test_a_convention_is_behind_only_if_one_other_is_closer_on_every_seed():
    assert conventions.find_behind({"close": [1, 3], "mixed": [4, 1], "far": [2, 4], "level": [1, 5]}) == {"far"}


def test_the_page_quotes_the_stored_runs():
    rows = conventions.list_page_rows(read_curves(conventions.HERE / "curves.csv"))
    rows += [f"| {' | '.join(row)} |" for row in widths.list_rows(0.5)]
    assert [row for row in rows if row not in PAGE] == []
    assert widths.check_bands(0.5) == [True] * 17
