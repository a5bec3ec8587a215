"""``--model`` puts a scenario's methods on another model."""

import pytest

from simdist import Scenario, Sweep
from simdist._src.extras.planner import model_replacement
from simdist._src.extras.planner.model_replacement import build_plan_points
from simdist._src.models.presets import presets
from simdist._src.runs.sites import SiteLayout
from simdist.errors import InputError

MODEL = {"workload": "gpt2-124m"}
TOY = {
    "steps": 50,
    "workload": {"name": "teacher", "rows": 8, "columns": 8},
    "mesh": {"replicas": 3},
    "optimizer": {"name": "adamw", "lr": 0.01},
    "compute": {"device": "cpu-core"},
}
NOTICES = ("is left out", "those of cpu-core", "--sites and --link", "does not grow")


@pytest.fixture
def replace(monkeypatch):
    """Return the only scenario, and the notices that came with it."""

    def replace(source, fixed=MODEL, layout=None):
        printed = []
        monkeypatch.setattr(model_replacement, "print_notice", printed.append)
        (scenario,) = build_plan_points(source, fixed, {}, layout).values()
        return scenario, [notice for notice in NOTICES if notice in "".join(printed)]

    return replace


@pytest.mark.slow
def test_a_toy_gets_the_model_and_its_gpus_but_keeps_its_mesh(replace):
    scenario, notices = replace(Scenario(**TOY))
    assert (scenario.name, scenario.workload) == ("gpt2-124m", presets.get("gpt2-124m").model)
    assert (scenario.compute.device, scenario.mesh.replicas, scenario.steps) == ("h100", 3, 1)
    assert (scenario.codecs["params"], scenario.codecs["grads"]) == ("bf16", "fp32")
    assert scenario.overlap.policy == "dataflow"
    assert notices == ["those of cpu-core", "--sites and --link"]


@pytest.mark.slow
def test_a_gpu_scenario_keeps_its_device_precision_and_overlap(replace):
    given = Scenario(**TOY | {"compute": {"device": "a100"}, "overlap": "none"})
    scenario, notices = replace(given, layout=SiteLayout(2, 4, "1Gbit/s"))
    assert (scenario.compute.device, scenario.codecs["params"], scenario.overlap.policy) == ("a100", "fp32", "none")
    assert (scenario.mesh.replicas, scenario.mesh.shards, notices) == (2, 4, [])


@pytest.mark.slow
def test_a_toy_keeps_the_settings_that_the_user_has_chosen(replace):
    scenario, _ = replace(Scenario(**TOY), MODEL | {"overlap.policy": "none", "precision.param_dtype": "float32"})
    assert (scenario.overlap.policy, scenario.computes_in) == ("none", "float32")


@pytest.mark.cover("pairs")
@pytest.mark.parametrize("codec", ["int8", "fp32"])
@pytest.mark.parametrize(
    ("source", "changes", "dtype"),
    [
        (Scenario(**TOY), MODEL, "bfloat16"),
        ("gpt2-124m", {}, "bfloat16"),
        ("gpt2-124m", {"compute.device": "v100"}, "float16"),
    ],
    ids=["toy", "preset", "v100"],
)
@pytest.mark.parametrize("is_section", [False, True])
def test_a_codec_for_the_gathers_changes_nothing_else(replace, source, changes, dtype, codec, is_section):
    wire = {"wire": {"params": codec}} if is_section else {"wire.params": codec}
    scenario, _ = replace(source, changes | wire)
    assert (scenario.computes_in, scenario.codecs["params"], scenario.codecs["grads"]) == (dtype, codec, "fp32")


def test_a_schedule_that_sends_models_computes_in_bf16_and_sends_the_same_bytes(replace):
    scenario, _ = replace(Scenario(**TOY, schedule="gossip"))
    assert (scenario.computes_in, scenario.codecs["params"], scenario.codecs["grads"]) == ("bfloat16", "fp32", "fp32")


def test_settings_of_the_former_model_are_left_out_and_a_fixed_rank_is_named(replace):
    method = {"optimizer": {"name": "dion", "lr": 0.1, "rank": 2}, "workload.rows": 16}
    sweep = Sweep(base=Scenario(**TOY), methods={"Dion": method})
    scenario, notices = replace(sweep)
    assert (scenario.optimizer.rank, notices) == (2, list(NOTICES))


def test_a_workload_name_is_an_ordinary_override(replace):
    scenario, notices = replace(Scenario(**TOY), {"workload": "teacher"})
    assert (scenario.compute.device, notices) == ("cpu-core", [])


def test_a_bare_model_has_no_methods_to_move(replace):
    with pytest.raises(InputError, match=r"--model: got 'gpt2-124m'"):
        replace("llama3-8b")
