"""The simulated network: topologies, routing and max-min fair bandwidth sharing.

This package does not use torch, and it is the only one that imports networkx.
"""

from typing import TYPE_CHECKING

from simdist.network.flow_simulator import FlowSimulator, Route, drain
from simdist.network.link_settings import LinkSettings
from simdist.network.max_min_fairness import Sharing, max_min_rates
from simdist.network.network import Network
from simdist.network.topology import Topology, add_link, topologies
from simdist.settings.registry import export_lazily
from simdist.settings.units import Rate

if TYPE_CHECKING:
    from simdist.network.builtin_topologies.client_server import ClientServer as ClientServer
    from simdist.network.builtin_topologies.dragonfly import Dragonfly as Dragonfly
    from simdist.network.builtin_topologies.fat_tree import FatTree as FatTree
    from simdist.network.builtin_topologies.from_file import FromFile as FromFile
    from simdist.network.builtin_topologies.full_mesh import FullMesh as FullMesh
    from simdist.network.builtin_topologies.line import Line as Line
    from simdist.network.builtin_topologies.rail_optimised import RailOptimised as RailOptimised
    from simdist.network.builtin_topologies.random_geometric import RandomGeometric as RandomGeometric
    from simdist.network.builtin_topologies.ring import Ring as Ring
    from simdist.network.builtin_topologies.sites import Sites as Sites
    from simdist.network.builtin_topologies.star import Star as Star
    from simdist.network.builtin_topologies.torus import Torus as Torus
    from simdist.network.builtin_topologies.tree import Tree as Tree
    from simdist.network.builtin_topologies.two_level import TwoLevel as TwoLevel
    from simdist.network.builtin_topologies.wan import Wan as Wan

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

_TOPOLOGIES = {
    "client-server": "simdist.network.builtin_topologies.client_server:ClientServer",
    "dragonfly": "simdist.network.builtin_topologies.dragonfly:Dragonfly",
    "fat-tree": "simdist.network.builtin_topologies.fat_tree:FatTree",
    "file": "simdist.network.builtin_topologies.from_file:FromFile",
    "full-mesh": "simdist.network.builtin_topologies.full_mesh:FullMesh",
    "line": "simdist.network.builtin_topologies.line:Line",
    "rail-optimised": "simdist.network.builtin_topologies.rail_optimised:RailOptimised",
    "random-geometric": "simdist.network.builtin_topologies.random_geometric:RandomGeometric",
    "ring": "simdist.network.builtin_topologies.ring:Ring",
    "sites": "simdist.network.builtin_topologies.sites:Sites",
    "star": "simdist.network.builtin_topologies.star:Star",
    "torus": "simdist.network.builtin_topologies.torus:Torus",
    "tree": "simdist.network.builtin_topologies.tree:Tree",
    "two-level": "simdist.network.builtin_topologies.two_level:TwoLevel",
    "wan": "simdist.network.builtin_topologies.wan:Wan",
}

topologies.declare_lazily(_TOPOLOGIES)
export_lazily(__name__, _TOPOLOGIES.values())
