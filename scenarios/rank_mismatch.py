"""How do Dion's geometric mismatch and the final loss depend on rank? The central figure of arXiv 2605.16341.

    python scenarios/rank_mismatch.py

Dion normalizes the columns of its right factor, so the spectral norm ``nu`` of a rank-r update lies between 1 and
sqrt(r). Orth-Dion orthonormalizes them, which gives ``nu = 1``. Both train with the same hyperparameters here, on two
sites of two workers. The report draws ``nu_vs_rank`` and ``loss_by_rank``; add ``--over seed=0,1,2`` for intervals.
"""

from typing import Any

import simdist
from simdist import MeshSettings, Scenario, Sweep, WireSettings
from simdist.network import TwoLevel
from simdist.optimizers import AdamW, Dion, OrthDion
from simdist.schedules import LearningRate
from simdist.workloads import ByteGPT

#: Dion's tuned values for this model at rank 16 (analysis/findings/small/tuning.csv)
SHARED: dict[str, Any] = {"lr": 0.12, "weight_decay": 0.0133, "scale": "spectral", "auxiliary": AdamW(lr=0.08)}
METHODS = {
    "Dion": Dion(rank=16, mu=0.5, left_side="columns", **SHARED),
    "Orth-Dion (momentum)": OrthDion(rank=16, form="momentum", left_side="columns", **SHARED),
}


def scenario() -> Scenario:
    return Scenario(
        name="rank-mismatch",
        steps=200,
        workload=ByteGPT(width=64, depth=2, heads=4, context=64, batch=4, validation_batches=32, corpus="torch"),
        mesh=MeshSettings(replicas=2, shards=2, one_hop=True),
        optimizer=METHODS["Dion"],
        lr_schedule=LearningRate(warmup=20, shape="cosine", final=0.0),
        wire=WireSettings(params="bf16", grads="bf16", factors="bf16", statistics="fp32"),
        network=TwoLevel(
            bandwidth="100Mbit/s", latency="200us", island_size=2, island_bandwidth="100Gbit/s", island_latency="5us"
        ),
        compute=simdist.ComputeSettings(device="cpu-core", mfu=0.4),
        engine=simdist.EngineSettings(name="stacked", threads=1),
        diagnostics=simdist.DiagnosticsSettings(every=10),
    )


def sweep() -> Sweep:
    return Sweep(
        name="rank-mismatch",
        base=scenario(),
        methods={label: {"optimizer": optimizer} for label, optimizer in METHODS.items()},
        over={"optimizer.rank": [4, 8, 16, 32]},
    )


if __name__ == "__main__":
    simdist.main(report=True)
