"""Updates on ``cpu-core`` cost what real jobs measured, and stored runs keep their former times."""

import json
from dataclasses import replace

import pandas as pd
import pytest

import simdist
from analysis.fidelity.cpu_updates.__main__ import MEASURED
from analysis.fidelity.cpu_updates.cases import FITTED, build_methods
from analysis.fidelity.cpu_updates.predict import RecordedJob
from simdist import ComputeSettings
from simdist.communication.descriptors import ComputeOp
from simdist.compat.compute_settings import normalize_software
from simdist.reports.compare.assumptions import flatten_assumptions
from simdist.runs.reruns import keep_stored_speeds
from simdist.scenario.overrides import override
from simdist.timing.compute.codec_times import FREE_CODEC_TIMES
from simdist.timing.compute.eager_costs import EagerCosts
from simdist.timing.compute.roofline import ComputeModel
from simdist.timing.graph.task_durations import _share_seconds
from simdist.timing.graph.tasks import GraphTask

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


@pytest.mark.external
def test_the_smallest_jobs_updates_are_within_a_factor_of_three():
    jobs = pd.read_csv(MEASURED).query("width == 64 and depth == 2").set_index("method")
    scenarios = build_methods(FITTED[0])
    for method in ("32-bit Muon", "32-bit Orth-Dion"):
        estimated = RecordedJob(scenarios[method]).estimate_update(scenarios[method].compute.eager_costs)
        ratios = jobs.loc[method, ["update", "buckets"]].cumsum() / estimated
        assert ratios.between(1 / 3, 3).all()


@pytest.mark.parametrize("omitted", [(), ("fit",), ("fit", "software", "groups", "products", "factorisation")])
def test_a_stored_section_keeps_fused_updates(omitted):
    stored = ComputeSettings(device="cpu-core", fit=2).model_dump(exclude={*omitted})
    assert ComputeSettings.model_validate(stored).eager_costs is None
    assert normalize_software(stored)["fit"] == 3
    assert normalize_software({"device": "cpu-core", "mfu": 0.4})["fit"] == 4


def test_new_runs_beside_a_stored_one_get_its_estimate(tmp_path):
    optimizer = {"name": "sgd", "lr": 0.1}
    base = simdist.Scenario(steps=1, workload={"name": "teacher"}, optimizer=optimizer, compute={"device": "cpu-core"})
    run = simdist.run(override(base, {"compute.fit": 3}), tmp_path, progress=False)
    [corrected] = run.retime({"compute.fit": 4})
    assert corrected.summary["simulated_seconds"] > run.summary["simulated_seconds"] + 4e-4
    assert flatten_assumptions(run.record)["compute.fit"] == 3
    assert keep_stored_speeds(base, tmp_path, print).compute.fit == 4
    environment = json.loads((tmp_path / "environment.json").read_text())
    environment["versions"]["simdist"] = "0.7.0"
    (tmp_path / "environment.json").write_text(json.dumps(environment))
    assert keep_stored_speeds(base, tmp_path, print).compute.fit == 3
