"""Twelve peers with non-IID data on slow links: which gossip graph reaches a loss first?

    python scenarios/gossip_graphs.py

Denser graphs keep the replicas closer, but each neighbor costs one more copy of the model on a peer's link. The loss is
the mean of the replicas' own validation losses, which is what a peer gets without a global average.
"""

import simdist
from simdist import ComputeSettings, EngineSettings, EvaluationSettings, MeshSettings, Scenario, Sweep
from simdist.network import Star
from simdist.optimizers import SGD
from simdist.schedules import Gossip
from simdist.workloads import Digits


def scenario() -> Scenario:
    return Scenario(
        name="gossip-graphs",
        steps=120,
        workload=Digits(hidden=64, depth=0, batch=16, partition={"name": "dirichlet", "alpha": 0.1}),
        mesh=MeshSettings(replicas=12),
        optimizer=SGD(lr=0.3),
        schedule=Gossip(graph="ring", order="adapt_combine"),
        network=Star(bandwidth="10Mbit/s", latency="5ms"),
        compute=ComputeSettings(device="cpu-core"),
        evaluation=EvaluationSettings(of="each"),
        engine=EngineSettings(name="stacked"),
    )


def sweep() -> Sweep:
    graphs = ["ring", "torus", "star", "complete", "exponential", "matching"]
    return Sweep(name="gossip-graphs", base=scenario(), methods={graph: {"schedule.graph": graph} for graph in graphs})


if __name__ == "__main__":
    simdist.main(report=True)
