"""The arms of the compression recipe study, as ``analysis/findings/design.md`` registers them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from scenarios import orth_dion_ranks
from simdist import StudySettings, TuningSettings
from simdist._src.extras.studies.loading import apply_quick_overrides
from simdist._src.runs.scenario.overrides import override

STEPS = 1440
TRIALS_PER_KEY = 4
BASELINE = "AdamW"
LOCAL = "MuLoCo"
#: Starts the label of every recipe.
RECIPE = "Orth-Dion"
#: Starts the label of every arm that quantizes Muon's gradients.
QUANTIZED_MUON = "Muon, "
#: Arms whose losses are also those of one site at the same global batch.
EXACT = (BASELINE, "Muon")

_BASE = {
    "steps": STEPS,
    "workload.corpus": "torch",
    "workload.validation_batches": 64,
    "mesh.one_hop": False,
    "optimizer.auxiliary.lr": 0.01,
    "compression": {},
    "wire": {"grads": "bf16", "factors": "bf16"},
    "lr_schedule.warmup": 20,
    "evaluation.every": 0,
    "engine": {"name": "stacked", "threads": 1},
}
_QUICK = {
    "base.steps": 4,
    "base.workload.corpus": "stdlib",
    "base.workload.batch": 1,
    "base.workload.validation_batches": 1,
    "base.lr_schedule.warmup": 0,
    "tuning.trials": 3,
    "budgets": [0.5, 1],
    "seeds": [0],
}
_CODECS = {16: "bf16", 8: "int8(bucket=64)", 4: "int4(bucket=64)"}
_MUON_CODECS = {4: _CODECS[4], 2: "minmax(bits=2,bucket=128)", 1: "sign"}
#: For the trained job only. A site at real size has shards, among which Muon's default form divides the updates.
_QUANTIZED_MUON_JOB = {"mesh.one_hop": True, "optimizer.form": "gather"}
_AUXILIARY_LR = {"optimizer.auxiliary.lr": [0.005, 0.01, 0.02]}
_ADAMW_GRID = {"optimizer.lr": [0.002, 0.004, 0.008], **_AUXILIARY_LR}
_MATRIX_GRID = {"optimizer.lr": [0.01, 0.02, 0.04], **_AUXILIARY_LR}


class Arm(NamedTuple):
    """A method's overrides, with its tuning grid or the label of the arm whose tuned values it takes."""

    settings: dict[str, Any]
    grid: Mapping[str, list[float]]
    parent: str | None = None


def build_arms(width: int = 64, tied: bool = False) -> dict[str, Arm]:
    """Return the arms by label, parents first. PowerSGD's rank follows ``width``, and a ``tied`` table is a head."""
    shared = {"lr": 0.02, "auxiliary": {"lr": 0.01}}
    adamw = {"optimizer": {**shared, "name": "grouped_adamw", "lr": 0.004}}
    muon = {"optimizer": {**shared, "name": "muon", "mu": 0.9, "scale": "spectral"}}
    powersgd = {"name": "powersgd", "rank": width // 16, "matrices": "whole"}
    outer_grid = {"optimizer.lr": _MATRIX_GRID["optimizer.lr"], "schedule.outer.momentum": [0.6, 0.8, 0.9]}
    arms = {
        BASELINE: Arm(adamw, _ADAMW_GRID),
        "Muon": Arm(muon, _MATRIX_GRID),
        "Dion": Arm({"optimizer": {**shared, "name": "dion", "rank_fraction": 1 / 4}}, _MATRIX_GRID),
        "PowerSGD": Arm({**adamw, "compression.replicas": powersgd}, _ADAMW_GRID),
        LOCAL: Arm({**muon, "schedule": {"name": "muloco", "every": 12}}, outer_grid | _AUXILIARY_LR),
    }
    # The methods for the embedding and the head.
    tables = {
        "dense": (None, None),
        "sparse": ("touched_rows", None),
        "8-bit": ({"name": "touched_rows", "codec": _CODECS[8]}, _CODECS[8]),
        "4-bit": ({"name": "touched_rows", "codec": _CODECS[4]}, {"name": "error_feedback", "codec": _CODECS[4]}),
        "low-rank": (powersgd, powersgd),
    }

    def group_tables(table: str) -> dict[str, Any]:
        embedding, head = tables[table]
        return {"embedding": head} if tied else {"embedding": embedding, "head": head}

    for divisor in (4, 8, 16):
        variants = [(16, True, "sparse"), *((4, True, table) for table in tables if table != "dense")]
        if divisor == 8:
            variants += [(16, True, "dense"), (8, True, "sparse"), *((bits, False, "sparse") for bits in _CODECS)]
        parent = None
        for bits, feedback, table in variants:
            factors = {"rank_fraction": 1 / divisor, "factor_codec": _CODECS[bits], "factor_feedback": feedback}
            groups = group_tables(table)
            settings = {
                "optimizer": {**shared, "name": "orth_dion", "form": "momentum", **factors},
                "compression.replicas": {"groups": groups} if any(groups.values()) else None,
            }
            label = f"{RECIPE} d/{divisor}, {bits}-bit{' EF' if feedback else ''}, {table} tables"
            arms[label] = Arm(settings, {} if parent else _MATRIX_GRID, parent)
            parent = parent or label
    for bits, codec in _MUON_CODECS.items():
        groups = {"matrix": {"name": "error_feedback", "codec": codec}, **group_tables("4-bit")}
        settings = {**muon, "compression.replicas": {"groups": groups}}
        arms[f"{QUANTIZED_MUON}{bits}-bit EF, 4-bit tables"] = Arm(settings, {}, "Muon")
    return arms


def build_study(label: str, inherited: Mapping[str, float], quick: bool = False) -> StudySettings:
    """Return the study of one arm, or its smoke test, given the values that its parent's tuning chose."""
    arm = build_arms()[label]
    job = _QUANTIZED_MUON_JOB if label.startswith(QUANTIZED_MUON) else {}
    study = StudySettings(
        name="recipes",
        base=override(orth_dion_ranks.scenario(), _BASE),
        methods={label: {**arm.settings, **job, **inherited}},
        tuning=TuningSettings(over=dict(arm.grid), seeds=(100,), trials=TRIALS_PER_KEY * max(1, len(arm.grid))),
        seeds=(0, 1, 2),
        budgets=(1 / 4, 1 / 2, 1),  # each ends with one of MuLoCo's synchronizations
        quick={**_QUICK, "tuning.over": {"optimizer.lr": arm.grid["optimizer.lr"][:2]} if arm.grid else {}},
    )
    return apply_quick_overrides(study) if quick else study
