"""The comparison of tensor-parallel plans with published runs."""

import pandas as pd
import pytest

from analysis.fidelity.tensor_parallel.__main__ import ERRORS, tabulate
from analysis.fidelity.tensor_parallel.prediction import HERE, convert_to_seconds, plan_step, read_tables
from simdist._src.extras.planner.core import plan
from simdist._src.runs.scenario.loading import override


@pytest.mark.slow
@pytest.mark.external
def test_the_stored_errors_cover_the_published_runs_and_match_the_docs():
    stored = pd.read_csv(ERRORS)
    runs = [(table, run) for table in read_tables() for run in table.runs if run.not_priced is None]
    assert list(stored.run) == [run.run for _, run in runs]
    assert list(stored.seconds) == pytest.approx([convert_to_seconds(*pair) for pair in runs], abs=1e-4)
    page = (HERE / "README.md").read_text("utf-8")
    assert all(f"| {' | '.join(row)} |" in page for row in tabulate(stored))


@pytest.mark.slow
def test_extrapolating_micro_batches_agrees_with_planning_them_all():
    run = next(run for table in read_tables() for run in table.runs if run.run == "TP 2 x PP 2 x DP 8")
    scenario = override(run.scenario(), {"workload.depth": 2, "mesh.split_at": ["blocks.1"], "accumulate": 12})
    assert plan_step(scenario).seconds == pytest.approx(plan(scenario).step_seconds, rel=0.005)
