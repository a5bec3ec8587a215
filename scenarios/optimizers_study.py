"""Bandwidth against convergence as a full study, with the same tuning budget for every optimizer.

    python scenarios/optimizers_study.py --quick  # a few minutes; too small to rank the methods
    python scenarios/optimizers_study.py          # the full study; see analysis/findings/design.md

Two sites of four workers. Four hyperparameters per method are tuned on separate seeds: momentum or error feedback,
learning rate, auxiliary learning rate and weight decay. docs/findings.md defines the Orth-Dion variants.
"""

from typing import Any

import simdist
from simdist import MeshSettings, Scenario, StudySettings, TuningSettings, WireSettings
from simdist.network import TwoLevel
from simdist.optimizers import AdamW, Dion, GroupedAdamW, Muon, OrthDion, Rule
from simdist.schedules import LearningRate
from simdist.workloads import ByteGPT

# Fix the side of the factor U so that it is the same for every method and mesh.
LOW_RANK: dict[str, Any] = {"lr": 0.08, "scale": "spectral", "rank_fraction": 0.25, "left_side": "columns"}
CODE: dict[str, Any] = {**LOW_RANK, "error_feedback": "code"}
METHODS: dict[str, Rule] = {
    "AdamW": GroupedAdamW(lr=0.012),
    "Muon": Muon(lr=0.08, scale="spectral"),
    "Dion": Dion(**LOW_RANK),
    "Orth-Dion (paper EF)": OrthDion(**LOW_RANK),
    "Orth-Dion (momentum)": OrthDion(**CODE),
    # Ablations between Dion (unit columns, momentum) and the two variants above.
    "Unit columns (paper EF)": OrthDion(right_factor="colnorm", **LOW_RANK),
    "Polar (momentum)": OrthDion(right_factor="polar", **CODE),
}
#: Ratio between adjacent values of each grid.
RATIOS = {"optimizer.lr": 1.5, "optimizer.auxiliary.lr": 2.0, "optimizer.weight_decay": 4.0}


def around(key: str, value: float) -> list[float]:
    """Return a three-point grid centered on a value."""
    return [float(f"{value * RATIOS[key] ** power:.3g}") for power in (-1, 0, 1)]


def grids(memory: str, values: list[float], lr: float, decay: float = 0.08) -> dict[str, list[float]]:
    """Return a method's initial tuning grids."""
    middles = zip(RATIOS, (lr, 0.08, decay), strict=True)
    return {f"optimizer.{memory}": values, **{key: around(key, middle) for key, middle in middles}}


def scenario() -> Scenario:
    """Settings shared by all methods."""
    return Scenario(
        name="optimizers",
        steps=200,
        workload=ByteGPT(width=64, depth=2, heads=4, context=64, batch=2, validation_batches=128),
        mesh=MeshSettings(replicas=2, shards=4, one_hop=True),
        optimizer=AdamW(lr=8e-3, weight_decay=0.1),
        lr_schedule=LearningRate(warmup=20, shape="cosine", final=0.0),
        wire=WireSettings(params="bf16", grads="bf16", factors="bf16", statistics="fp32"),
        network=TwoLevel(
            bandwidth="100Mbit/s", latency="200us", island_size=4, island_bandwidth="100Gbit/s", island_latency="5us"
        ),
        compute=simdist.ComputeSettings(device="cpu-core", mfu=0.4),
        evaluation=simdist.EvaluationSettings(every=10),
        # Keep the final parameters for later analysis.
        checkpoint=simdist.CheckpointSettings(every=200, keep=1),
        engine=simdist.EngineSettings(name="stacked", threads=1),  # parallel runs share the cores
    )


def study() -> StudySettings:
    return StudySettings(
        name="optimizers",
        base=scenario(),
        methods={label: {"optimizer": rule} for label, rule in METHODS.items()},
        tuning=TuningSettings(
            methods={
                "AdamW": grids("betas.0", [0.5, 0.75, 0.875], lr=0.012, decay=1.2),
                "Muon": grids("mu", [0.5, 0.75, 0.875], lr=0.08),
                "Dion": grids("mu", [0.0, 0.5, 0.75], lr=0.08),  # mu = 1 - beta, matching the next two grids
                "Orth-Dion (momentum)": grids("beta", [0.25, 0.5, 1.0], lr=0.08),
                "Polar (momentum)": grids("beta", [0.25, 0.5, 1.0], lr=0.08),
                "Orth-Dion (paper EF)": grids("beta", [0.9, 1.0], lr=0.12),
                "Unit columns (paper EF)": grids("beta", [0.9, 1.0], lr=0.12),
            },
            seeds=(100, 101),
            trials=24,
        ),
        seeds=tuple(range(8)),
        networks={"network.bandwidth": ["10Mbit/s", "30Mbit/s", "100Mbit/s", "300Mbit/s", "1Gbit/s", "10Gbit/s"]},
        quick={
            "base.steps": 60,
            "base.lr_schedule.warmup": 6,
            "base.workload.width": 32,
            "base.workload.depth": 1,
            "base.workload.context": 32,
            "base.workload.validation_batches": 8,
            "tuning.seeds": [100],
            "tuning.trials": 9,
            "seeds": [0, 1, 2],
        },
    )


if __name__ == "__main__":
    simdist.main(parallel=4)
