"""One Byzantine worker among eight: its effect on the mean, and the cost of robust aggregation.

    python scenarios/robust.py

The attacker controls the mean. The median sends as many bytes as the mean. Aggregators that compare whole gradients
all-gather them and send four times as much, but only once per step instead of once per unit, which is faster for a
small model on high-latency links.
"""

import simdist
from simdist import ComputeSettings, EngineSettings, MeshSettings, Scenario, Sweep
from simdist.aggregation import SignFlip
from simdist.network import Star
from simdist.optimizers import AdamW
from simdist.schedules import LearningRate
from simdist.workloads import Digits


def scenario() -> Scenario:
    return Scenario(
        name="robust",
        steps=100,
        workload=Digits(batch=16),
        mesh=MeshSettings(replicas=8),
        optimizer=AdamW(lr=1e-2),
        lr_schedule=LearningRate(warmup=10, shape="cosine", final=0.1),
        attack=SignFlip(workers=1, scale=10),
        network=Star(bandwidth="100Mbit/s", latency="1ms"),
        compute=ComputeSettings(device="cpu-core"),
        engine=EngineSettings(name="stacked"),
    )


def sweep() -> Sweep:
    rules = ["median", "krum", "geometric_median", "centred_clipping"]
    return Sweep(
        name="robust",
        base=scenario(),
        methods={
            "mean, no attack": {"attack": None},
            "mean": {"compression.replicas": None},
            "multi-krum": {"compression.replicas": {"name": "krum", "faulty": 1, "best": 7}},
            **{rule.replace("_", " "): {"compression.replicas": rule} for rule in rules},
        },
    )


if __name__ == "__main__":
    simdist.main(retime={"network.bandwidth": ["10Mbit/s", "100Mbit/s", "1Gbit/s"]}, report=True)
