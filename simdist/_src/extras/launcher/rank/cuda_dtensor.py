"""The behavior that DTensor has on CUDA meshes but not on CPU meshes: random numbers, all-to-all and attention."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

#: Number of recent random operators that activation checkpointing can repeat.
_MAX_REPEATABLE = 2**16


class ShardedRandomState:
    """Replaces DTensor's RNG tracker: replicas of a shard draw the same numbers, and different shards different ones.

    Like CUDA's generator, it consists of a seed and an offset, which the host's random numbers do not advance.
    """

    def __init__(self) -> None:
        self.distribute_region_enabled = True
        self.reseed(torch.initial_seed())

    def reseed(self, seed: int) -> None:
        """Start again from ``seed``."""
        self._seed, self._offset = int(seed) % 2**63, 0
        self._offsets: dict[int, int] = {}

    def start(self, mesh: Any, run_state_sync: bool = True) -> ShardedRandomState:
        """Take rank 0's state unless the script has seeded DTensor itself, as torch's constructor does."""
        if run_state_sync:
            dist.broadcast(state := torch.tensor([self._seed, self._offset], device="cpu"), 0)
            self._seed, self._offset = state.tolist()
        return self

    @contextmanager
    def _distribute_region(self, spec: Any, generator: torch.Generator | None = None) -> Iterator[None]:
        draw: Any = torch.empty((), dtype=torch.int64, device="cpu").random_(generator=generator)
        token: int = draw.tolist()  # unlike item(), not recorded as a synchronization with the device
        if generator is None and token not in self._offsets:
            # A recomputation restores the CPU's generator, so it draws the same token and gets the same offset.
            self._offsets[token], self._offset = self._offset, self._offset + 1
            if len(self._offsets) > _MAX_REPEATABLE:
                del self._offsets[next(iter(self._offsets))]
        key = (self._seed, self._offsets[token]) if generator is None else token
        places = zip(spec.mesh.get_coordinate(), spec.placements, strict=True)
        shard = [index for index, placement in places if not (placement.is_replicate() or placement.is_partial())]
        state = torch.get_rng_state()
        torch.default_generator.manual_seed(int(hashlib.sha256(repr((key, shard)).encode()).hexdigest()[:15], 16))
        try:
            yield
        finally:
            torch.set_rng_state(state)


def emulate_cuda_meshes(state: ShardedRandomState) -> None:
    """Give CPU meshes the random numbers, the collectives and the sharded attention of CUDA meshes."""
    from torch.distributed.tensor import _collective_utils, _dispatch, _random, placement_types

    vars(_random).update(OffsetBasedRNGTracker=state.start)
    for module in (_random, _dispatch):
        vars(module).update(is_rng_supported_mesh=lambda mesh: True)
    for module in (_collective_utils, placement_types):
        vars(module).update(shard_dim_alltoall=_exchange_shards)
    _shard_attention()


def _shard_attention() -> None:
    """Let the CPU's attention kernel take DTensors that are replicated, or split by sequences or heads."""
    from torch.distributed.tensor import Replicate, Shard
    from torch.distributed.tensor.experimental import register_sharding

    def list_placements(outputs: int, *args: Any, **kwargs: Any) -> list[tuple[list[Any], list[Any]]]:
        return [
            ([placement] * outputs, [placement if hasattr(x, "placements") else None for x in args])
            for placement in (Replicate(), Shard(0), Shard(1))
        ]

    aten = torch.ops.aten
    register_sharding(aten._scaled_dot_product_flash_attention_for_cpu.default)(partial(list_placements, 2))
    register_sharding(aten._scaled_dot_product_flash_attention_for_cpu_backward.default)(partial(list_placements, 3))


def _exchange_shards(x: Tensor, gather_dim: int, shard_dim: int, mesh: Any, mesh_dim: int) -> Any:
    """Change the sharded dim with an all-to-all. On a CPU mesh torch gathers the whole tensor, which sends more."""
    return torch.ops._dtensor.shard_dim_alltoall(x, gather_dim, shard_dim, mesh.get_group(mesh_dim).group_name)
