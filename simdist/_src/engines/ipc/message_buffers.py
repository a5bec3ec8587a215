"""Conversion between the tensors of a message and the byte buffers that a transport sends and receives.

A large tensor on the transport's device is a buffer of its own, and is not copied. Consecutive other tensors share a
buffer, so that they take one transfer and at most one copy between devices. Both sides derive the same buffers from
the tensors' sizes.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import groupby

import torch
from torch import Tensor

from simdist._src.engines.ipc.base import TensorSpec

#: Bytes from which copying a tensor costs more than a separate transfer.
_LARGE_BYTES = 2**16


def _group_tensors(specs: Sequence[TensorSpec], device: torch.device) -> list[list[int]]:
    """Return the indices of the tensors in each buffer. Empty tensors are in none."""

    def get_key(index: int) -> object:
        spec = specs[index]
        return index if spec.device.type == device.type and spec.nbytes >= _LARGE_BYTES else spec.device.type

    return [list(group) for _, group in groupby((i for i, spec in enumerate(specs) if spec.nbytes), get_key)]


def _view_bytes(x: Tensor) -> Tensor:
    # A contiguous tensor may have any stride in a dimension of size one, which a view of its bytes does not allow.
    return x.detach().resolve_conj().resolve_neg().contiguous().as_strided((x.numel(),), (1,)).view(torch.uint8)


def pack_messages(messages: Mapping[int, Sequence[Tensor]], device: torch.device) -> dict[int, list[Tensor]]:
    """Return the buffers on ``device`` of each message. Messages with the same tensors share their buffers."""
    packed: dict[tuple[int, ...], Tensor] = {}

    def pack(tensors: Sequence[Tensor]) -> Tensor:
        key = tuple(map(id, tensors))
        if key not in packed:
            parts = list(map(_view_bytes, tensors))
            packed[key] = (torch.cat(parts) if len(parts) > 1 else parts[0]).to(device)
        return packed[key]

    return {
        block: [pack([tensors[i] for i in group]) for group in _group_tensors([*map(TensorSpec.of, tensors)], device)]
        for block, tensors in messages.items()
    }


class IncomingMessage:
    """The memory into which a transport on ``device`` receives the tensors that ``specs`` describe.

    Attributes:
        buffers: The byte tensors to fill, in order.
    """

    def __init__(self, specs: Sequence[TensorSpec], device: torch.device) -> None:
        self._specs = specs
        self._groups = _group_tensors(specs, device)
        sizes = [sum(specs[i].nbytes for i in group) for group in self._groups]
        self.buffers = [torch.empty(size, dtype=torch.uint8, device=device) for size in sizes]

    def unpack(self) -> list[Tensor]:
        """Return the tensors, each with its own storage, once the buffers are filled."""
        received: dict[int, Tensor] = {}
        for group, buffer in zip(self._groups, self.buffers, strict=True):
            parts = buffer.to(self._specs[group[0]].device).split([self._specs[i].nbytes for i in group])
            for index, part in zip(group, parts, strict=True):
                # A slice at an arbitrary offset may be misaligned for its dtype.
                received[index] = part.clone() if len(group) > 1 else part
        return [
            received[index].view(spec.dtype).reshape(spec.shape)
            if index in received
            else torch.empty(spec.shape, dtype=spec.dtype, device=spec.device)
            for index, spec in enumerate(self._specs)
        ]
