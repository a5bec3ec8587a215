"""My link is slow: what should I run? Nine methods with equal tokens and equal tuning budgets.

    python scenarios/low_communication_study.py --quick  # too small to rank the methods
    python scenarios/low_communication_study.py          # the search behind the settings in low_communication.py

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

# The starting points are close to the values that optimizers_study.py tunes for this model and global batch.
SHARED: dict[str, Any] = {"weight_decay": 0.0, "auxiliary": AdamW(lr=0.08, weight_decay=0.0)}
ADAMW = GroupedAdamW(lr=0.008, betas=(0.75, 0.95), **SHARED)
MUON = Muon(lr=0.08, mu=0.75, scale="spectral", **SHARED)
ORTH_DION = OrthDion(lr=0.12, form="momentum", rank_fraction=0.25, left_side="columns", **SHARED)

METHODS: dict[str, dict[str, Any]] = {
    "AdamW": {},
    "Muon": {"optimizer": MUON, "optimizer.form": "owner"},  # as in the findings; the default sends less
    "Orth-Dion": {"optimizer": ORTH_DION},
    "PowerSGD": {"compression.replicas": {"name": "powersgd", "rank": 4}},
    "DiLoCo": {"schedule": {"name": "diloco", "every": EVERY}},
    "DiLoCo + Orth-Dion": {"schedule": {"name": "diloco", "every": EVERY}, "optimizer": ORTH_DION},
    "Streaming DiLoCo": {
        "schedule": {"name": "streaming_diloco", "every": EVERY, "fragments": 4, "delay": 3},
        "wire.outer": "fp4_e3m0",
    },
    "SparseLoCo": {"schedule": {"name": "sparseloco", "every": EVERY, "compression": {"k": 256}}},
    "DES-LOC": {"schedule": {"name": "des_loc", "every": EVERY}},
}

ADAMW_LR = {"optimizer.lr": [0.004, 0.008, 0.016]}
AUXILIARY_LR = {"optimizer.auxiliary.lr": [0.04, 0.08, 0.16]}
ADAMW_GRIDS = {**ADAMW_LR, **AUXILIARY_LR, "optimizer.betas.0": [0.5, 0.75, 0.875]}
# The papers' outer momentum of 0.9 averages over ten synchronizations, which is half of this run.
OUTER_GRIDS = {"schedule.outer.momentum": [0.2, 0.6, 0.8], "schedule.outer.lr": [0.7, 1.0, 1.4]}
GRIDS: dict[str, dict[str, list[Any]]] = {
    "AdamW": ADAMW_GRIDS,
    "Muon": {"optimizer.lr": [0.04, 0.08, 0.16], **AUXILIARY_LR, "optimizer.mu": [0.5, 0.75, 0.875]},
    "Orth-Dion": {"optimizer.lr": [0.06, 0.12, 0.24], **AUXILIARY_LR, "optimizer.beta": [0.25, 0.5, 1.0]},
    "PowerSGD": ADAMW_GRIDS,
    "DiLoCo": {**ADAMW_LR, **OUTER_GRIDS, **AUXILIARY_LR},
    "DiLoCo + Orth-Dion": {"optimizer.lr": [0.06, 0.12, 0.24], **OUTER_GRIDS, **AUXILIARY_LR},
    "Streaming DiLoCo": {**ADAMW_LR, **OUTER_GRIDS, **AUXILIARY_LR},
    "SparseLoCo": {"schedule.outer.lr": [0.5, 0.7, 1.0], **ADAMW_LR, **AUXILIARY_LR},
    "DES-LOC": ADAMW_GRIDS,
}


def scenario() -> Scenario:
    """Settings shared by all methods."""
    return Scenario(
        name="low-communication-study",
        steps=240,
        # The pinned PyTorch sources are the same text under every Python version.
        workload=ByteGPT(width=64, depth=2, heads=4, context=64, batch=4, validation_batches=64, corpus="torch"),
        mesh=MeshSettings(replicas=4),
        optimizer=ADAMW,
        lr_schedule=LearningRate(warmup=20, shape="cosine", final=0.0),
        wire=WireSettings(grads="bf16", factors="bf16", statistics="fp32"),
        network=Star(bandwidth="10Mbit/s", latency="200us"),
        compute=simdist.ComputeSettings(device="cpu-core", mfu=0.4),
        evaluation=simdist.EvaluationSettings(every=EVERY),
        engine=simdist.EngineSettings(name="stacked", threads=1),  # parallel runs share the cores
    )


def study() -> StudySettings:
    return StudySettings(
        name="low-communication-study",
        base=scenario(),
        methods=METHODS,
        tuning=TuningSettings(methods=GRIDS, seeds=(100,), trials=9),
        seeds=(0, 1, 2),
        networks={"network.bandwidth": BANDWIDTHS},
        quick={
            "base.steps": 3 * EVERY,
            "base.lr_schedule.warmup": 4,
            "base.workload.width": 32,
            "base.workload.context": 32,
            "base.workload.validation_batches": 8,
            "seeds": [0, 1],
        },
    )


if __name__ == "__main__":
    simdist.main(parallel=4)
