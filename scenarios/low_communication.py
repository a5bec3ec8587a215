"""My link is slow: what should I run? Nine methods on four sites, in two to three minutes on one core.

    python scenarios/low_communication.py

Each method trains once and is retimed at six bandwidths. The settings were tuned by low_communication_study.py, which
trains for 240 steps. So few tokens put local methods at a disadvantage; token_budget_study.py compares them fairly.
"""

from typing import Any

import simdist
from simdist import MeshSettings, Scenario, Sweep, WireSettings
from simdist.network import Star
from simdist.optimizers import AdamW, GroupedAdamW, Muon, OrthDion
from simdist.schedules import LearningRate
from simdist.workloads import ByteGPT

#: Steps between synchronizations.
EVERY = 12
BANDWIDTHS = ["300kbit/s", "1Mbit/s", "10Mbit/s", "100Mbit/s", "1Gbit/s", "10Gbit/s"]

SHARED: dict[str, Any] = {"weight_decay": 0.0, "auxiliary": AdamW(lr=0.08, weight_decay=0.0)}
ORTH_DION = OrthDion(lr=0.12, form="momentum", rank_fraction=0.25, left_side="columns", **SHARED)
#: Tuned hyperparameters, from analysis/findings/low_communication/tuning.csv.
METHODS: dict[str, dict[str, Any]] = {
    "AdamW": {"optimizer.lr": 0.016},
    "Muon": {"optimizer": Muon(lr=0.08, mu=0.75, scale="spectral", **SHARED), "optimizer.auxiliary.lr": 0.04},
    "Orth-Dion": {"optimizer": ORTH_DION},
    "PowerSGD": {"compression.replicas": {"name": "powersgd", "rank": 4}, "optimizer.betas.0": 0.5},
    "DiLoCo": {"schedule": {"name": "diloco", "every": EVERY, "outer": {"lr": 1.0, "momentum": 0.2}}},
    "DiLoCo + Orth-Dion": {
        "schedule": {"name": "diloco", "every": EVERY, "outer": {"lr": 1.0, "momentum": 0.6}},
        "optimizer": ORTH_DION,
        "optimizer.auxiliary.lr": 0.04,
    },
    "Streaming DiLoCo": {
        "schedule": {"name": "streaming_diloco", "every": EVERY, "delay": 3, "outer": {"lr": 1.0, "momentum": 0.8}},
        "wire.outer": "fp4_e3m0",
        "optimizer.auxiliary.lr": 0.04,
    },
    "SparseLoCo": {"schedule": {"name": "sparseloco", "every": EVERY, "compression": {"k": 256}}},
    "DES-LOC": {"schedule": {"name": "des_loc", "every": EVERY}, "optimizer.betas.0": 0.5},
}


def scenario() -> Scenario:
    """Settings shared by all methods."""
    return Scenario(
        name="low-communication",
        steps=120,
        workload=ByteGPT(width=64, depth=2, heads=4, context=64, batch=4, validation_batches=16, corpus="torch"),
        mesh=MeshSettings(replicas=4),
        optimizer=GroupedAdamW(lr=0.008, betas=(0.75, 0.95), **SHARED),
        lr_schedule=LearningRate(warmup=10, shape="cosine", final=0.0),
        wire=WireSettings(grads="bf16", factors="bf16", statistics="fp32"),
        network=Star(bandwidth="10Mbit/s", latency="200us"),
        compute=simdist.ComputeSettings(device="cpu-core", mfu=0.4),
        evaluation=simdist.EvaluationSettings(every=EVERY),
        engine=simdist.EngineSettings(name="stacked", threads=1),
    )


def sweep() -> Sweep:
    return Sweep(name="low-communication", base=scenario(), methods=METHODS)


if __name__ == "__main__":
    simdist.main(retime={"network.bandwidth": BANDWIDTHS}, report=True)
