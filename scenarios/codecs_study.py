"""Gradient compression for AdamW on four sites: its cost in loss, and the bandwidth below which it pays off.

    python scenarios/codecs_study.py --quick      # a minute or two on two cores
    python scenarios/codecs_study.py

Each codec's learning rate is tuned on separate seeds. Rerun the command to resume. The full study's report is
runs/codecs/report.html.
"""

import simdist
from simdist import (
    ComputeSettings,
    EngineSettings,
    MeshSettings,
    Scenario,
    StudySettings,
    TuningSettings,
)
from simdist.aggregation import ErrorFeedback
from simdist.network import Star
from simdist.optimizers import AdamW
from simdist.schedules import LearningRate
from simdist.workloads import ByteGPT


def scenario() -> Scenario:
    """Settings shared by all methods."""
    return Scenario(
        name="codecs",
        steps=240,
        workload=ByteGPT(width=64, depth=2, heads=4, context=64, batch=8),
        mesh=MeshSettings(replicas=4),
        optimizer=AdamW(lr=3e-3),
        lr_schedule=LearningRate(warmup=20, shape="cosine", final=0.1),
        clip_grad_norm=1.0,
        network=Star(bandwidth="100Mbit/s", latency="50us"),
        compute=ComputeSettings(device="cpu-core"),
        engine=EngineSettings(name="stacked", threads=1),
    )


def study() -> StudySettings:
    return StudySettings(
        name="codecs",
        base=scenario(),
        methods={
            "fp32": {},
            "bf16": {"wire.grads": "bf16"},
            "top-1 %": {"compression.replicas": ErrorFeedback(codec="topk(fraction=0.01)")},
            "sign": {"compression.replicas": ErrorFeedback(codec="sign")},
        },
        tuning=TuningSettings(over={"optimizer.lr": [1e-3, 3e-3, 1e-2]}, seeds=(100, 101), trials=10),
        seeds=(0, 1, 2),
        networks={"network.bandwidth": ["10Mbit/s", "100Mbit/s", "1Gbit/s"]},
        quick={
            "base.steps": 60,
            "base.lr_schedule.warmup": 5,
            "base.workload.width": 32,
            "base.workload.depth": 1,
            "base.workload.context": 32,
            "tuning.seeds": [100],
        },
    )


if __name__ == "__main__":
    simdist.main(parallel=4)
