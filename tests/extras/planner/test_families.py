"""The methods that a ranking compares, and the baselines that it derives from the scenario."""

from itertools import pairwise
from operator import attrgetter

import pytest

from simdist._src.extras.planner.candidates import describe_pipeline, select_precision
from simdist._src.extras.planner.core import SimulatorCache, plan
from simdist._src.extras.planner.families import FAMILIES, Knobs, ModelShape, Setting
from simdist._src.extras.planner.model_scenarios import build_plan_scenarios, vary_scenario
from tests.extras.planner.few_families import BY_LABEL

SHAPE = ModelShape(768)
INT4 = {"name": "error_feedback", "codec": "int4(bucket=64)"}
LOW_RANK = {"name": "powersgd", "rank": 12}
#: The name of each family's strongest setting, and what it stands for.
STRONGEST = {
    "AdamW": {"optimizer.name": "adamw", "compression.replicas": None},
    "Muon": {"optimizer.name": "muon", "compression.replicas": None},
    "Orth-Dion (rank 1/16, 4-bit, low-rank tables)": {"optimizer.rank_fraction": 1 / 16, "optimizer.form": "momentum"},
    "Encoded AdamW (1-bit, low-rank tables)": {"optimizer.name": "adamw"},
    "Encoded Muon (1-bit, low-rank tables)": {"optimizer.name": "muon"},
    "PowerSGD (rank 1/64)": {"compression.replicas.rank": 12},
    "DeMo (k 8)": {"compression.replicas.k": 8, "optimizer.momentum": 0},
    "DiLoCo (every 512, 2-bit)": {"schedule.every": 512, "compression.replicas.decay": 0.9},
    "MuLoCo (every 512, 2-bit)": {"schedule.every": 512, "schedule.name": "muloco", "optimizer.name": "muon"},
    "SparseLoCo (every 512)": {"schedule.every": 512, "schedule.name": "sparseloco"},
    "Streaming DiLoCo (every 512, 2-bit)": {"schedule.fragments": 4, "schedule.delay": 128},
    "Streaming Muon (every 512, 2-bit)": {"schedule.every": 512, "optimizer.name": "muon"},
}


def build_scenario(settings):
    small = {"workload.depth": 4, "workload.context": 1024, "workload.batch": 1, "mesh.replicas": 2, "mesh.shards": 2}
    (scenario,) = build_plan_scenarios("gpt2-124m", small | settings, {}).values()
    return scenario


@pytest.mark.parametrize("family", FAMILIES, ids=attrgetter("label"))
def test_a_setting_has_the_values_that_its_name_states(family):
    strongest = family.settings[-1]
    scenario = vary_scenario(build_scenario({}), strongest.build_overrides(SHAPE))
    expected = STRONGEST[strongest.name]
    assert {key: attrgetter(key)(scenario) for key in expected} == expected
    assert not family.key or attrgetter(family.key)(scenario) in (*strongest.knobs, 12)
    assert len({setting.name for setting in family.settings}) == len(family.ladder)


@pytest.mark.slow
@pytest.mark.cover(4)
@pytest.mark.parametrize("family", FAMILIES[2:], ids=attrgetter("label"))
def test_each_rung_sends_less_than_the_one_before(family):
    sizes = {"mesh.shards": 1, "workload.vocabulary": 512, "workload.tied": False}
    base = build_scenario({**sizes, "wire.grads": "bf16"})
    simulators = SimulatorCache()
    scenarios = (vary_scenario(base, setting.build_overrides(SHAPE)) for setting in family.settings[:6])
    sent = [sum(plan(scenario, simulators).sent.values()) for scenario in scenarios]
    assert all(milder > stronger for milder, stronger in pairwise(sent))


@pytest.mark.parametrize("label", ["Orth-Dion", "Encoded Muon"])
@pytest.mark.parametrize(
    ("shape", "low_rank", "expected"),
    [
        (SHAPE, False, {"embedding": INT4, "head": INT4}),
        (ModelShape(768, has_head=False), False, {"embedding": INT4}),
        (ModelShape(768, skips_rows=True), False, {"embedding": INT4 | {"name": "touched_rows"}, "head": INT4}),
        (ModelShape(768, skips_rows=True), True, {"embedding": LOW_RANK, "head": LOW_RANK}),
    ],
)
def test_all_families_compress_the_embedding_and_head_alike(label, shape, low_rank, expected):
    setting = Setting(BY_LABEL[label], Knobs(rank=1 / 4, bits=1, low_rank_tables=low_rank))
    groups = setting.build_overrides(shape)["compression.replicas"]["groups"]
    assert {role: one for role, one in groups.items() if role != "matrix"} == expected


@pytest.mark.parametrize("tied", [True, False])
def test_only_an_untied_embedding_has_untouched_rows(tied):
    scenario = build_scenario({"workload.tied": tied})
    assert ModelShape.measure(scenario, SimulatorCache().get_task(scenario)) == (768, not tied, not tied)


def test_a_pipeline_replaces_the_replicas_at_the_same_global_batch():
    pipeline = describe_pipeline(build_scenario({"mesh.replicas": 3, "accumulate": 5}))
    assert pipeline == {"mesh.replicas": 1, "mesh.stages": 3, "accumulate": 15}
    assert not describe_pipeline(build_scenario({"mesh.stages": 2}))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("settings", "given", "kinds"),
    [
        ({}, [], ["grads"]),
        ({"wire.factors": "fp32"}, [], ["grads", "factors"]),
        ({"wire.factors": "fp32"}, ["wire.factors"], ["grads"]),
        ({}, ["precision.reduce_dtype"], []),
        ({"wire.grads": "int8", "wire.factors": "fp32"}, [], []),
    ],
)
def test_only_fp32_that_was_not_asked_for_becomes_bf16(settings, given, kinds):
    assert select_precision(build_scenario(settings), given) == {f"wire.{kind}": "bf16" for kind in kinds}


def test_a_given_section_replaces_the_fixed_value_of_a_sweep(tmp_path):
    file = tmp_path / "sweep.yaml"
    base = "{workload: {name: teacher}, optimizer: {name: sgd, lr: 1}}"
    file.write_text(f"base: {base}\nfixed: {{optimizer.lr: 0.01}}\nover: {{seed: [0, 1]}}\n")
    [scenario] = build_plan_scenarios(str(file), {"optimizer": {"name": "sgd", "lr": 0.1}}, {}).values()
    assert scenario.optimizer.lr == 0.1
