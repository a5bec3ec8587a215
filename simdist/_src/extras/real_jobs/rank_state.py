"""Checkpointing of optimizer state that differs between ranks, under keys that name the rank, like ``buffer@replica1``.

A state dict also records which mesh and rank saved it, as in ``@replicas2@shards4@rank0``. The record is appended to an
existing string, ``param_groups[-1]["role"]``. A separate key would make older checkpoints unloadable, because
``torch.distributed.checkpoint`` rejects a checkpoint with a missing key or a different shape.
"""

from __future__ import annotations

import pickle
import re
import weakref
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple, TypeAlias

import torch.distributed as dist
from torch import Tensor
from torch.utils._pytree import tree_map_only

from simdist._src.extras.real_jobs.param_stack import ParamStack, to_local, wrap_shard
from simdist._src.worker.program.state_serialization import iter_tensors

Entries: TypeAlias = dict[Tensor, dict[str, Any]]

_ORIGIN = re.compile(r"@replicas(\d+)@shards(\d+)(?:@rank(\d+))?$")
#: Limits on the data that a rank receives in one collective: in bytes, and as a fraction of one rank's state.
_MAX_GATHERED_BYTES = 2**28
_MAX_GATHERED_SHARE = 0.25


class Origin(NamedTuple):
    """Where a state dict was saved: the mesh sizes and the global rank. A state dict of all ranks has ``rank=None``."""

    replicas: int
    shards: int
    rank: int | None

    @classmethod
    def from_stacks(cls, stacks: Sequence[ParamStack], is_complete: bool = False) -> Origin:
        """Return the current mesh sizes and rank. ``is_complete`` omits the rank, for a state dict of all ranks."""
        meshes = [stack.worker.mesh for stack in stacks]
        replicas = max((mesh.replicas.size for mesh in meshes), default=1)
        shards = max((mesh.shards.size for mesh in meshes), default=1)
        return cls(replicas, shards, dist.get_rank() if dist.is_initialized() and not is_complete else None)

    def write(self, groups: Sequence[dict[str, Any]]) -> None:
        """Tag a state dict's ``param_groups`` with the saving mesh and rank, as in ``@replicas2@shards4@rank0``."""
        rank = "" if self.rank is None else f"@rank{self.rank}"
        groups[-1]["role"] += f"@replicas{self.replicas}@shards{self.shards}{rank}"


def split_origin(groups: Sequence[Mapping[str, Any]]) -> tuple[list[Mapping[str, Any]], Origin | None]:
    """Separate a checkpoint's parameter ``groups`` from the tag that records the saving mesh and rank.

    A group's ``"role": "head@replicas2@shards4@rank0"`` becomes ``"role": "head"``, and gives ``Origin(2, 4, 0)``.
    Without a tag, the returned origin is None.
    """
    plain = list(groups)
    origin = None
    for index, group in enumerate(groups):
        if match := _ORIGIN.search(str(group.get("role"))):
            plain[index] = {**group, "role": match.string[: match.start()]}
            origin = Origin(int(match[1]), int(match[2]), int(match[3]) if match[3] else None)
    return plain, origin


def select_rank_keys(entry: Mapping[str, Any]) -> dict[str, Any]:
    """Return the rank-specific items of a parameter's optimizer state, with keys such as ``buffer@replica1``."""
    return {key: x for key, x in entry.items() if "@replica" in str(key) or "@shard" in str(key)}


def gather_entries(entries: Entries, group: dist.ProcessGroup, *, over_shards: bool, to_all: bool) -> Entries:
    """Gather the optimizer state that differs between the ranks of ``group``, and return it merged with ``entries``.

    ``entries`` is this rank's per-parameter state. Keys like ``buffer@replica1`` are gathered. With ``over_shards``,
    keys like ``buffer@shard1`` are gathered instead. With ``to_all``, every rank receives the gathered state. Otherwise
    only the group's first rank does, and the other ranks return their own ``entries``.
    """
    marker = "@shard" if over_shards else "@replica"
    own = [{key: x for key, x in entry.items() if marker in str(key)} for entry in entries.values()]
    if not any(own):
        return entries
    # Copy the tensors, because pickling a view would send its whole stack.
    sent = tree_map_only(Tensor, lambda x: to_local(x).to("cpu", copy=True), own)
    result = {param: dict(entry) for param, entry in entries.items()}
    for others in _gather_in_pieces(sent, group, to_all):
        for entry, mine, theirs in zip(result.values(), own, others, strict=False):
            for like, (key, x) in zip(mine.values(), theirs.items(), strict=False):
                entry.setdefault(key, wrap_shard(x, like))
    return result


def _gather_in_pieces(value: Any, group: dist.ProcessGroup, to_all: bool) -> Iterator[Any]:
    """Yield every rank's ``value`` on the receiving ranks. NCCL puts the buffers on the GPU, so they must be small."""
    data = pickle.dumps(value)
    sizes = [0] * group.size()
    dist.all_gather_object(sizes, len(data), group)
    length = int(min(_MAX_GATHERED_BYTES, _MAX_GATHERED_SHARE * max(sizes))) // group.size() + 1
    received = [bytearray() for _ in sizes if to_all or not group.rank()]
    for start in range(0, max(sizes), length):
        pieces = [b""] * len(received)
        if to_all:
            dist.all_gather_object(pieces, data[start : start + length], group)
        else:
            dist.gather_object(data[start : start + length], pieces or None, dist.get_global_rank(group, 0), group)
        for whole, piece in zip(received, pieces, strict=True):
            whole.extend(piece)
    while received:
        yield pickle.loads(received.pop(0))


class ExportedTensors:
    """Remembers the tensors of the last ``state_dict()``, to tell whether a checkpoint loader has overwritten them.

    PyTorch loads a checkpoint in place into the optimizer's ``state_dict()``. A tensor missing from the checkpoint
    silently keeps its old value. ``origin`` is the mesh and rank recorded by that ``state_dict()`` call, if any.
    """

    def __init__(self, entries: Entries, origin: Origin | None) -> None:
        self.origin = origin
        tensors = [to_local(x) for x in iter_tensors(list(entries.values()))]
        self._versions = {id(x): (weakref.ref(x), x._version) for x in tensors}
        self._devices = {x.device for x in tensors if x.ndim}

    def are_untouched(self, values: Iterable[Any]) -> bool:
        """Return whether all tensors in the loaded ``values`` are unchanged since ``state_dict()``; False if none."""
        tensors = [x for x in map(to_local, iter_tensors(list(values))) if x.ndim and x.numel()]
        return bool(tensors) and all(map(self._is_untouched, tensors))

    def _is_untouched(self, x: Tensor) -> bool:
        if x.device not in self._devices:  # the option cpu_offload copies the state
            return not (x._version or x.any())
        reference, version = self._versions.get(id(x), (lambda: None, None))
        return reference() is x and x._version == version
