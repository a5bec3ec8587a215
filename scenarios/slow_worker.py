"""The cost of one straggler under an asynchronous parameter server.

    python scenarios/slow_worker.py
    python scenarios/slow_worker.py --set schedule.name=every_step --set steps=24    # synchronous, as many tokens
    python scenarios/slow_worker.py --set schedule.staleness_weight=inverse_sqrt

Worker 0 is the server and workers 1 to 4 train. Worker 4 runs at a quarter of the speed, so its gradients are stale;
diagnostics.parquet records the staleness. In the synchronous run all five workers train, using five batches per step.
"""

import simdist
from simdist import ComputeSettings, MeshSettings, Scenario
from simdist.network import Star
from simdist.optimizers import AdamW
from simdist.schedules import AsyncServer
from simdist.workloads import ByteGPT


def scenario() -> Scenario:
    return Scenario(
        name="slow-worker",
        # one step is one update on the server
        steps=120,
        workload=ByteGPT(width=64, depth=2, heads=4, context=64, batch=8),
        mesh=MeshSettings(replicas=5, shards=1),
        optimizer=AdamW(lr=2e-3),
        schedule=AsyncServer(),
        network=Star(bandwidth="1Gbit/s", latency="1ms"),
        # a laptop-like speed, so that compute and communication take about equally long
        compute=ComputeSettings(device="custom", peak_flops=50e9, mfu=1.0, speeds={4: 0.25}),
    )


if __name__ == "__main__":
    simdist.main()
