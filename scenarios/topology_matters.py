"""Train once, then retime the run under different topologies and collective algorithms.

    python scenarios/topology_matters.py --out runs/topology-matters
    simdist retime runs/topology-matters network.topology=star,full-mesh,fat-tree,tree,ring,line
    simdist retime runs/topology-matters network.collectives=ring,halving_doubling,double_binary_tree,direct,auto
    simdist retime runs/topology-matters network.placement=packed,spread --set network.topology=tree
    simdist retime runs/topology-matters overlap.policy=none,fsdp

Link speeds stay fixed. Only the wiring, worker placement, collective algorithm and overlap policy change.
"""

import simdist
from simdist import ComputeSettings, EngineSettings, MeshSettings, Scenario, WireSettings
from simdist.network import Star
from simdist.optimizers import OrthDion
from simdist.workloads import ByteGPT


def scenario() -> Scenario:
    return Scenario(
        name="topology-matters",
        steps=40,
        workload=ByteGPT(width=64, depth=4, heads=4, context=64, batch=4),
        # HSDP: four replicas of four shards, so that there is both local and distant traffic
        mesh=MeshSettings(replicas=4, shards=4),
        optimizer=OrthDion(lr=0.02, rank=16),
        wire=WireSettings(params="bf16", grads="fp32", factors="bf16", statistics="fp32"),
        network=Star(bandwidth="1Gbit/s", latency="50us"),
        compute=ComputeSettings(device="cpu-core", mfu=0.4),
        engine=EngineSettings(name="stacked"),
    )


if __name__ == "__main__":
    simdist.main()
