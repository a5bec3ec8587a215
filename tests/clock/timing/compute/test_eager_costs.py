"""Updates on ``cpu-core`` cost what real jobs measured, and stored runs keep their former times."""

from dataclasses import replace

import pandas as pd
import pytest

from analysis.fidelity.cpu_updates.__main__ import MEASURED
from analysis.fidelity.cpu_updates.cases import FITTED, build_methods
from analysis.fidelity.cpu_updates.predict import RecordedJob
from simdist._src.clock.communication.descriptors import ComputeOp
from simdist._src.clock.timing.compute.codec_times import FREE_CODEC_TIMES
from simdist._src.clock.timing.compute.eager_costs import EagerCosts
from simdist._src.clock.timing.compute.roofline import ComputeModel
from simdist._src.clock.timing.graph.task_durations import _share_seconds
from simdist._src.clock.timing.graph.tasks import GraphTask

MODEL = ComputeModel(1.0, (1.0,), 1.0, codecs=FREE_CODEC_TIMES, eager=EagerCosts(100.0, 5.0))
UPDATE = ComputeOp(3.0, 2.0, "optimizer", work="elementwise")


def test_only_unfused_work_outside_the_passes_costs_more():
    assert MODEL.roofline(UPDATE) == 110
    assert MODEL.roofline(replace(UPDATE, flops=20.0, work="products")) == 120
    assert MODEL.roofline(replace(UPDATE, flops=0.0)) == 2
    assert MODEL.roofline(replace(UPDATE, numbers=1)) == 0
    assert MODEL.roofline(replace(UPDATE, work="training")) == 3
    assert {MODEL.roofline(replace(UPDATE, purpose=name)) for name in ("backward", "encode", "decode")} == {3}


def test_every_bucket_repeats_the_call_but_never_outlasts_the_whole():
    quarter = GraphTask((UPDATE,), ((0, 0),), "compute", (), share=0.25)
    assert [_share_seconds(quarter, whole, MODEL) for whole in (140.0, 8.0)] == [110, 8]


@pytest.mark.slow
@pytest.mark.external
def test_the_smallest_jobs_updates_are_within_a_factor_of_three():
    jobs = pd.read_csv(MEASURED).query("width == 64 and depth == 2").set_index("method")
    scenarios = build_methods(FITTED[0])
    for method in ("32-bit Muon", "32-bit Orth-Dion"):
        estimated = RecordedJob(scenarios[method]).estimate_update(scenarios[method].compute.sheet.eager)
        ratios = jobs.loc[method, ["update", "buckets"]].cumsum() / estimated
        assert ratios.between(1 / 3, 3).all()
