"""A model in four stages, with a slow link between any two workers: which pipeline method wins at which bandwidth?

    python scenarios/pipeline_over_wan.py

Two replicas train on the same batches under every method. Activations cross the network between stages, and gradients
between replicas. Each learning rate was chosen among three values on another seed.
"""

import simdist
from simdist import ComputeSettings, EvaluationSettings, MeshSettings, Scenario, Sweep
from simdist.network import Star
from simdist.optimizers import AdamW, NAdam
from simdist.schedules import AsyncMesh, LearningRate, Pipeline, Subspace
from simdist.workloads import ByteGPT

BANDWIDTHS = ["10Mbit/s", "100Mbit/s", "1Gbit/s", "10Gbit/s", "100Gbit/s"]


def scenario() -> Scenario:
    return Scenario(
        name="pipeline-over-wan",
        steps=120,
        workload=ByteGPT(width=48, depth=4, heads=2, context=48, batch=4, corpus="torch"),
        mesh=MeshSettings(replicas=2, stages=4),
        accumulate=4,
        optimizer=AdamW(lr=2e-2),
        lr_schedule=LearningRate(warmup=12, shape="cosine", final=0.1),
        schedule=Pipeline(order="1f1b"),
        network=Star(bandwidth="100Mbit/s", latency="200us"),
        # A small model on slow devices has about the compute-to-traffic ratio of a large model on fast ones.
        compute=ComputeSettings(device="custom", peak_flops=2e10, mfu=1.0),
        overlap="none",  # so that the timeline shows each transfer apart from the passes
        evaluation=EvaluationSettings(every=10),
    )


def sweep() -> Sweep:
    methods = {
        "1F1B": {},
        "1F1B, int8 activations": {"wire.activations": "int8", "wire.activation_grads": "int8"},
        "subspace, rank 12 of 48": {"schedule": Subspace(rank=12)},
        # The paper's b1 = 0.99 and delay of 10 suit runs of many thousand steps.
        "AsyncMesh": {"schedule": AsyncMesh(delay=2), "optimizer": NAdam(lr=1e-2, betas=(0.9, 0.999))},
    }
    return Sweep(name="pipeline-over-wan", base=scenario(), methods=methods)


if __name__ == "__main__":
    simdist.main(retime={"network.bandwidth": BANDWIDTHS}, report=True)
