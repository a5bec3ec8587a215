"""Communication graphs for gossip, their mixing matrices and their spectral gap.

In a round, replica i replaces its parameters with ``sum_j W_ij x_j``. Undirected graphs have the Metropolis-Hastings
weights ``W_ij = 1 / (1 + max(deg_i, deg_j))``. In the directed ones, ``exponential`` and ``random_peer``, a replica has
at most one source, with the weight 1/2. W is doubly stochastic, and thus preserves the mean over replicas, except for
``random_peer``, which preserves it only in expectation.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from functools import lru_cache
from typing import Any, Literal, NamedTuple

import torch
from pydantic import model_validator
from torch import Tensor

from simdist._src.base.errors import InputError
from simdist._src.base.settings import NonNegativeInt, PositiveFraction, PositiveInt, Settings
from simdist._src.worker.program.random import stream

Graph = Literal[
    "ring", "complete", "star", "exponential", "torus", "matching", "random_peer", "regular", "erdos_renyi", "custom"
]
Edge = tuple[NonNegativeInt, NonNegativeInt]

_ONE_PEER_GRAPHS = ("matching", "random_peer")
_RANDOM_GRAPHS = (*_ONE_PEER_GRAPHS, "regular", "erdos_renyi")
#: The graphs that each optional setting applies to.
_OPTIONS = {
    "degree": ("regular",),
    "edge_probability": (*_ONE_PEER_GRAPHS, "erdos_renyi"),
    "redraw": _RANDOM_GRAPHS,
    "graph_seed": _RANDOM_GRAPHS,
    "edges": ("custom",),
}
#: The spectral gap of a periodic graph needs a dense SVD, which takes many seconds beyond this size.
_MAX_DENSE_REPLICAS = 2048
#: Rows of mixing matrices from which the spectral gap of a redrawn ``erdos_renyi`` graph is estimated.
_SAMPLED_ROWS = 4096
_RESOLUTION = 2**53


class GraphSettings(Settings):
    """The communication graph of a decentralized schedule, which inherits these settings.

    Attributes:
        graph: ``ring``, ``complete``, ``star`` (centered on replica 0), ``torus`` (the squarest grid), ``exponential``,
            ``matching`` (random pairs), ``random_peer`` (each replica receives from a random other one), ``regular``
            (random), ``erdos_renyi`` or ``custom`` (see ``edges``). In round t of the one-peer exponential graph of R
            replicas, replica i sends only to i + 2^(t mod ceil(log2 R)). A torus is a ring if R is prime, and a
            matching leaves one replica out if R is odd.
        degree: Neighbors per replica in a ``regular`` graph. Null is 4, or all others if there are fewer.
        edge_probability: Probability of each edge of ``erdos_renyi`` (null is 0.5), ``matching`` or ``random_peer``
            (null is 1).
        redraw: Whether a random graph is drawn again in every round. Null redraws ``matching`` and
            ``random_peer``.
        graph_seed: Seed of a random graph. If null, the run's seed.
        edges: Undirected edges between replicas, such as ``[[0, 1], [1, 2]]``, or a list of such lists that the rounds
            cycle through. They make ``custom`` the default graph.
    """

    graph: Graph = "ring"
    degree: PositiveInt | None = None
    edge_probability: PositiveFraction | None = None
    redraw: bool | None = None
    graph_seed: NonNegativeInt | None = None
    edges: tuple[tuple[Edge, ...], ...] | None = None

    @model_validator(mode="before")
    @classmethod
    def _expand_edges(cls, data: Any) -> Any:
        if not isinstance(data, dict) or (edges := data.get("edges")) is None:
            return data
        lists = (list, tuple)
        if isinstance(edges, lists) and not (
            edges and all(isinstance(graph, lists) and all(isinstance(x, lists) for x in graph) for graph in edges)
        ):
            edges = [edges]
        for edge in (edge for graph in edges for edge in graph) if isinstance(edges, lists) else [edges]:
            if not isinstance(edge, lists) or len(edge) != 2:
                raise ValueError(f"got {edge!r} in edges; expected pairs of replicas, as in [[0, 1], [1, 2]]")
        return {"graph": "custom", **data, "edges": edges}

    @property
    def redrawn(self) -> bool:
        """Whether every round has a new random graph."""
        default = self.graph in _ONE_PEER_GRAPHS
        return self.graph in _RANDOM_GRAPHS and (default if self.redraw is None else self.redraw)

    def count_graphs(self, replicas: int) -> int:
        """Return the number of rounds after which the graph repeats; 1 if it is static or redrawn."""
        if self.graph == "exponential":
            return max(1, (replicas - 1).bit_length())
        return len(self.edges) if self.graph == "custom" and self.edges else 1


class Mixing(NamedTuple):
    """A sparse mixing matrix W.

    Attributes:
        sources: For each replica i, the weight ``W_ij`` of each other replica j that it receives from, ordered by j.
        targets: For each replica, the sorted replicas that it sends to.
    """

    sources: Sequence[dict[int, float]]
    targets: Sequence[Sequence[int]]

    def to_dense(self) -> Tensor:
        """Return W as a float64 tensor of shape (replicas, replicas) on the CPU."""
        rows = [[0.0] * len(self.sources) for _ in self.sources]
        for i, weights in enumerate(self.sources):
            for j, weight in {**weights, i: 1 - sum(weights.values())}.items():
                rows[i][j] = weight
        return torch.tensor(rows, dtype=torch.float64, device="cpu")


class GraphSequence:
    """The graphs of all rounds of a run, which every worker derives without communication.

    Raises:
        InputError: If the graph does not exist for this number of replicas.
    """

    def __init__(self, settings: GraphSettings, replicas: int, seed: int = 0) -> None:
        self.settings, self.replicas = settings, replicas
        self.seed = seed if settings.graph_seed is None else settings.graph_seed
        self.period = settings.count_graphs(replicas)
        self._degree = min(4, replicas - 1) if settings.degree is None else settings.degree
        self._probability = settings.edge_probability or (0.5 if settings.graph == "erdos_renyi" else 1.0)
        self._check()
        # Workers have their own clocks, so they can be many rounds apart.
        self._cached = lru_cache(maxsize=128)(self._build)

    def get_mixing(self, round_index: int) -> Mixing:
        """Return the mixing matrix of a round, counted from 0."""
        return self._cached(round_index if self.settings.redrawn else round_index % self.period)

    def compute_spectral_gap(self) -> float | None:
        """Return ``1 - c``, where c is the factor by which a round shrinks the consensus distance in the worst case.

        With J the matrix that averages, and ``A = (I - J) W``, c is ``||A||_2`` for a static graph,
        ``||A_T ... A_1||_2^(1/T)`` for one that repeats after T rounds, and ``||E[A^T A]||_2^(1/2)`` for a redrawn one.
        The first two are not computed for more than 2,048 replicas, and the result is then None.
        """
        if self.settings.redrawn:
            return round(1 - self._compute_random_contraction(), 9)
        if self.replicas > _MAX_DENSE_REPLICAS:
            return None
        return max(0.0, round(1 - self._compute_period_contraction(), 9))

    def _compute_random_contraction(self) -> float:
        # The random graphs treat all replicas alike, so E[A^T A] is a multiple of I - J and follows from its trace,
        # which is the expected ||W||_F^2 - ||column sums of W||^2 / size.
        graph, size, p = self.settings.graph, self.replicas, self._probability
        if size == 1:
            return 0.0
        if graph == "matching":
            trace = size - size // 2 * p - 1
        elif graph == "random_peer":
            trace = size * (1 - p / 2) - 1 - p * (2 - p - p / (size - 1)) / 4
        elif graph == "regular":
            trace = size / (self._degree + 1) - 1
        else:
            rounds = max(4, _SAMPLED_ROWS // max(size, 16))
            rows = (weights.values() for index in range(rounds) for weights in self._build(index).sources)
            trace = math.fsum(sum(w * w for w in row) + (1 - sum(row)) ** 2 for row in rows) / rounds - 1
        return math.sqrt(max(0.0, round(trace, 12)) / (size - 1))

    def _compute_period_contraction(self) -> float:
        product, logarithm = torch.eye(self.replicas, dtype=torch.float64, device="cpu"), 0.0
        for index in range(self.period):
            matrix = self.get_mixing(index).to_dense()
            product = (matrix - matrix.mean(0)) @ product
            norm = float(torch.linalg.matrix_norm(product))
            if norm < 1e-12:
                return 0.0  # exact averaging, up to rounding errors that the root would magnify
            product, logarithm = product / norm, logarithm + math.log(norm)
        return math.exp((logarithm + math.log(torch.linalg.matrix_norm(product, 2))) / self.period)

    def find_components(self) -> list[list[int]]:
        """Return the connected components of the union of all rounds' graphs. A redrawn graph has only one."""
        if self.settings.redrawn:
            return [list(range(self.replicas))]
        mixings = [self.get_mixing(index) for index in range(self.period)]
        unseen, components = set(range(self.replicas)), []
        for first in range(self.replicas):
            if first in unseen:
                unseen.remove(first)
                members = [first]
                for member in members:
                    found = unseen.intersection(j for m in mixings for j in (*m.sources[member], *m.targets[member]))
                    unseen -= found
                    members += found
                components.append(sorted(members))
        return components

    def review(self) -> list[str]:
        """Return warnings about a disconnected or degenerate graph, and about settings that the graph does not use."""
        graph, fields = self.settings.graph, type(self.settings).model_fields
        notes = [
            f"schedule.{key} has no effect on the graph {graph!r}; it applies to {', '.join(graphs)}"
            for key, graphs in _OPTIONS.items()
            if getattr(self.settings, key) not in (None, fields[key].default) and graph not in graphs
        ]
        if graph == "torus" and _count_torus_rows(self.replicas) == 1:
            notes.append(f"schedule.graph: a torus of {self.replicas} replicas is a ring, because the number is prime")
        if len(components := self.find_components()) > 1:
            remedy = "add edges" if graph == "custom" else "use a denser graph, another graph_seed or redraw: true"
            notes.append(
                f"schedule.graph: the {graph} graph is disconnected ({len(components)} components; replica 0 never "
                f"reaches replica {components[1][0]}), so the replicas cannot agree; {remedy}"
            )
        return notes

    def _check(self) -> None:
        settings, size = self.settings, self.replicas
        if settings.graph == "regular" and (self._degree >= size or self._degree * size % 2):
            raise InputError(
                f"schedule.degree: got {self._degree} for {size} replicas; expected a degree below {size}, and an even "
                "one if the number of replicas is odd"
            )
        if settings.graph != "custom":
            return
        if settings.edges is None:
            raise InputError("schedule.edges: got none for the graph 'custom'; expected edges such as [[0, 1], [1, 2]]")
        for i, j in (edge for edges in settings.edges for edge in edges):
            if i == j or max(i, j) >= size:
                raise InputError(
                    f"schedule.edges: got [{i}, {j}]; expected two different replicas from 0 to {size - 1}"
                )

    def _build(self, index: int) -> Mixing:
        graph, size = self.settings.graph, self.replicas
        if graph == "exponential" and size > 1:
            hop = 2**index
            return Mixing([{(i - hop) % size: 0.5} for i in range(size)], [[(i + hop) % size] for i in range(size)])
        if graph == "random_peer" and size > 1:
            return self._draw_peers(self._stream(index))
        if graph == "custom":
            assert self.settings.edges is not None
            neighbors = _list_neighbors(self.settings.edges[index], size)
        elif graph in _RANDOM_GRAPHS:
            neighbors = _list_neighbors(self._draw_edges(self._stream(index)), size)
        else:
            neighbors = [graph_neighbors(graph, size, i) for i in range(size)]
        return Mixing(
            [{j: 1 / (1 + max(len(peers), len(neighbors[j]))) for j in peers} for peers in neighbors], neighbors
        )

    def _stream(self, index: int) -> torch.Generator:
        return stream(self.seed, "gossip graph", step=index)

    def _draw_keeps(self, count: int, generator: torch.Generator) -> Tensor:
        """Return whether each of ``count`` edges exists."""
        # A plan replaces the results of torch.rand with meta tensors, but needs the real graph.
        draws = torch.randint(_RESOLUTION, (count,), generator=generator, device="cpu")
        return draws < math.ceil(self._probability * _RESOLUTION)

    def _draw_peers(self, generator: torch.Generator) -> Mixing:
        size = self.replicas
        hops = torch.randint(1, size, (size,), generator=generator, device="cpu").tolist()
        keeps = self._draw_keeps(size, generator).tolist()
        sources: list[dict[int, float]] = [{} for _ in range(size)]
        targets: list[list[int]] = [[] for _ in range(size)]
        for i, (hop, keep) in enumerate(zip(hops, keeps, strict=True)):
            if keep:
                sources[i][(i + hop) % size] = 0.5
                targets[(i + hop) % size].append(i)
        return Mixing(sources, targets)

    def _draw_edges(self, generator: torch.Generator) -> Iterable[Sequence[int]]:
        size = self.replicas
        if self.settings.graph == "regular":
            return _draw_regular_edges(self._degree, size, generator.initial_seed())
        if self.settings.graph == "matching":
            pairs = torch.randperm(size, generator=generator, device="cpu")[: size - size % 2].view(-1, 2)
        else:
            pairs = torch.triu_indices(size, size, 1, device="cpu").T
        edges: list[list[int]] = pairs[self._draw_keeps(len(pairs), generator)].tolist()
        return edges


def mixing_matrix(settings: GraphSettings, replicas: int, round_index: int = 0, seed: int = 0) -> Tensor:
    """Return the mixing matrix W of a round (counted from 0), in float64 with shape (replicas, replicas).

    >>> mixing_matrix(GraphSettings(graph="exponential"), 3).tolist()
    [[0.5, 0.0, 0.5], [0.5, 0.5, 0.0], [0.0, 0.5, 0.5]]
    """
    return GraphSequence(settings, replicas, seed).get_mixing(round_index).to_dense()


def graph_neighbors(graph: Graph, replicas: int, me: int) -> list[int]:
    """Return the sorted neighbors of replica ``me`` in a ring, torus, star or complete graph.

    >>> graph_neighbors("ring", 4, 0), graph_neighbors("ring", 2, 0), graph_neighbors("star", 4, 2)
    ([1, 3], [1], [0])
    """
    if graph in ("ring", "torus"):
        columns = replicas // (_count_torus_rows(replicas) if graph == "torus" else 1)
        start = me - me % columns
        across = {start + (me - 1) % columns, start + (me + 1) % columns}
        return sorted((across | {(me - columns) % replicas, (me + columns) % replicas}) - {me})
    return [0] if graph == "star" and me != 0 else [other for other in range(replicas) if other != me]


def _count_torus_rows(replicas: int) -> int:
    return max(rows for rows in range(1, math.isqrt(replicas) + 1) if replicas % rows == 0)


def _list_neighbors(edges: Iterable[Sequence[int]], replicas: int) -> list[list[int]]:
    neighbors: list[set[int]] = [set() for _ in range(replicas)]
    for i, j in edges:
        neighbors[i].add(j)
        neighbors[j].add(i)
    return [sorted(peers) for peers in neighbors]


def _draw_regular_edges(degree: int, replicas: int, seed: int) -> list[tuple[int, int]]:
    import networkx as nx

    # The sampler rarely completes a dense graph, so draw its complement instead.
    if 2 * degree >= replicas:
        return list(nx.complement(nx.random_regular_graph(replicas - 1 - degree, replicas, seed=seed)).edges)
    return list(nx.random_regular_graph(degree, replicas, seed=seed).edges)
