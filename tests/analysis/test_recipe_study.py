"""The recipe study's arms are valid, and its outcomes follow from made-up losses."""

from itertools import product

import numpy as np
import pandas as pd
import pytest

from analysis.findings.recipes import design, outcomes
from simdist.scenario.overrides import override


def test_arms_are_distinct_and_follow_their_parents():
    base = design.build_study(design.BASELINE, {}).base
    seen = {}
    for label, arm in design.build_arms().items():
        assert arm.grid or arm.parent in seen
        seen[label] = override(base, arm.settings).to_yaml()
    assert len(set(seen.values())) == 25


def test_front_and_times_leave_out_a_method_that_diverges_on_one_seed():
    methods = {"AdamW": (4.0, 8), "Muon": (3.5, 8), "Orth-Dion": (3.75, 2), "unstable": (1.0, 1)}
    rows = [
        (label, seed, steps, rate, loss - steps, sent * steps, steps * (1 + sent / rate))
        for (label, (loss, sent)), seed, steps, rate in product(methods.items(), (0, 1), (1, 2), (1, 100))
    ]
    runs = pd.DataFrame(
        rows, columns=["method", "seed", "steps", "bandwidth", "val_loss", "slow_link_bytes", "seconds"]
    )
    runs.loc[(runs.method == "unstable") & (runs.seed == 1), "val_loss"] = np.nan
    endings = outcomes.summarize_endings(runs)
    assert [*endings.index[endings.front]] == ["Orth-Dion", "Muon"]
    times = outcomes.interpolate_times(runs, {"AdamW": 2, "Muon": 2}, 2.0)
    assert times.loc[1].to_dict() == pytest.approx({"AdamW": 18, "Muon": 13.5, "Orth-Dion": 5.25, outcomes.ALONE: 3})
