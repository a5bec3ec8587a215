"""The uncertainties that a report assumes are those of the stored findings."""

import pandas as pd
import pytest

from analysis.verdicts import usual_differences
from simdist._src.reports.compare.uncertainty import MID_SCHEDULE_ERROR, USUAL_LOSS_DIFFERENCE, USUAL_STEP_DIFFERENCE


def test_the_error_of_a_reading_is_the_measured_one():
    errors = pd.read_csv(usual_differences.FINDINGS / "published_curves" / "widths" / "reading_errors.csv").log_error
    assert errors.abs().quantile(0.95) == pytest.approx(MID_SCHEDULE_ERROR, abs=0.01)


@pytest.mark.slow
def test_the_usual_differences_are_the_measured_ones():
    measured = usual_differences.tabulate()["95%"]
    expected = [USUAL_STEP_DIFFERENCE, USUAL_LOSS_DIFFERENCE]
    assert [measured["steps", "all"], measured["loss", "all"]] == pytest.approx(expected, rel=0.02)
