"""Intermediate results that stay valid when only the link capacities of a network change."""

from __future__ import annotations

from dataclasses import dataclass, field

from simdist._src.clock.communication.ledger import LedgerEntry
from simdist._src.clock.timing.graph.graph_cache import GraphCache
from simdist._src.clock.timing.graph.section_cache import SectionCache


@dataclass(frozen=True)
class SharedResults:
    """Caches for simulations with the same mesh, overlap policy, links, routes and latencies.

    Attributes:
        graphs: the task graph of each step.
        link_bytes: by set of links and then by routing key, a transfer and the bytes that it sends over these links.
        sections: the times of the parts of steps, for simulations with shortcuts.
    """

    graphs: GraphCache = field(default_factory=GraphCache)
    link_bytes: dict[frozenset[int], dict[tuple[object, ...], tuple[LedgerEntry, int]]] = field(default_factory=dict)
    sections: SectionCache = field(default_factory=SectionCache)
