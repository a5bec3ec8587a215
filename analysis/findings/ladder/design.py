"""The ladder study, as ``analysis/findings/design.md`` registers it.

simdist study analysis/findings/ladder/design.py --out runs/ladder
"""

from __future__ import annotations

from typing import Any

from simdist import Scenario, StudySettings, TuningSettings

WIDTHS = (20, 40, 80)
SITES = (4, 8)
INTERVAL = 30
#: The sensitivity bands of the middle width, as they were written down before the largest was trained.
REGISTERED_BANDS = {
    "1-bit Muon": (0.83, 1.10),
    "4-bit Orth-Dion": (0.77, 1.10),
    "16-bit DiLoCo": (0.91, 1.44),
    "2-bit MuLoCo": (0.84, 1.10),
}

_INT4 = "int4(bucket=64)"
_FOUR_BIT_TABLE = {"name": "error_feedback", "codec": _INT4}
_FOUR_BIT_TABLES = {"embedding": _FOUR_BIT_TABLE, "head": _FOUR_BIT_TABLE}
_ADAMW = {"name": "grouped_adamw", "lr": 0.008}
_MUON = {"name": "muon", "lr": 0.02, "mu": 0.9, "scale": "spectral"}
_ORTH_DION = {"name": "orth_dion", "lr": 0.02, "form": "momentum", "rank_fraction": 1 / 4, "factor_codec": _INT4}
_OUTER = {"name": "sgd", "lr": 0.8, "momentum": 0.6, "nesterov": True}
_METHODS: dict[str, dict[str, Any]] = {
    "16-bit AdamW": {"optimizer": _ADAMW},
    "1-bit Muon": {
        "optimizer": _MUON,
        "compression.replicas": {"groups": {"matrix": {"name": "error_feedback", "codec": "sign"}, **_FOUR_BIT_TABLES}},
    },
    "4-bit Orth-Dion": {"optimizer": _ORTH_DION, "compression.replicas": {"groups": _FOUR_BIT_TABLES}},
    "16-bit DiLoCo": {
        "optimizer": _ADAMW,
        "schedule": {"name": "diloco", "every": INTERVAL, "outer": _OUTER},
        "wire.outer": "bf16",
    },
    "2-bit MuLoCo": {"optimizer": _MUON, "schedule": {"name": "muloco", "every": INTERVAL, "outer": _OUTER}},
}
_ADAMW_GRID = {"optimizer.lr": [0.004, 0.008, 0.016]}
_MATRIX_GRID = {"optimizer.lr": [0.01, 0.02, 0.04]}
_AUXILIARY_GRID = {"optimizer.auxiliary.lr": [0.01, 0.02, 0.04]}
_OUTER_GRID = {"schedule.outer.lr": [0.571, 0.8, 1.12], "schedule.outer.momentum": [0.3, 0.6, 0.8]}


def describe_model(width: int) -> dict[str, int]:
    """Return the overrides that give the model a width."""
    return {"workload.width": width, "workload.hidden": 3 * width}


def scenario() -> Scenario:
    """Return the smallest rung's job, which has 20 tokens per parameter."""
    model = {"name": "byte_gpt", "width": WIDTHS[0], "hidden": 3 * WIDTHS[0], "depth": 2, "heads": 2}
    return Scenario.from_dict(
        {
            "name": "ladder",
            "steps": 360,
            "workload": {**model, "corpus": "torch", "context": 72, "batch": 8, "validation_batches": 64},
            "mesh": {"replicas": 2, "one_hop": True},
            "optimizer": _ADAMW,
            "lr_schedule": {"warmup": 18, "shape": "linear", "decay_fraction": 0.2},
            "wire": {"grads": "bf16"},
            "network": {"topology": "sites", "site_size": 1, "bandwidth": "10Mbit/s", "latency": "500us"},
            "compute": {"device": "cpu-core"},
            "overlap": {"policy": "dataflow", "buckets": 8},
            "evaluation": {"every": 0},
            "engine": {"name": "stacked", "threads": 1},
        }
    )


def study() -> StudySettings:
    """Return the whole ladder. The largest model comes last, so that its band can be written down first."""
    small, middle, large = map(describe_model, WIDTHS)
    grids = {
        "16-bit AdamW": _ADAMW_GRID | _AUXILIARY_GRID,
        "1-bit Muon": _MATRIX_GRID | _AUXILIARY_GRID,
        "4-bit Orth-Dion": _MATRIX_GRID | _AUXILIARY_GRID,
        "16-bit DiLoCo": _ADAMW_GRID | _AUXILIARY_GRID | _OUTER_GRID,
        "2-bit MuLoCo": _MATRIX_GRID | _AUXILIARY_GRID | _OUTER_GRID,
    }
    return StudySettings(
        name="ladder",
        base=scenario(),
        methods=_METHODS,
        tuning=TuningSettings(methods=grids, seeds=(100,), trials=16),
        seeds=(0, 1, 2),
        budgets=(0.5, 0.75, 1, 1.5, 2),
        rungs=(small, middle, *({**middle, "mesh.replicas": sites} for sites in SITES), large),
    )
