"""Four sites on slow links: average gradients every step, or synchronize periodically with DiLoCo?

    python scenarios/local_steps.py

DiLoCo sends a tenth or a fortieth of the bytes but makes less progress per step, so the winner depends on bandwidth.
"""

import simdist
from simdist import ComputeSettings, EngineSettings, MeshSettings, Scenario, Sweep
from simdist.network import Star
from simdist.optimizers import AdamW
from simdist.schedules import DiLoCo, EveryStep, LearningRate
from simdist.workloads import ByteGPT


def scenario() -> Scenario:
    return Scenario(
        name="local-steps",
        steps=240,
        workload=ByteGPT(width=64, depth=2, heads=4, context=64, batch=8),
        mesh=MeshSettings(replicas=4),
        optimizer=AdamW(lr=4e-3, weight_decay=0.1),
        lr_schedule=LearningRate(warmup=20, shape="cosine", final=0.1),
        schedule=DiLoCo(every=10),
        network=Star(bandwidth="10Mbit/s", latency="20ms"),
        compute=ComputeSettings(device="cpu-core"),
        engine=EngineSettings(name="stacked"),
    )


def sweep() -> Sweep:
    return Sweep(
        name="local-steps", base=scenario(), over={"schedule": [EveryStep(), DiLoCo(every=10), DiLoCo(every=40)]}
    )


if __name__ == "__main__":
    simdist.main(retime={"network.bandwidth": ["1Mbit/s", "10Mbit/s", "100Mbit/s", "1Gbit/s"]}, report=True)
