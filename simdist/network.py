"""Network topologies."""

from typing import TYPE_CHECKING

from simdist._src.base.settings.registry import export_lazily
from simdist._src.clock.network import BUILT_IN, Rate, Topology, add_link

if TYPE_CHECKING:
    from simdist._src.clock.network.builtin_topologies.client_server import ClientServer as ClientServer
    from simdist._src.clock.network.builtin_topologies.dragonfly import Dragonfly as Dragonfly
    from simdist._src.clock.network.builtin_topologies.fat_tree import FatTree as FatTree
    from simdist._src.clock.network.builtin_topologies.from_file import FromFile as FromFile
    from simdist._src.clock.network.builtin_topologies.full_mesh import FullMesh as FullMesh
    from simdist._src.clock.network.builtin_topologies.line import Line as Line
    from simdist._src.clock.network.builtin_topologies.rail_optimised import RailOptimised as RailOptimised
    from simdist._src.clock.network.builtin_topologies.random_geometric import RandomGeometric as RandomGeometric
    from simdist._src.clock.network.builtin_topologies.ring import Ring as Ring
    from simdist._src.clock.network.builtin_topologies.sites import Sites as Sites
    from simdist._src.clock.network.builtin_topologies.star import Star as Star
    from simdist._src.clock.network.builtin_topologies.torus import Torus as Torus
    from simdist._src.clock.network.builtin_topologies.tree import Tree as Tree
    from simdist._src.clock.network.builtin_topologies.two_level import TwoLevel as TwoLevel
    from simdist._src.clock.network.builtin_topologies.wan import Wan as Wan

__all__ = ["Rate", "Topology", "add_link"]

export_lazily(__name__, BUILT_IN.values())
