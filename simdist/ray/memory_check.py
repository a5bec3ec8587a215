"""A check that each node and GPU of a Ray cluster can hold the actors that were placed on it."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from typing import NamedTuple

import torch

from simdist.errors import InputError
from simdist.machine.limits import MemoryNeed, machine_memory
from simdist.units import format_size


class Capacity(NamedTuple):
    """A memory that several actors may share.

    Attributes:
        key: distinguishes it from all others in the cluster.
        name: its name in messages.
        size: its size in bytes.
    """

    key: str
    name: str
    size: int


def list_capacities() -> list[Capacity]:
    """Return the memory of the calling actor's node and, if it has one, of its GPU."""
    import ray

    node = str(ray.get_runtime_context().get_node_id())
    name = f"the node {ray.util.get_node_ip_address()}"
    capacities = [Capacity(node, name, machine_memory())]
    if (gpus := ray.get_gpu_ids()) and torch.cuda.is_available():
        size = torch.cuda.get_device_properties(torch.cuda.current_device()).total_memory
        capacities.append(Capacity(f"{node}/{gpus[0]}", f"GPU {gpus[0]} of {name}", size))
    return capacities


def check_capacities(needs: Sequence[MemoryNeed], capacities: Sequence[Sequence[Capacity]]) -> None:
    """Raise InputError if the actors that share a memory need more than it has. Both arguments are per actor."""
    shares: dict[Capacity, list[int]] = defaultdict(list)
    for need, own in zip(needs, capacities, strict=True):
        for capacity, size in zip(own, need, strict=False):
            shares[capacity].append(size)
    for capacity, sizes in shares.items():
        if sum(sizes) > capacity.size:
            fewer = "fewer actors on it (engine.actors, or more CPUs for each with engine.threads), "
            raise InputError(
                f"engine.actors: got {len(sizes)} on {capacity.name}: they need at least {format_size(sum(sizes))} of "
                f"memory, but it has {format_size(capacity.size)}; expected {fewer if len(sizes) > 1 else ''}a smaller "
                "model or batch, more nodes, or `simdist plan`, which needs only shapes"
            )
