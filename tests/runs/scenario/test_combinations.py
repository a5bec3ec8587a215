"""Every entry of the table of combinations is rejected before training, and its advice is accepted."""

from pathlib import Path
from typing import ClassVar

import pytest
import torch

import simdist
from docs.generator.reference_combinations import render_combinations
from simdist._src.extras.catalog.schedules.federated.fedspeed import FedSpeed
from simdist._src.extras.catalog.schedules.pipeline.sentinel import Sentinel
from simdist._src.extras.planner.core import build_meta_task, plan
from simdist._src.runs.builders import build_job, build_program, load_task
from simdist._src.runs.scenario.combinations import EXCLUSIONS, FEATURES, list_unsupported
from simdist._src.runs.scenario.overrides import override, parse_set
from simdist._src.training.schedules import Schedule, schedules
from simdist._src.training.schedules.every_step import EveryStep
from simdist._src.training.schedules.local.diloco import DiLoCo
from simdist.errors import InputError
from tests.training.schedules.test_invariants import CASES, configure

ADAMW, MUON = {"name": "adamw", "lr": 0.01}, {"name": "muon", "lr": 0.01}
AVERAGED_DOG = {"name": "dog", "averaging": 8}
FEEDBACK = {"name": "error_feedback", "codec": "sign"}
TENSOR = {
    "mesh.tensor": 2,
    "workload": {"name": "decoder", "width": 8, "depth": 2, "heads": 2, "hidden": 8, "vocabulary": 256, "context": 4},
}
VALUES = {
    "accumulate": 2,
    "activation_checkpointing": "full",
    "attack": {"name": "sign_flip", "workers": 1},
    "checkpoint.every": 2,
    "clip_grad_norm": 1.0,
    "clip_grad_scope": "replica",
    "compression.replicas": FEEDBACK,
    "compression.shards": FEEDBACK,
    "compute.profile": None,
    "evaluation.ema": 0.5,
    "evaluation.of": "each",
    "evaluation.swa": {"start": 1},
    "lr_schedule": {"shape": "linear"},
    "privacy": {"clip": 0.1},
    "schedule.membership": [{"step": 2, "replica": 1, "event": "crash"}],
    "wire.outer": "int8",
}
#: Overrides that ask for each feature.
EXAMPLES = {
    **{key: {key: value} for key, value in VALUES.items()},
    "accumulate_sync": {"accumulate": 2, "accumulate_sync": "every"},
    "shards": {"mesh.shards": 2, "mesh.workers": 8},
    "stages": {"mesh.stages": 2, "mesh.split_at": ["matrices.1"]},
    "one_replica": {"mesh.replicas": 1},
    "one_stage": {"mesh.stages": 1},
    "gradient_sync": {"mesh.gradient_sync": "once"},
    "kept_params": {"mesh.sharding": "optimizer"},
    "sharded_gradients": {"mesh.sharding": "gradients", "mesh.shards": 2, "accumulate": 2},
    "resharding": {"mesh.reshard_after_forward": True},
    "secondary_shards": {"mesh.shards": 4, "mesh.reshard_after_forward": 2},
    "variable_params": {"wire.params": "fedzip(expected_ratio=20)"},
    "by_unit": {"mesh.gradient_sync": "by_unit"},
    "matrix_batches": {"mesh.matrix_batches": "owners"},
    "ema": {"evaluation.swa": {"start": 1}},
    "precision": {"precision.reduce_dtype": "float32"},
    "lockstep": {"engine.lockstep": True},
    "stacked": {"engine.name": "stacked", "engine.chunk": 2},
    "overlap": {"overlap.policy": "ddp", "mesh.shards": 1},
    "omniscient": {"attack": {"name": "inner_product", "workers": 1}},
    "whole": {"compression.replicas": "geometric_median"},
    "group_mean": {"compression.replicas": {"name": "ef21", "codec": "sign"}},
    **{name: {"optimizer": {"name": "sam", "lr": 0.01}} for name in ("sam", "gradient_rule")},
    "closure": {"optimizer": {"name": "psps"}},
    "outer_closure": {"schedule": {"name": "diloco", "outer": "psps"}},
    "modes": {"optimizer": AVERAGED_DOG},
    "outer_modes": {"schedule.outer": AVERAGED_DOG},
    "kept_weights": {"optimizer": {"name": "dog"}},
    "not_sgd": {"optimizer": ADAMW},
    "stateful": {"optimizer": {"name": "sgd", "lr": 0.01, "momentum": 0.9}},
    "stateful_server": {"schedule.server": ADAMW},
    "no_betas": {"optimizer": MUON, "schedule.stage_momentum": 0.99},
    "matrix_optimizer": {"optimizer": MUON},
    "unsliced_optimizer": {"optimizer": {**MUON, "name": "muon_bp"}},
    "tensor": TENSOR,
    "experts": {
        "mesh.shards": 4,
        "mesh.experts": 2,
        "workload": {**TENSOR["workload"], "experts": 2, "active_experts": 1},
    },
    "sliced_outer": {**TENSOR, "schedule": {"name": "diloco", "outer": {**MUON, "name": "muon_bp"}}},
    "buffers": {
        "workload": {
            "name": "module",
            "model": f"{__name__}:make_model",
            "dataset": f"{__name__}:make_data",
            "loss": "torch.nn.functional:cross_entropy",
        }
    },
    "early_clipping": {"clip_grad_norm": 1.0, "clip_grad_scope": "replica"},
}


def make_model():
    return torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.BatchNorm1d(2))


def make_data():
    return torch.utils.data.TensorDataset(torch.arange(800.0).view(400, 2), torch.arange(400) % 2)


class Bare(Schedule):
    """A user's schedule that provides nothing."""

    name: str = "bare"
    lockstep: ClassVar[bool] = False

    def program(self, job):
        return EveryStep().program(job)


class Derived(FedSpeed):
    """A user's subclass that adds conflicts to those of its bases, in both ways."""

    conflicts: ClassVar = {"clip_grad_norm": "clips by itself"}

    def list_conflicts(self):
        return {**super().list_conflicts(), "privacy": "adds its own noise"}


BASES = {name: configure(name) for name in CASES} | {
    "dfedsam": configure("dfedsam", schedule="dfedsam"),  # the shared case's graph needs three replicas
    "fedzip": configure("fedzip", wire={"outer": "fedzip(expected_ratio=20)"}),  # for plans
    "bare": configure("every_step", schedule=Bare()),
    "derived": configure("fedspeed", schedule=Derived()),
    "stage_momentum": configure("async_pipeline", schedule={"name": "async_pipeline", "stage_momentum": 0.99}),
}
TASKS = {}


def prepare(base, changes):
    """Do what precedes the first step of a run or, with tensor parallelism, of a plan."""
    scenario = override(base, changes)
    planned, key = (
        scenario.workload.name == "decoder",
        repr((scenario.workload, scenario.mesh.tensor, scenario.mesh.experts)),
    )
    if key not in TASKS:
        TASKS[key] = build_meta_task(override(scenario, {"schedule": "every_step"})) if planned else load_task(scenario)
    job = build_job(scenario, TASKS[key], planned)
    if not planned:
        build_program(scenario, job)
    return job


def check_rejection(base, changes, feature):
    """Check that the error names the feature's key and that each of its options works. Return the message."""
    with pytest.raises(InputError) as caught:
        prepare(base, changes)
    message = str(caught.value)
    assert message.partition(": got ")[0] in FEATURES[feature].keys
    for option in message.partition("; expected ")[2].split(", or "):
        advice = parse_set(option.split(" and "))
        kept = {key: x for key, x in changes.items() if key.partition(".")[0] not in advice}
        if "schedule" in advice:  # a model that it can split into stages
            kept.setdefault("workload", BASES["every_step"].workload)
        prepare(base, kept | advice)
    return message


@pytest.fixture(scope="module", autouse=True)
def write_profile(tmp_path_factory):
    path = tmp_path_factory.mktemp("combinations") / "profile.yaml"
    path.write_text("backward: 2ms")
    EXAMPLES["compute.profile"]["compute.profile"] = str(path)


def test_every_feature_has_an_example_and_a_rule():
    rejected = {feature for base in BASES.values() for feature in list_unsupported(base.schedule)}
    rejected |= {"matrix_optimizer", "checkpoint.every"}  # only users' schedules reject these
    assert EXAMPLES.keys() == FEATURES.keys() == rejected.union(*EXCLUSIONS)


def test_documented_table_is_current():
    """Run ``make reference`` after changing a rule on purpose. The page is what keeps one from being lost."""
    page = (Path(__file__).parents[3] / "docs" / "combinations.md").read_text(encoding="utf-8")
    assert page == render_combinations(page)
    assert "does not list" not in page, "a built-in schedule gives its own reason"


@pytest.mark.slow(quick=40)
@pytest.mark.cover(93)
@pytest.mark.parametrize(
    ("name", "feature"), [(name, feature) for name in BASES for feature in list_unsupported(BASES[name].schedule)]
)
def test_unsupported_feature_is_rejected_with_working_advice(name, feature):
    base, changes = BASES[name], EXAMPLES[feature]
    if feature == "shards":
        changes = {**changes, "mesh.workers": 2 * base.mesh.replicas * base.mesh.stages}
    if feature == "experts" and "shards" in list_unsupported(base.schedule):  # one option cannot remedy both
        with pytest.raises(InputError, match=r"mesh\.experts: got 2"):
            prepare(base, changes)
        return
    if feature == "outer_modes":
        field = next(key for key in ("outer", "server", "diloco") if hasattr(base.schedule, key))
        changes = {f"schedule.{field}".replace("diloco", "diloco.outer"): AVERAGED_DOG}
    check_rejection(base, changes, feature)


@pytest.mark.parametrize("features", EXCLUSIONS, ids="-".join)
def test_exclusive_features_are_rejected_with_working_advice(features):
    changes = {key: value for feature in features for key, value in EXAMPLES[feature].items()}
    assert EXCLUSIONS[features] in check_rejection(BASES["every_step"], changes, features[0])


def test_several_conflicts_are_reported_together():
    with pytest.raises(InputError) as caught:
        prepare(BASES["fedavg"], {"evaluation.of": "each", "evaluation.ema": 0.5})
    assert {line.partition(":")[0] for line in str(caught.value).splitlines()} == {"evaluation.of", "evaluation.ema"}


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name, cls in schedules.items() if "membership" not in cls.model_fields])
def test_membership_under_a_fixed_group_gets_a_reason(name):
    with pytest.raises(InputError, match=r"schedule.membership: got events .* schedule.membership=null"):
        override(BASES[name], EXAMPLES["schedule.membership"])
    assert override(BASES[name], {"schedule.membership": None}) == BASES[name]


def test_base_scenario_may_leave_the_mesh_to_overrides():
    assert prepare(configure("gossip", mesh={}), {"mesh.replicas": 4}).mesh.replicas == 4


def test_subclass_inherits_conflicts_unless_it_lists_the_feature():
    class Lifted(Sentinel):
        trains: ClassVar = Sentinel.trains | {"gradient_rule"}

    assert list_unsupported(Derived()).keys() == {"clip_grad_norm", "privacy", *list_unsupported(FedSpeed())}
    assert list_unsupported(Sentinel()).keys() - list_unsupported(Lifted()).keys() == {"gradient_rule"}


def test_misspelled_conflict_is_rejected():
    class Misspelled(DiLoCo):
        conflicts: ClassVar = {"shard": "needs whole parameters"}

    with pytest.raises(InputError, match=r"conflicts: got 'shard'.*'shards'"):
        list_unsupported(Misspelled())


@pytest.mark.slow
@pytest.mark.parametrize(("key", "value"), [("accumulate_sync", "every"), ("precision.param_dtype", "float32")])
def test_redundant_setting_gets_a_note_and_changes_nothing(key, value, tmp_path):
    base = configure("every_step", dtype="float32", steps=2)
    assert any(note.startswith(f"{key}: {value} has no effect") for note in build_notes(override(base, {key: value})))
    plain, changed = (
        simdist.run(override(base, x), tmp_path / str(len(x)), progress=False) for x in ({}, {key: value})
    )
    for total in ("params_sha256", "sent_bytes_total", "simulated_seconds"):
        assert changed.summary[total] == plain.summary[total]


def build_notes(scenario):
    return build_job(scenario, load_task(scenario)).notes


@pytest.mark.slow
def test_gossip_on_a_complete_graph_compresses_shards_like_local_sgd(tmp_path):
    methods = ({"name": "gossip", "graph": "complete", "order": "adapt_combine"}, {"name": "local_sgd", "every": 1})
    scenarios = [configure("gossip", steps=3, schedule=x, compression={"shards": FEEDBACK}) for x in methods]
    gossip, local = (simdist.run(x, tmp_path / x.schedule.name, progress=False) for x in scenarios)
    torch.testing.assert_close(gossip.parameters, local.parameters, rtol=0, atol=1e-12)


@pytest.mark.slow
@pytest.mark.cover(1)
@pytest.mark.parametrize("name", [name for name, cls in schedules.items() if "compression.shards" in cls.trains])
def test_peers_that_compress_shards_resume_exactly_and_send_the_planned_bytes(name, tmp_path):
    scenario = configure(name, steps=4, compression={"shards": {**FEEDBACK, "codec": "int8"}})
    whole = simdist.run(scenario, tmp_path / "whole", progress=False)
    assert whole.ledger[whole.ledger.axis == "shards"].codec.str.contains("int8").any()
    assert plan(scenario).ledger.sha256() == whole.summary["ledger_sha256"]
    simdist.run(scenario, tmp_path / "part", progress=False, on_step=lambda row: row["step"] == 2)
    assert simdist.resume(tmp_path / "part", progress=False).summary["params_sha256"] == whole.summary["params_sha256"]
