"""The simulated network: topologies, routing and max-min fair bandwidth sharing.

This package does not use torch, and it is the only one that imports networkx.
"""

from simdist._src.base.settings.units import Rate
from simdist._src.clock.network.flow_simulator import FlowSimulator, Route, drain
from simdist._src.clock.network.link_settings import LinkSettings
from simdist._src.clock.network.max_min_fairness import Sharing, max_min_rates
from simdist._src.clock.network.network import Network
from simdist._src.clock.network.topology import Topology, add_link, topologies

__all__ = [
    "FlowSimulator",
    "LinkSettings",
    "Network",
    "Rate",
    "Route",
    "Sharing",
    "Topology",
    "add_link",
    "drain",
    "max_min_rates",
    "topologies",
]

#: The import path of each built-in entry, by its name in a scenario.
BUILT_IN = {
    "client-server": "simdist._src.clock.network.builtin_topologies.client_server:ClientServer",
    "dragonfly": "simdist._src.clock.network.builtin_topologies.dragonfly:Dragonfly",
    "fat-tree": "simdist._src.clock.network.builtin_topologies.fat_tree:FatTree",
    "file": "simdist._src.clock.network.builtin_topologies.from_file:FromFile",
    "full-mesh": "simdist._src.clock.network.builtin_topologies.full_mesh:FullMesh",
    "line": "simdist._src.clock.network.builtin_topologies.line:Line",
    "rail-optimised": "simdist._src.clock.network.builtin_topologies.rail_optimised:RailOptimised",
    "random-geometric": "simdist._src.clock.network.builtin_topologies.random_geometric:RandomGeometric",
    "ring": "simdist._src.clock.network.builtin_topologies.ring:Ring",
    "sites": "simdist._src.clock.network.builtin_topologies.sites:Sites",
    "star": "simdist._src.clock.network.builtin_topologies.star:Star",
    "torus": "simdist._src.clock.network.builtin_topologies.torus:Torus",
    "tree": "simdist._src.clock.network.builtin_topologies.tree:Tree",
    "two-level": "simdist._src.clock.network.builtin_topologies.two_level:TwoLevel",
    "wan": "simdist._src.clock.network.builtin_topologies.wan:Wan",
}

topologies.declare_lazily(BUILT_IN)
