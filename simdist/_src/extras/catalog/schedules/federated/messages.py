"""Transfers of parameter-shaped tensors between a federated server and its clients."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

import torch

from simdist._src.training.parallelism import Values
from simdist._src.training.parallelism.unit_layout import Piece
from simdist._src.worker.program import Worker, together
from simdist._src.worker.program.transfer_labels import Wire


class TensorChannel:
    """Messages that carry one shard of each of some parameters, such as their values or their changes.

    Args:
        purpose: The ledger purpose, which is also the messages' tag.
        wire: The payload kind that selects the codec.
        per_tensor: Whether each tensor is encoded and sent by itself, instead of all in one flat message.
        vector_wire: The payload kind of a message that is a single one-dimensional parameter, if it is not ``wire``.
    """

    def __init__(
        self,
        pieces: Sequence[Piece],
        purpose: str,
        wire: Wire,
        per_tensor: bool = False,
        vector_wire: Wire | None = None,
    ) -> None:
        self.pieces, self._purpose, self._wire = tuple(pieces), purpose, wire
        self._groups = {piece.name: (piece,) for piece in pieces} if per_tensor else {"params": self.pieces}
        self._flat, self._vector_wire = not per_tensor, vector_wire or wire

    async def send(
        self, worker: Worker, values: Values, notes: dict[int, Any], wait: bool, note_bytes: int = 0
    ) -> None:
        """Send ``values`` to each worker in ``notes``, with that worker's header, which counts as ``note_bytes``."""
        sends = []
        for index, (name, group) in enumerate(self._groups.items()):
            wire = self._vector_wire if not self._flat and len(group[0].shape) == 1 else self._wire
            sender, tag = worker.labelled(self._purpose, name, wire), f"{self._purpose}/{name}"
            if group:
                x = torch.cat([values[piece.name].flatten() for piece in group]) if self._flat else values[name]
            else:  # all parameters are frozen, which leaves only the header
                sender, x = worker.labelled(self._purpose, name, "packed", "uint8"), torch.empty(0, dtype=torch.uint8)
            sends += [
                sender.send(
                    to, x, tag=tag, wait=wait, note=None if index else note, note_bytes=0 if index else note_bytes
                )
                for to, note in notes.items()
            ]
        await together(*sends)

    async def receive(self, worker: Worker, sources: Iterable[int]) -> list[tuple[Values, Any]]:
        """Return the decoded tensors and the header from each of the workers ``sources``."""
        return await together(*(self._receive_from(worker, source) for source in sources))

    async def _receive_from(self, worker: Worker, source: int) -> tuple[Values, Any]:
        messages = await together(*(worker.receive(source, tag=f"{self._purpose}/{name}") for name in self._groups))
        values = {}
        for group, message in zip(self._groups.values(), messages, strict=True):
            for piece, x in zip(group, message.tensor.flatten().split([piece.size for piece in group]), strict=True):
                values[piece.name] = piece.zero_padding(piece.local(x), worker)
        return values, messages[0].note
