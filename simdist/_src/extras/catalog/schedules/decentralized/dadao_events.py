"""The Poisson processes of DADAO, and the constants that follow from its graph and its objective."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterator
from typing import NamedTuple

import torch
from torch import Tensor

from simdist._src.base.errors import InputError
from simdist._src.training.schedules.decentralized.graphs import GraphSequence
from simdist._src.worker.program.random import stream


class Event(NamedTuple):
    """An exchange with ``peer``, or a gradient if that is None, at a ``time`` from 0 to 1 within its step."""

    time: float
    peer: int | None


class EventProcess:
    """Gradient events at rate 1 per replica, and exchanges over uniformly random edges at a total of ``edge_rate``.

    With the Laplacian A of a graph, divided by its number of edges, ``chi_1`` is the inverse of A's smallest positive
    eigenvalue, and ``chi_2`` is the largest effective resistance ``(e_i - e_j)^T A^+ (e_i - e_j) / 2`` of an edge. Both
    are maximized over the graphs of a sequence, which changes every ``1 / chi_1`` steps.

    Attributes:
        edge_rate: The expected exchanges per step, ``sqrt(2 chi_1 chi_2)``.

    Raises:
        InputError: If a graph is directed or disconnected, or if graphs are redrawn in every round.
    """

    def __init__(self, graphs: GraphSequence, seed: int) -> None:
        self.replicas, self.seed = graphs.replicas, seed
        self.edges = [_list_edges(graphs, index) for index in range(graphs.period)]
        measured = [_measure_graph(edges, self.replicas) for edges in self.edges]
        self.chi_1, self.chi_2 = max(chi for chi, _ in measured), max(chi for _, chi in measured)
        if graphs.settings.redrawn or math.isinf(self.chi_1):
            problem = "drawn again in every round" if graphs.settings.redrawn else "directed or disconnected"
            raise InputError(
                f"schedule.graph: got {graphs.settings.graph!r}, which is {problem}; expected a connected, undirected "
                "graph such as 'ring', or a list of such graphs in schedule.edges"
            )
        self.edge_rate = math.sqrt(2 * self.chi_1 * self.chi_2)

    def draw_events(self, step: int) -> dict[int, list[Event]]:
        """Return the events of a step by replica, in order. Replicas without events are left out."""
        draws = _draw_uniform(stream(self.seed, "dadao events", step=step))
        events: dict[int, list[Event]] = defaultdict(list)
        rate, time = self.replicas + self.edge_rate, 0.0
        while (time := time - math.log(1 - next(draws)) / rate) < 1:
            if (choice := next(draws) * rate) < self.replicas:
                events[int(choice)].append(Event(time, None))
                continue
            edges = self.edges[int((step - 1 + time) * self.chi_1) % len(self.edges)]
            i, j = edges[int(next(draws) * len(edges))]
            events[i].append(Event(time, j))
            events[j].append(Event(time, i))
        return dict(events)


def _draw_uniform(generator: torch.Generator) -> Iterator[float]:
    """Yield numbers in [0, 1). They come from integers, because a dry run turns ``torch.rand`` into meta tensors."""
    while True:
        yield from (x / 2**53 for x in torch.randint(2**53, (64,), generator=generator, device="cpu").tolist())


def _list_edges(graphs: GraphSequence, index: int) -> list[tuple[int, int]]:
    """Return the edges of a graph that go both ways."""
    sources = graphs.get_mixing(index).sources
    return [(i, j) for i, neighbors in enumerate(sources) for j in neighbors if i < j and i in sources[j]]


def _measure_graph(edges: list[tuple[int, int]], replicas: int) -> tuple[float, float]:
    """Return ``chi_1`` and ``chi_2``, which are infinite for a disconnected graph and 0 for a single replica."""
    if not edges:
        return (0.0, 0.0) if replicas == 1 else (math.inf, math.inf)
    i, j = torch.tensor(edges, device="cpu").T
    laplacian = torch.zeros(replicas, replicas, dtype=torch.float64, device="cpu")
    laplacian[i, j] = laplacian[j, i] = -1
    values, vectors = torch.linalg.eigh(laplacian - laplacian.sum(1).diag())
    if values[1] < 1e-9:
        return math.inf, math.inf
    inverse = (vectors[:, 1:] / values[1:]) @ vectors[:, 1:].T
    resistance = (inverse[i, i] + inverse[j, j] - 2 * inverse[i, j]).max()
    # Rounded, because the last bits of an eigendecomposition depend on the number of threads.
    chi_1, chi_2 = (float(f"{len(edges) * float(x):.9g}") for x in (1 / values[1], resistance / 2))
    return chi_1, chi_2


class Constants(NamedTuple):
    """The coefficients of DADAO's flow and jumps, named as in the paper.

    Attributes:
        delta: The paper's ``delta + delta_tilde``.
        flow: The matrix F, 6 x 6 in float64, of the flow ``dv/dt = F v`` for ``v = (x, x~, y, y~, z, z~)``.
    """

    nu: float
    gamma_tilde: float
    delta: float
    beta: float
    beta_tilde: float
    flow: Tensor


def derive_constants(strong_convexity: float, smoothness: float, process: EventProcess) -> Constants:
    """Return the constants for local losses with the given strong convexity mu and smoothness L."""
    nu = strong_convexity / 2
    root = math.sqrt(nu / smoothness)
    alpha, eta, theta = root / 4, root / 8, 1 / (2 * root)
    flow = [
        [-eta, eta, 0, 0, 0, 0],
        [eta, -eta, 0, 0, 0, 0],
        [0, 0, -alpha, alpha, 0, 0],
        [0, -theta * nu, -theta, 0, -theta, 0],
        [0, 0, 0, 0, -alpha, alpha],
        [0, 0, 0, 0, eta, -eta],  # the paper's alpha_tilde equals eta
    ]
    return Constants(
        nu=nu,
        gamma_tilde=1 / (4 * math.sqrt(nu * smoothness)),
        delta=root / 4 + 1,
        beta=0.5,
        beta_tilde=2 * process.chi_1 / process.edge_rate / root if process.edge_rate else 0.0,
        flow=torch.tensor(flow, dtype=torch.float64, device="cpu"),
    )
