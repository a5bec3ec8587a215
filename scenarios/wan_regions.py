"""Compare optimizers across three sites on slow links, with FSDP inside each site (HSDP).

    python scenarios/wan_regions.py
    simdist retime runs/wan-regions network.collectives=ring,direct,auto

Each site shards the model over four workers on fast links. The replicas synchronize every step, with one-way
latencies of about half the round-trip times between US East, Western Europe and Tokyo. Gradients and factors overlap
the backward pass. The exposed time depends on bytes when links are slow, and always on the number of
cross-site rounds, of which low-rank methods need more.
"""

import simdist
from simdist import ComputeSettings, EngineSettings, MeshSettings, Scenario, Sweep, WireSettings
from simdist.network import Wan
from simdist.optimizers import AdamW, Muon, OrthDion, Rule
from simdist.schedules import LearningRate
from simdist.workloads import ByteGPT

WIDTH = 64
OPTIMIZERS: list[Rule] = [
    AdamW(lr=8e-3, weight_decay=0.1),
    Muon(lr=0.08, weight_decay=0.1, scale="spectral"),
    OrthDion(
        lr=0.16,
        weight_decay=0.1,
        scale="spectral",
        rank=WIDTH // 4,
        error_feedback="paper",
        beta=1.0,
    ),
]


def scenario() -> Scenario:
    return Scenario(
        name="wan-regions",
        steps=60,
        workload=ByteGPT(width=WIDTH, depth=3, heads=4, context=64, batch=4),
        # one replica at each site, sharded over its four workers
        mesh=MeshSettings(replicas=3, shards=4),
        optimizer=OPTIMIZERS[0],
        lr_schedule=LearningRate(warmup=10, shape="cosine", final=0.1),
        wire=WireSettings(params="bf16", grads="fp32", factors="bf16", statistics="fp32"),
        network=Wan(
            regions={"us-east": 4, "eu-west": 4, "tokyo": 4},
            bandwidth="2Mbit/s",
            latencies=((None, "38ms", "80ms"), ("38ms", None, "115ms"), ("80ms", "115ms", None)),
            local_bandwidth="25Gbit/s",
            local_latency="20us",
            # a ring would cross an ocean four times per all-reduce
            collectives="auto",
        ),
        # Two seconds of compute per step. A 100x larger model on 100x faster devices and links has the same
        # balance. Latencies do not scale, so they keep realistic values.
        compute=ComputeSettings(device="custom", peak_flops=150e6, mfu=1.0),
        engine=EngineSettings(name="stacked"),
    )


def sweep() -> Sweep:
    return Sweep(name="wan-regions", base=scenario(), over={"optimizer": list(OPTIMIZERS)})


if __name__ == "__main__":
    simdist.main(retime={"network.bandwidth": ["500kbit/s", "2Mbit/s", "10Mbit/s", "50Mbit/s"]}, report=True)
