"""The batch study names a lead only by its registered rule."""

import math

import pandas as pd
import pytest

from analysis.findings.batches.outcomes import list_leads


@pytest.mark.slow
def test_a_lead_needs_every_seed_and_a_clear_mean():
    rivals = {"clear": [1.01, 1.04], "narrow": [1.01, 1.02], "mixed": [0.99, 1.5], "unfinished": [2.0, math.nan]}
    assert list_leads(pd.DataFrame({"best": [1.0, 1.0], **rivals})) == [("best", "clear")]
