"""A custom topology and collective algorithm: two racks joined by one link, and a single-round all-reduce.

python scenarios/custom_topology.py
simdist retime runs/custom-topology --set network.topology=scenarios/custom_topology.py:Dumbbell \\
  --over network.collectives=ring,scenarios/custom_topology.py:OneShot --over network.latency=50us,50ms
"""

from typing import ClassVar

import networkx as nx
import numpy as np

import simdist
from simdist import ComputeSettings, MeshSettings, Scenario
from simdist.communication.algorithms import Moves, Phase, Plan, Ring
from simdist.network import Rate, Topology, add_link
from simdist.optimizers import AdamW
from simdist.workloads import ByteGPT


class Dumbbell(Topology):
    """Two switches with half the hosts each; ``bandwidth`` and ``latency`` describe the link between them."""

    topology: str = "dumbbell"
    rack_bandwidth: Rate = 10e9

    def graph(self, hosts: int) -> nx.DiGraph[str]:
        graph: nx.DiGraph[str] = nx.DiGraph()
        for index, host in enumerate(self.hosts(hosts)):
            add_link(graph, host, "left" if 2 * index < hosts else "right", self.rack_bandwidth, 5e-6)
        add_link(graph, "left", "right", self.bandwidth, self.latency)
        return graph


class OneShot(Plan):
    """All-reduce in one round: each worker sends its S bytes to all n - 1 peers. Other collectives use a ring."""

    name: ClassVar[str] = "one_shot"

    def phases(self, op: str, payload_bytes: int, members: int, root: int) -> tuple[Phase, ...]:
        if op != "all_reduce":
            return Ring().phases(op, payload_bytes, members, root)
        source, target = np.nonzero(~np.eye(members, dtype=bool))
        start = np.zeros_like(source)
        return (Phase(1, lambda step: Moves(source, target, start, start + payload_bytes, adds=True)),)

    def sent(self, op: str, payload_bytes: int, members: int, root: int = 0) -> tuple[int, ...]:
        if op != "all_reduce":
            return Ring().sent(op, payload_bytes, members, root)
        return ((members - 1) * payload_bytes,) * members


def scenario() -> Scenario:
    return Scenario(
        name="custom-topology",
        steps=20,
        workload=ByteGPT(width=64, depth=2, heads=4, context=64, batch=4),
        mesh=MeshSettings(replicas=4),
        optimizer=AdamW(lr=0.01),
        network=Dumbbell(bandwidth="100Mbit/s", latency="5ms"),
        compute=ComputeSettings(device="cpu-core"),
        engine=simdist.EngineSettings(name="stacked", threads=1),
    )


if __name__ == "__main__":
    simdist.main()
