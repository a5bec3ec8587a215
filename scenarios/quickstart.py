"""Train a byte-level language model with Orth-Dion on four emulated FSDP workers.

python scenarios/quickstart.py                 # one coroutine per worker, in this process
python scenarios/quickstart.py --engine ray    # Ray actors, bitwise identical
simdist retime runs/quickstart --over network.bandwidth=10Mbit/s,1Gbit/s
"""

import simdist
from simdist import ComputeSettings, MeshSettings, Scenario, WireSettings
from simdist.network import Star
from simdist.optimizers import OrthDion
from simdist.workloads import ByteGPT


def scenario() -> Scenario:
    return Scenario(
        name="quickstart",
        steps=60,
        # A small decoder trained on the source of the Python standard library
        workload=ByteGPT(width=64, depth=2, heads=4, context=64, batch=8),
        # FSDP: one replica, four shards
        mesh=MeshSettings(replicas=1, shards=4),
        optimizer=OrthDion(lr=0.02, rank=16),
        # Send parameters and low-rank factors in bfloat16, gradients in float32
        wire=WireSettings(params="bf16", grads="fp32", factors="bf16"),
        # All workers connect to one switch
        network=Star(bandwidth="100Mbit/s", latency="20us"),
        compute=ComputeSettings(device="cpu-core"),
    )


if __name__ == "__main__":
    simdist.main()
