"""Intermediate results that stay valid when only the link capacities of a network change."""

from __future__ import annotations

from dataclasses import dataclass, field

from simdist.communication.descriptors import StepOps
from simdist.communication.ledger import LedgerEntry
from simdist.timing.graph.section_cache import SectionCache
from simdist.timing.graph.tasks import StepGraph


@dataclass(frozen=True)
class SharedResults:
    """Caches for simulations with the same mesh, overlap policy, links, routes and latencies.

    Attributes:
        graphs: the task graph of each step.
        link_bytes: by set of links and then by routing key, a transfer and the bytes that it sends over these links.
        sections: the times of the parts of steps, for simulations with shortcuts.
    """

    graphs: dict[StepOps, StepGraph] = field(default_factory=dict)
    link_bytes: dict[frozenset[int], dict[tuple[object, ...], tuple[LedgerEntry, int]]] = field(default_factory=dict)
    sections: SectionCache = field(default_factory=SectionCache)
