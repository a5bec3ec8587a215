"""Tensors that the workers of one process share, so that memory does not grow with their number.

Every worker gathers the full parameters and computes full gradients. Kept separately, these take two model copies per
worker. Instead, workers share one copy of the gathered parameters, and each adds its gradients to a running sum before
the next worker starts. Neither changes any bit of the result.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass
from typing import Any, TypeGuard, TypeVar

import torch
from torch import Tensor

from simdist._src.base.machine.allocator import release_freed_memory
from simdist._src.engines.codec_costs import PayloadSize
from simdist._src.engines.collective_ops import Subtree, split_subtree
from simdist._src.engines.payload_encoding import GroupRanks, RequestCodec
from simdist._src.worker.codecs import VariableLengthCodec
from simdist._src.worker.codecs.codec import Cast, Codec
from simdist._src.worker.program import MeshShape
from simdist._src.worker.program.requests import AllGather, Reduce, ReduceScatter

T = TypeVar("T")
#: Freed memory is returned to the operating system once this many bytes of gradients have been summed. Computing that
#: many takes far longer than allocating the memory again.
_RELEASE_AFTER_BYTES = 2**32


class FlatParts:
    """An all-gather input of several 1-D tensors, which stands for their concatenation without copying them."""

    def __init__(self, parts: Sequence[Tensor]) -> None:
        self.parts = parts
        self.dtype = parts[0].dtype
        self.shape = torch.Size([sum(map(len, parts))])


@dataclass(eq=False)
class RunningSum:
    """A running sum of this process's inputs to one reduction. Keeping the sum instead of every input saves memory.

    ``shape``, ``dtype`` and ``sent`` (encoded bytes and element count) describe one rank's input. Ranks are added
    pairwise in a binary tree. ``subtrees[start, stop]`` is the sum over that range of ranks. For example, after ranks 0
    to 2 of 4, the keys are ``(0, 2)`` and ``(2, 3)``. At most two sums are kept per tree level.
    """

    shape: torch.Size
    dtype: torch.dtype
    sent: PayloadSize
    subtrees: dict[Subtree, Tensor]

    def add(self, value: Tensor, rank: int, group_size: int, owned: bool = False) -> None:
        """Add one rank's input to the sum. Callers must go in rank order. ``owned`` allows overwriting the inputs."""
        *path, node = _list_subtrees(rank, group_size)
        while path and (left := (path[-1][0], node[0])) in self.subtrees:
            # A sum of several ranks belongs to this object, whereas a single summand may be the caller's tensor.
            earlier = self.subtrees.pop(left)
            if not (owned and value is earlier):  # else the caller has already added to it (see find_partial_sum)
                value = earlier.add_(value) if owned or left[1] - left[0] > 1 else earlier + value
            node = path.pop()
        self.subtrees[node] = value


def _list_subtrees(rank: int, group_size: int) -> list[Subtree]:
    """Return the rank ranges that contain ``rank`` in a pairwise summation tree, from the root down to the leaf."""
    path = [(0, group_size)]
    while path[-1] != (rank, rank + 1):
        low, high = path[-1]
        middle = split_subtree(low, high)
        path.append((low, middle) if rank < middle else (middle, high))
    return path


def _only_casts(codec: Codec | None) -> TypeGuard[Cast]:
    return isinstance(codec, Cast) and (type(codec).encode, type(codec).decode) == (Cast.encode, Cast.decode)


class BlockMemory:
    """Saves memory by sharing the gathered parameters and one running sum of gradients among a process's workers.

    Each gradient is compressed before it is added. ``coder_for(request)`` returns the compressor of a collective.
    """

    def __init__(self, mesh: MeshShape, coder_for: Callable[[Any], RequestCodec]) -> None:
        self._mesh = mesh
        self._coder_for = coder_for
        self._sums: dict[Hashable, RunningSum] = {}
        self._results: dict[int, tuple[Tensor, Any]] = {}
        self._summed_bytes = 0

    def clear(self) -> None:
        """Empty the cache of parameters and gradient sums, so that each is freed once no worker refers to it."""
        self._sums.clear()
        self._results.clear()
        if self._summed_bytes >= _RELEASE_AFTER_BYTES:
            release_freed_memory()  # otherwise the update's buffers would come on top of the freed partial sums
        self._summed_bytes = 0

    def apply_once(self, function: Callable[[Tensor], T], x: Tensor) -> T:
        """Return ``function(x)``, reusing the result of an earlier worker that passed the same tensor."""
        if id(x) not in self._results:
            self._results[id(x)] = x, function(x)  # Holding x prevents the reuse of its ID.
        result: T = self._results[id(x)][1]
        return result

    def join_parts(self, parts: Sequence[Tensor], request: AllGather) -> FlatParts | None:
        """Wrap the 1-D tensors ``parts`` as one input to the all-gather ``request``, to avoid concatenating them.

        Returns None if their dtypes differ, or if compression needs one flat buffer. A plain dtype cast does not.
        """
        codec = self._coder_for(request).codec
        separable = codec is None or _only_casts(codec)
        return FlatParts(parts) if separable and len({x.dtype for x in parts}) == 1 else None

    def find_partial_sum(self, request: Reduce | ReduceScatter, key: Hashable, worker: int) -> Tensor | None:
        """Return a sum of lower ranks' inputs to a reduction, so that ``worker`` can add its own input in place.

        ``key`` identifies the reduction. Returns None if no such sum exists yet, or if inputs are cast or compressed.
        """
        group = self._mesh.group(request.axis.name, worker)
        codec = self._coder_for(request).codec
        total = self._sums.get((key, group))
        rank = group.index(worker)
        if total is None or not (_only_casts(codec) and codec.dtype == total.dtype):
            return None
        return total.subtrees.get((_list_subtrees(rank, len(group))[-2][0], rank))

    def add_summand(
        self, x: Tensor, request: Reduce | ReduceScatter, key: Hashable, worker: int, owned: bool = False
    ) -> RunningSum | Tensor:
        """Add ``worker``'s input ``x`` to the running sum of the upcoming reduction ``request``, and return that sum.

        ``key`` identifies the reduction, and ``owned`` allows overwriting ``x``. If the reduction uses variable-length
        compression, nothing is summed and ``x`` is returned.
        """
        coder = self._coder_for(request)
        if isinstance(coder.codec, VariableLengthCodec):
            return x
        group = self._mesh.group(request.axis.name, worker)
        rank = group.index(worker)
        self._summed_bytes += x.nbytes if x.is_cpu else 0
        value, sent = coder.contribution(x.contiguous(), GroupRanks([rank]))
        total = self._sums.setdefault((key, group), RunningSum(x.shape, x.dtype, sent, {}))
        total.add(value, rank, len(group), owned and _only_casts(coder.codec))
        return total
