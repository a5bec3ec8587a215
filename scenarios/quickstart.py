"""Train a byte-level language model with Orth-Dion on two sites, each with two sharded workers.

python scenarios/quickstart.py                 # one coroutine per worker, in this process
python scenarios/quickstart.py --engine ray    # Ray actors, bitwise identical
simdist retime runs/quickstart network.bandwidth=10Mbit/s,1Gbit/s
"""

import simdist
from simdist import ComputeSettings, MeshSettings, Scenario, WireSettings
from simdist.network import Sites
from simdist.optimizers import OrthDion
from simdist.workloads import ByteGPT


def scenario() -> Scenario:
    return Scenario(
        name="quickstart",
        steps=60,
        # A small decoder trained on the source of the Python standard library
        workload=ByteGPT(width=64, depth=2, heads=4, context=64, batch=8),
        # HSDP: each site holds one replica, sharded over its two workers
        mesh=MeshSettings(replicas=2, shards=2),
        # Orth-Dion trains the hidden matrices. AdamW trains all other parameters
        optimizer=OrthDion(lr=0.02, rank=8),
        # Send parameters, gradients and low-rank factors in bfloat16
        wire=WireSettings(params="bf16", grads="bf16", factors="bf16"),
        # The link between the sites; those within a site are fast
        network=Sites(site_size=2, bandwidth="100Mbit/s", latency="200us"),
        compute=ComputeSettings(device="cpu-core"),
    )


if __name__ == "__main__":
    simdist.main()
