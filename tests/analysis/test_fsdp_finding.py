"""The FSDP finding follows from its stored tables, whose bytes and times are those of today's code."""

import numpy as np
import pandas as pd
import pytest

from analysis.findings.fsdp import design, figures, train


@pytest.mark.slow
def test_a_method_takes_its_fastest_encoding_that_every_seed_reaches():
    curves = {(4, "A", 16, 0): [3, 1], (4, "A", 16, 1): [3, 2], (4, "A", 4, 0): [3, 1], (4, "A", 4, 1): [3, 2.5]}
    losses = pd.DataFrame(curves, index=["10", "20"]).T.rename_axis(["shards", "method", "bits", "seed"])
    steps = pd.DataFrame({(8, "A", 16): 4.0, (8, "A", 4): 1.0}, index=[*map(str, design.BANDWIDTHS)]).T
    steps = steps.rename_axis(["shards", "method", "bits"])
    assert figures.measure_times(losses, steps, 8, 2.0).loc["A", "10"] == 4 * (15 + 20) / 2
    assert figures.measure_times(losses, steps, 8, 2.5).loc["A", "10"] == (12.5 + 20) / 2
    assert figures.measure_times(losses, steps, 8, 1.5).loc["A", "10"] == np.inf


@pytest.mark.slow
def test_no_low_rank_method_is_faster_than_all_to_all_muon():
    losses, steps = figures.read_tables()
    targets = figures.list_targets(losses)
    assert targets == pytest.approx([1.989, 2.042], abs=5e-4)
    for target in targets:
        for shards in design.SHARDS:
            fastest = figures.measure_times(losses, steps, shards, target).drop("AdamW").idxmin()
            assert {*fastest} == {design.OWNER_MUON}


@pytest.mark.slow
def test_a_stored_step_equals_a_new_one(tmp_path):
    scenario = train.build_scenario(train.HERE, design.ORTH_DION, shards=8, bits=4)
    stored = figures.read_tables()[1].loc[8, design.ORTH_DION, 4]
    assert [*train.measure_step(scenario, tmp_path / "run").values()] == pytest.approx([*stored], rel=1e-6)
