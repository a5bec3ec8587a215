"""My link is slow: what should I run? Eight methods, each trained to completion at up to 20 tokens per parameter.

    python scenarios/token_budget_study.py --quick   # untuned, and too small to rank the methods
    python scenarios/token_budget_study.py           # takes hours; see analysis/findings/design.md
    python -m analysis.findings.token_budgets.arms        # the same, with CSV files after each method

Four sites train a byte-level decoder. Learning rates and momenta are tuned on a separate seed. The settings that fix a
method's bytes (rank, steps between synchronizations, sparsity) are not, because tuning for loss would undo the savings.
"""

from typing import Any

import simdist
from simdist import MeshSettings, Scenario, StudySettings, TuningSettings, WireSettings
from simdist.network import Star
from simdist.optimizers import AdamW, GroupedAdamW, Muon, OrthDion
from simdist.schedules import LearningRate
from simdist.workloads import ByteGPT

#: Steps between synchronizations.
EVERY = 12
BANDWIDTHS = [*(f"{rate}Mbit/s" for rate in (0.3, 1, 3, 10, 30, 100, 300)), "1Gbit/s", "3Gbit/s", "10Gbit/s"]

SHARED: dict[str, Any] = {"weight_decay": 0.0, "auxiliary": AdamW(lr=0.02, weight_decay=0.0)}
MUON = Muon(lr=0.04, mu=0.9, scale="spectral", **SHARED)
ORTH_DION = OrthDion(lr=0.04, form="momentum", beta=0.25, rank_fraction=0.25, left_side="columns", **SHARED)
METHODS: dict[str, dict[str, Any]] = {
    "AdamW": {},
    "Muon": {"optimizer": MUON, "optimizer.form": "owner"},  # as in the findings; the default sends less
    "Orth-Dion": {"optimizer": ORTH_DION},
    "DiLoCo": {"schedule": {"name": "diloco", "every": EVERY}},
    "Streaming DiLoCo": {
        "schedule": {"name": "streaming_diloco", "every": EVERY, "fragments": 4, "delay": 3},
        "wire.outer": "fp4_e3m0",
    },
    "MuLoCo": {"schedule": {"name": "muloco", "every": EVERY}, "optimizer": MUON},
    "SparseLoCo": {"schedule": {"name": "sparseloco", "every": EVERY, "compression": {"k": 256}}},
    "DiLoCo + Orth-Dion": {"schedule": {"name": "diloco", "every": EVERY}, "optimizer": ORTH_DION},
}

ADAMW_LR = {"optimizer.lr": [0.002, 0.004, 0.008]}
MATRIX_LR = {"optimizer.lr": [0.02, 0.04, 0.08]}
AUXILIARY_LR = {"optimizer.auxiliary.lr": [0.01, 0.02, 0.04]}
OUTER = {"schedule.outer.momentum": [0.6, 0.8, 0.9], "schedule.outer.lr": [0.5, 0.7, 1.0]}
# SparseLoCo's decaying residual takes the place of the outer momentum.
SPARSE_OUTER = {"schedule.compression.decay": [0.9, 0.95, 0.975], "schedule.outer.lr": [0.5, 0.7, 1.0]}
GRIDS: dict[str, dict[str, list[Any]]] = {
    "AdamW": {**ADAMW_LR, **AUXILIARY_LR, "optimizer.betas.0": [0.8, 0.9, 0.95]},
    "Muon": {**MATRIX_LR, **AUXILIARY_LR, "optimizer.mu": [0.8, 0.9, 0.95]},
    "Orth-Dion": {**MATRIX_LR, **AUXILIARY_LR, "optimizer.beta": [0.125, 0.25, 0.5]},
    "DiLoCo": {**ADAMW_LR, **OUTER, **AUXILIARY_LR},
    "Streaming DiLoCo": {**ADAMW_LR, **OUTER, **AUXILIARY_LR},
    "MuLoCo": {**MATRIX_LR, **OUTER, **AUXILIARY_LR},
    "SparseLoCo": {**ADAMW_LR, **SPARSE_OUTER, **AUXILIARY_LR},
    "DiLoCo + Orth-Dion": {**MATRIX_LR, **OUTER, **AUXILIARY_LR},
}


def scenario() -> Scenario:
    """Settings shared by all methods."""
    return Scenario(
        name="token-budget-study",
        steps=228 * EVERY,  # of 1,024 tokens, for 139,584 parameters
        workload=ByteGPT(width=64, depth=2, heads=4, context=64, batch=4, validation_batches=256, corpus="torch"),
        mesh=MeshSettings(replicas=4),
        optimizer=GroupedAdamW(lr=0.004, betas=(0.9, 0.95), **SHARED),
        lr_schedule=LearningRate(warmup=20, shape="linear", decay_fraction=0.2),
        wire=WireSettings(grads="bf16", factors="bf16", statistics="fp32"),
        network=Star(bandwidth="10Mbit/s", latency="200us"),
        compute=simdist.ComputeSettings(device="cpu-core", mfu=0.4),
        evaluation=simdist.EvaluationSettings(every=0),  # budgets compare final losses, on many validation batches
        engine=simdist.EngineSettings(name="stacked", threads=1),  # parallel runs share the cores
    )


def study() -> StudySettings:
    return StudySettings(
        name="token-budget-study",
        base=scenario(),
        methods=METHODS,
        tuning=TuningSettings(methods=GRIDS, seeds=(100,), trials=12),
        seeds=(0, 1, 2),
        budgets=(1 / 12, 1 / 6, 1 / 3, 1 / 2, 3 / 4, 1),  # each ends with a synchronization
        networks={"network.bandwidth": BANDWIDTHS},
        quick={
            "base.steps": 4 * EVERY,
            "base.lr_schedule.warmup": 4,
            "base.workload.width": 32,
            "base.workload.context": 32,
            "base.workload.validation_batches": 8,
            "tuning.methods": {},
            "budgets": [0.25, 0.5, 1],
            "seeds": [0, 1],
        },
    )


if __name__ == "__main__":
    simdist.main(parallel=4)
