"""Tensor exchange that stays on the device between processes that share a GPU, through CUDA IPC."""

from __future__ import annotations

import ast
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from typing import Any

import torch
from torch import Tensor

from simdist._src.engines.ipc.base import Exchange, TensorSpec
from simdist._src.engines.ipc.desync_check import WaveHeader
from simdist._src.engines.ipc.message_buffers import IncomingMessage, pack_messages
from simdist._src.engines.ipc.socket_transport import SocketExchange
from simdist._src.worker.program.state_serialization import CPU

#: The size of a process's mailboxes together. A longer message takes several rounds.
_MAILBOX_BYTES = 128 * 2**20
_LITERAL = TensorSpec((1024,), torch.uint8, CPU)


class SharedGpu:
    """The current GPU, as memory that other processes can open."""

    def __init__(self) -> None:
        self.device = torch.device("cuda", torch.cuda.current_device())
        self.name = str(torch.cuda.get_device_properties(self.device).uuid)

    def share(self, buffer: Tensor) -> tuple[Any, ...]:
        """Return literals with which one other process can :meth:`open` the byte tensor ``buffer``."""
        # The first is the device's index, which may differ between processes.
        return tuple(buffer.untyped_storage()._share_cuda_()[1:])

    def open(self, handle: tuple[Any, ...]) -> Tensor:
        storage = torch.UntypedStorage._new_shared_cuda(self.device.index, *handle)
        return torch.empty(0, dtype=torch.uint8, device=self.device).set_(storage)

    def wait(self) -> None:
        torch.cuda.current_stream(self.device).synchronize()


class SharedGpuExchange(Exchange):
    """A transport that copies messages through a mailbox on the GPU for each peer that shares it.

    ``control`` says when a mailbox is full and when it is free again. It also carries the messages of all other peers,
    including those that CUDA IPC cannot reach.
    """

    def __init__(self, control: SocketExchange, gpu: SharedGpu) -> None:
        self.blocks = control.blocks
        self.me = control.me
        self._control = control
        self._gpu = gpu
        names = self._swap_literals({peer: gpu.name for peer in range(len(self.blocks)) if peer != self.me})
        peers = [peer for peer, name in names.items() if name == gpu.name]
        outboxes = {
            peer: torch.empty(_MAILBOX_BYTES // len(peers), dtype=torch.uint8, device=gpu.device) for peer in peers
        }
        handles: dict[int, Any] = dict.fromkeys(peers)
        with suppress(RuntimeError):  # Some drivers and containers lack CUDA IPC.
            handles = {peer: gpu.share(outbox) for peer, outbox in outboxes.items()}
        inboxes: dict[int, Tensor] = {}
        for peer, handle in self._swap_literals(handles).items():
            with suppress(RuntimeError):
                inboxes |= {peer: gpu.open(handle)} if handle else {}
        has_opened = self._swap_literals({peer: peer in inboxes for peer in peers})
        self._inboxes = {peer: inbox for peer, inbox in inboxes.items() if has_opened[peer]}
        self._outboxes = {peer: outboxes[peer] for peer in self._inboxes}

    def swap(
        self, outgoing: Mapping[int, Sequence[Tensor]], incoming: Mapping[int, Sequence[TensorSpec]], topic: WaveHeader
    ) -> dict[int, list[Tensor]]:
        near = self._inboxes
        packed = pack_messages({peer: outgoing[peer] for peer in outgoing if peer in near}, self._gpu.device)
        messages = {peer: IncomingMessage(incoming[peer], self._gpu.device) for peer in incoming if peer in near}
        sends = {peer: _plan_rounds(buffers, self._outboxes[peer]) for peer, buffers in packed.items()}
        receives = {peer: _plan_rounds(message.buffers, near[peer]) for peer, message in messages.items()}
        arrived: dict[int, list[Tensor]] = {}
        while outgoing or incoming:
            self._copy([pair for rounds in sends.values() for pair in rounds.pop(0)])
            arrived |= self._control.swap(_omit_bodies(outgoing, near), _omit_bodies(incoming, near), topic)
            self._copy([(slot, piece) for rounds in receives.values() for piece, slot in rounds.pop(0)])
            self._control.swap(dict.fromkeys(receives, ()), dict.fromkeys(sends, ()), topic)
            sends = {peer: rounds for peer, rounds in sends.items() if rounds}
            receives = {peer: rounds for peer, rounds in receives.items() if rounds}
            outgoing = dict.fromkeys(sends, ())
            incoming = dict.fromkeys(receives, ())
        return arrived | {peer: message.unpack() for peer, message in messages.items()}

    def barrier(self, topic: WaveHeader) -> None:
        self._control.barrier(topic)

    def _copy(self, pairs: Sequence[tuple[Tensor, Tensor]]) -> None:
        """Copy the first tensor of each pair to the second, and wait until other processes can see the result."""
        for source, target in pairs:
            target.copy_(source)
        if pairs:
            self._gpu.wait()

    def _swap_literals(self, values: Mapping[int, object]) -> dict[int, Any]:
        """Send a short Python literal to each of some peers, and return theirs."""
        texts = {peer: repr(value).encode().ljust(_LITERAL.nbytes) for peer, value in values.items()}
        outgoing = {peer: [torch.tensor(list(text), dtype=torch.uint8)] for peer, text in texts.items()}
        arrived = self._control.swap(outgoing, dict.fromkeys(values, (_LITERAL,)), WaveHeader(0, 0, ("mailboxes",)))
        return {peer: ast.literal_eval(bytes(text.tolist()).decode()) for peer, (text,) in arrived.items()}


def _omit_bodies[T](messages: Mapping[int, Sequence[T]], peers: Collection[int]) -> dict[int, Sequence[T]]:
    return {peer: () if peer in peers else message for peer, message in messages.items()}


def _plan_rounds(buffers: Sequence[Tensor], mailbox: Tensor) -> list[list[tuple[Tensor, Tensor]]]:
    """Return the pieces of ``buffers`` in each of one or more rounds, each with its slot in ``mailbox``."""
    rounds: list[list[tuple[Tensor, Tensor]]] = [[]]
    used = 0
    for piece in (piece for buffer in buffers for piece in buffer.split(len(mailbox))):
        if used + len(piece) > len(mailbox):
            rounds.append([])
            used = 0
        rounds[-1].append((piece, mailbox[used : used + len(piece)]))
        used += len(piece)
    return rounds
