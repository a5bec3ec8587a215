"""Under every schedule, a changed setting changes the results, or a note or an error names it."""

from functools import cache

import pytest

import simdist
from simdist._src.runs.preparation import prepare_run
from simdist._src.runs.scenario import Scenario, WireSettings
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.storage.unused_settings import parse_unused_key
from simdist.errors import InputError
from tests.training.schedules.test_invariants import CASES, SHARDED, configure

#: These label a run, or say how it is executed and recorded, and must leave its results alone.
NEUTRAL = {"name", "label", "engine", "checkpoint", "diagnostics"}
CODECS = {f"wire.{key}": "int8" for key in WireSettings.model_fields}
#: Settings that each schedule has to apply itself.
CHANGES = {
    **CODECS,
    "seed": 1,
    "dtype": "float32",
    "precision.param_dtype": "float32",
    "precision.reduce_dtype": "bfloat16",
    "precision.loss_scale": 2.0**127,
    "mesh.reshard_after_forward": False,
    "mesh.sharding": "optimizer",
    "mesh.gradient_sync": "once",
    "mesh.matrix_batches": "owners",
    "mesh.shard_dim": "auto",
    "optimizer.lr": 0.02,
    "optimizer.weight_decay": 0.5,
    "lr_schedule.shape": "linear",
    "accumulate": 2,
    "accumulate_sync": "every",
    "clip_grad_norm": 1e-3,
    "clip_grad_scope": "replica",
    "activation_checkpointing": "full",
    "weight_decay_groups": {"*": 0.5},
    "compression.replicas": {"name": "error_feedback", "codec": "sign"},
    "compression.shards": {"name": "error_feedback", "codec": "sign"},
    "attack": {"name": "sign_flip", "workers": 1},
    "privacy": {"clip": 0.1},
    "network.bandwidth": "1Mbit/s",
    "compute.stragglers": {"name": "lognormal", "sigma": 0.5},
    "overlap.policy": "ddp",
    "evaluation.every": 1,
    "evaluation.ema": 0.5,
    "evaluation.swa": {"start": 1},
    "evaluation.of": "each",
}
#: Settings that reach all schedules through the same code.
COMMON_CHANGES = {
    "steps": 6,
    "workload.rows": 4,
    "precision.output_dtype": "bfloat16",
    "precision.cast_forward_inputs": False,
    "precision.growth_interval": 1,
    "mesh.replicas": 5,
    "mesh.shards": 2,
    "mesh.stages": 2,
    "mesh.tensor": 2,
    "mesh.experts": 2,
    "mesh.split_at": ["root"],
    "mesh.sequence_parallel": False,
    "lr_schedule.warmup": 2,
    "lr_schedule.final": 0.5,
    "lr_schedule.decay_fraction": 0.5,
    "lr_schedule.milestones": [1],
    "lr_schedule.gamma": 0.5,
    "lr_schedule.scaling": "linear",
    "lr_schedule.reference_batch": 3,
    "lr_schedule.warmup_from": "unscaled",
    "network.latency": "1ms",
    "network.speed": 0.01,
    "network.upload": "1Mbit/s",
    "network.message_overhead": "1ms",
    "network.collectives": "direct",
    "compute.mfu": 0.5,
    "compute.mbu": 0.5,
    "compute.tf32": True,
    "compute.speeds": {1: 0.1},
    "compute.contention": 0.5,
    "losses": "losses.csv",
}
GRID = [
    *((name, 1, key) for name in CASES for key in CHANGES),
    *((name, 2, key) for name in sorted(SHARDED) for key in CHANGES if key.startswith(("wire", "mesh", "compression"))),
    *((name, 1, key) for name in ("every_step", "gossip", "async_server") for key in COMMON_CHANGES),
]
#: Changes to a baseline that is too small to show the effect of a setting, by schedule and setting.
PREREQUISITES = {
    # Replicas must differ when they are evaluated.
    **{(name, "evaluation.of"): ("evaluation.every", 1) for name in ("local_sgd", "qsr", "single_merge", "proxskip")},
    ("des_loc", "evaluation.of"): ("schedule.every", 3),
    # Only the first step of a round reads the learning rate, so a second round must end.
    ("delta_sgd", "lr_schedule.shape"): ("steps", 6),
    # A stage needs several units to reduce.
    **{
        (name, key): ("workload.matrices", 4)
        for name in ("pipeline", "async_pipeline", "sentinel")
        for key in ("mesh.gradient_sync", "overlap.policy")
    },
}


def mark_case(index, case):
    """Keep every 19th case without ``--all-cases``. The marker ``cover`` takes minutes to sample this grid."""
    return pytest.param(*case, marks=[pytest.mark.cover(0)] if index % 19 else [])


@cache
def build_baseline(name, shards, *prerequisites):
    """Return a schedule's shared case, shortened to one round and the first step of the next."""
    return override(
        configure(name, steps=4, evaluation={}), dict(filter(None, [("mesh.shards", shards), *prerequisites]))
    )


@pytest.fixture(scope="module")
def measure(tmp_path_factory):
    def measure(scenario):
        run = simdist.run(scenario, tmp_path_factory.mktemp("run") / "run", progress=False)
        totals = [run.summary[key] for key in ("params_sha256", "sent_bytes_total", "simulated_seconds")]
        return *totals, *run.steps.val_loss.dropna()

    return measure


@pytest.fixture(scope="module")
def measure_baseline(measure):
    return cache(lambda *case: measure(build_baseline(*case)))


def test_every_section_is_changed_or_neutral():
    changed = {key.partition(".")[0] for key in (*CHANGES, *COMMON_CHANGES)}
    assert {*changed, *NEUTRAL, "schedule"} == Scenario.model_fields.keys()


@pytest.mark.slow(quick=2)
@pytest.mark.cover(5)
@pytest.mark.parametrize(("name", "shards", "key"), [mark_case(*item) for item in enumerate(GRID)])
def test_changed_setting_takes_effect_or_is_named(name, shards, key, measure, measure_baseline):
    # The default overlap sends so small a model in one bucket, and is itself a change from a policy without effect.
    serial = ("overlap.policy", "none") if key in ("mesh.gradient_sync", "overlap.policy") else None
    case = name, shards, PREREQUISITES.get((name, key)), serial
    baseline = build_baseline(*case)
    try:
        scenario = override(baseline, {key: (CHANGES | COMMON_CHANGES)[key]})
        notes = {note for note in prepare_run(scenario)[0].notes if key in note}
        unused = any(map(parse_unused_key, notes))
        if notes and key not in CODECS and not unused and notes - set(prepare_run(baseline)[0].notes):
            return
        changed = measure(scenario) != measure_baseline(*case)
    except InputError as error:
        message = str(error)
    else:
        # A setting that is reported as unused must really change nothing.
        assert changed != unused
        return
    assert f"{key.partition('.')[0]}: got" in message or all(part in message for part in key.split("."))
