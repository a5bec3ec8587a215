"""One of four replicas is four times slower: wait for it with DiLoCo, or train asynchronously?

    python scenarios/async_straggler.py

All methods train on the same batches. Asynchronous training finishes sooner, but applies stale updates. Each outer
learning rate was chosen among three values on another seed. Sixteen rounds show the timing, but are too few to rank the
methods by loss: for that, train longer, tune again and use several seeds.
"""

import simdist
from simdist import ComputeSettings, MeshSettings, Scenario, Sweep
from simdist.network import Star
from simdist.optimizers import AdamW
from simdist.schedules import AsyncLocalSGD, DelayedNesterov, DiLoCo, LearningRate
from simdist.workloads import ByteGPT

EVERY = 8


def scenario() -> Scenario:
    return Scenario(
        name="async-straggler",
        steps=128,
        workload=ByteGPT(width=32, depth=1, heads=2, context=32, batch=8, validation_batches=8),
        mesh=MeshSettings(replicas=4),
        optimizer=AdamW(lr=8e-3),
        lr_schedule=LearningRate(warmup=8, shape="cosine", final=0.1),
        # The grace period is about one step of a fast replica.
        schedule=AsyncLocalSGD(every=EVERY, outer=DelayedNesterov(lr=0.35), grace_period="20ms"),
        network=Star(bandwidth="1Gbit/s", latency="1ms"),
        compute=ComputeSettings(device="custom", peak_flops=2e9, mfu=1.0, speeds={3: 0.25}),
    )


def sweep() -> Sweep:
    methods = {
        "DiLoCo": {"schedule": DiLoCo(every=EVERY, outer={"lr": 0.35})},
        "naive asynchronous": {"schedule.outer.buffer_size": 1, "schedule.outer.lr": 0.025},
        "delayed Nesterov": {},
        "delayed Nesterov + DyLU": {"schedule.dynamic_updates": True},
    }
    return Sweep(name="async-straggler", base=scenario(), methods=methods)


if __name__ == "__main__":
    simdist.main(report=True)
