"""Train a byte-level language model with Orth-Dion on two sites, each with two shards.

python scenarios/four_shards.py
"""

import simdist
from simdist.network import Sites
from simdist.optimizers import OrthDion
from simdist.workloads import ByteGPT


def scenario() -> simdist.Scenario:
    return simdist.Scenario(
        name="four_shards",
        steps=40,
        workload=ByteGPT(width=64, depth=2, context=64),
        mesh=simdist.MeshSettings(replicas=2, shards=2),
        optimizer=OrthDion(lr=0.02, rank=8),
        network=Sites(site_size=2, bandwidth="100Mbit/s"),
        compute=simdist.ComputeSettings(device="cpu-core"),
    )


if __name__ == "__main__":
    simdist.main()
