"""The clients of a federation: their number, their weights and their selection for each round."""

from __future__ import annotations

from typing import Literal, TypeAlias

import torch

from simdist._src.base.errors import InputError
from simdist._src.training.parallelism.job import Job
from simdist._src.worker.program.random import stream

Weighting: TypeAlias = Literal["samples", "uniform"]


class ClientPool:
    """All clients of a job whose replica 0 is the server. The other replicas, the *slots*, play the sampled clients.

    Client i trains on data shard i of ``workload.partition``, or on all the data if there is no partition.

    Args:
        clients: The number of clients, or None for one per data shard, or else one per slot.

    Attributes:
        weights: Each client's share of the whole federation; they sum to 1.

    Raises:
        InputError: If there are fewer clients than slots, or another number of data shards.
    """

    def __init__(self, job: Job, clients: int | None, weighting: Weighting) -> None:
        self.slots, self._seed = job.mesh.replicas - 1, job.seed
        sizes = job.task.shard_sizes(clients or self.slots)
        if clients not in (None, len(sizes)):
            raise InputError(
                f"workload.partition.shards: got {len(sizes)} for {clients} clients; expected null, or {clients}"
            )
        if len(sizes) < self.slots:
            raise InputError(
                f"schedule.clients: got {len(sizes)} for {self.slots} clients per round (mesh.replicas minus the "
                f"server); expected at least {self.slots}"
            )
        amounts = sizes if weighting == "samples" else (1,) * len(sizes)
        total = sum(amounts)
        self.weights = tuple(amount / total for amount in amounts)

    def sample(self, round_index: int) -> list[int]:
        """Return the client of each slot in a round (from 0), drawn uniformly without replacement."""
        generator = stream(self._seed, "clients", 0, round_index)
        return sorted(torch.randperm(len(self.weights), generator=generator)[: self.slots].tolist())

    def normalize_weights(self, clients: list[int]) -> list[float]:
        """Return the weights of ``clients`` in their average."""
        total = sum(self.weights[client] for client in clients)
        return [self.weights[client] / total for client in clients]
