"""Tensor exchange through the gloo or NCCL backend of ``torch.distributed``.

A backend can only wait for a fixed time, which does not tell a peer that still computes from one that is lost. It also
ends the process if a message has an unexpected size. The processes therefore first agree on each message over their
sockets, which notice both faults. The backend then waits only for transfers that both sides have begun.

There is no default process group, so users' code sees ``torch.distributed`` as it would in a single process.
"""

from __future__ import annotations

import socket
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import timedelta
from functools import partial
from itertools import chain, zip_longest
from typing import Any, Literal

import torch
import torch.distributed as dist
from torch import Tensor

from simdist._src.base.errors import ProgramError
from simdist._src.engines.ipc import rendezvous
from simdist._src.engines.ipc.base import Exchange, TensorSpec
from simdist._src.engines.ipc.desync_check import WaveHeader
from simdist._src.engines.ipc.message_buffers import IncomingMessage, pack_messages
from simdist._src.engines.ipc.rendezvous import PeerDisconnectedError, PeerEndpoint, PeerUnreachableError, open_listener
from simdist._src.engines.ipc.socket_transport import SocketExchange
from simdist._src.worker.program.state_serialization import CPU

Backend = Literal["gloo", "nccl"]

#: A connection counts as lost if one piece of a message takes longer than this.
STALL_SECONDS = 60
#: Bytes of one piece for each peer together. They take STALL_SECONDS on a link of about 1 Mbit/s.
_ROUND_BYTES = 2**23
_MIN_PIECE_BYTES = 2**17
_REMEDIES = {
    "gloo": "open them in the firewall, or open a range and set engine.ports=20000-20099",
    "nccl": "open them in the firewall, and name the interface in NCCL_SOCKET_IFNAME for each node's `ray start`. "
    "NCCL_DEBUG=INFO shows the cause",
}
_INTEGERS = TensorSpec((2,), torch.int64, CPU)


class TorchExchange(Exchange):
    """A transport that moves tensors with gloo through host memory, or with NCCL between GPUs.

    Args:
        control: The connections over which the processes agree on their messages.
        hosts: The address of every process.

    Raises:
        PeerUnreachableError: If the backend cannot connect the processes.
    """

    def __init__(self, control: SocketExchange, backend: Backend, hosts: Sequence[str]) -> None:
        self.blocks = control.blocks
        self.me = control.me
        self._control = control
        self._hosts = hosts
        self._device = torch.device("cuda", torch.cuda.current_device()) if backend == "nccl" else CPU
        self._piece_bytes = max(_MIN_PIECE_BYTES, _ROUND_BYTES // (len(hosts) - 1))
        timeout = timedelta(seconds=rendezvous.RENDEZVOUS_TIMEOUT_SECONDS)
        listener, port = self._share_port()
        try:
            self._store = self._open_store(listener, port, timeout)
            self._group: Any = dist.ProcessGroup(self._store, self.me, len(hosts))
            kind, connected = _CREATORS[backend](self._store, self.me, hosts, timeout)
            self._group._set_default_backend(kind)
            self._group._register_backend(self._device, kind, connected)
            # NCCL would wait for each transfer before the next, unless they form one batch.
            self._batched = connected.supports_coalescing
            # NCCL connects on first use, for which all processes must take part.
            self._group.allreduce([torch.zeros(1, device=self._device)]).wait(timeout)
        except PeerUnreachableError:
            raise
        except RuntimeError as error:
            raise PeerUnreachableError(
                f"engine.transport: {backend} cannot connect actor {self.me} on {hosts[self.me]} to the others "
                f"({_summarize_error(error)}). Expected nodes that reach each other on all ports: {_REMEDIES[backend]}"
            ) from error

    def _share_port(self) -> tuple[socket.socket | None, int]:
        """Return the socket on which process 0 will serve the backend's rendezvous, and its port."""
        topic = WaveHeader(0, 0, ("rendezvous",))
        if self.me:
            (port,) = self._control.swap({}, {0: [TensorSpec((), torch.int64, CPU)]}, topic)[0]
            return None, int(port)
        listener, endpoint = open_listener(self._hosts[0])
        self._control.swap(dict.fromkeys(range(1, len(self._hosts)), (torch.tensor(endpoint.port),)), {}, topic)
        return listener, endpoint.port

    def _open_store(self, listener: socket.socket | None, port: int, timeout: timedelta) -> Any:
        store: Any = dist.TCPStore  # type: ignore[attr-defined]  # public, but not exported to type checkers
        if listener is not None:
            # Without a socket of ours, the store would listen on all interfaces.
            options = {"wait_for_workers": False, "master_listen_fd": listener.detach()}
            return store(self._hosts[0], port, None, True, timeout, **options)
        # The store's own client tries again for minutes.
        rendezvous.check_reachable(PeerEndpoint(self._hosts[0], port), self._hosts[self.me])
        return store(self._hosts[0], port, None, False, timeout)

    def swap(
        self, outgoing: Mapping[int, Sequence[Tensor]], incoming: Mapping[int, Sequence[TensorSpec]], topic: WaveHeader
    ) -> dict[int, list[Tensor]]:
        messages = {block: IncomingMessage(specs, self._device) for block, specs in incoming.items()}
        sends = {block: self._split(buffers) for block, buffers in pack_messages(outgoing, self._device).items()}
        receives = {block: self._split(message.buffers) for block, message in messages.items()}
        peers = sorted({*sends, *receives})
        self._compare_sizes(peers, sends, receives, topic)
        works = self._start_transfers(sends, receives)
        # A peer may have waited for a third process until now. Once it answers, only the links take time.
        self._control.swap(dict.fromkeys(peers, ()), dict.fromkeys(peers, ()), topic)
        for block, work in works:
            try:
                work.wait(timedelta(seconds=STALL_SECONDS))
            except RuntimeError as error:
                peer = "another actor" if block is None else f"actor {block} on {self._hosts[block]}"
                raise PeerDisconnectedError(f"lost connection to {peer} ({_summarize_error(error)})") from error
        return {block: message.unpack() for block, message in messages.items()}

    def barrier(self, topic: WaveHeader) -> None:
        self._control.barrier(topic)

    def _split(self, buffers: Iterable[Tensor]) -> list[Tensor]:
        return [piece for buffer in buffers for piece in buffer.split(self._piece_bytes)]

    def _compare_sizes(
        self,
        peers: Sequence[int],
        sends: Mapping[int, Sequence[Tensor]],
        receives: Mapping[int, Sequence[Tensor]],
        topic: WaveHeader,
    ) -> None:
        """Raise ProgramError unless each peer sends the pieces that this process expects."""

        def describe(pieces: Sequence[Tensor]) -> list[int]:
            sizes = tuple(map(len, pieces))
            return [sum(sizes), hash(sizes)]

        announced = {block: [torch.tensor(describe(sends.get(block, ())))] for block in peers}
        for block, (sent,) in self._control.swap(announced, dict.fromkeys(peers, (_INTEGERS,)), topic).items():
            expected = describe(receives.get(block, ()))
            if sent.tolist() != expected:
                raise ProgramError(
                    f"got {int(sent[0]):,} bytes from Ray actor {block} for [{'; '.join(topic.asked)}] in step "
                    f"{topic.step}, where actor {self.me} has tensors of {expected[0]:,} bytes; expected equal shapes "
                    "and dtypes on all workers: pad uneven shards"
                )

    def _start_transfers(
        self, sends: Mapping[int, Sequence[Tensor]], receives: Mapping[int, Sequence[Tensor]]
    ) -> Iterable[tuple[int | None, Any]]:
        """Return each transfer's peer and handle, in the order in which they should end.

        Batches start only as the result is iterated, because NCCL measures a timeout from the start of a batch.
        """
        queues = [
            [(block, partial(start, [piece], block, 0)) for piece in pieces]
            for start, messages in ((self._group.recv, receives), (self._group.send, sends))
            for block, pieces in messages.items()
        ]
        rounds = [list(filter(None, transfers)) for transfers in zip_longest(*queues)]
        if self._batched:
            return ((None, self._start_batch(start for _, start in transfers)) for transfers in rounds)
        return [(block, start()) for block, start in chain.from_iterable(rounds)]

    def _start_batch(self, starts: Iterable[Callable[[], Any]]) -> Any:
        self._group._start_coalescing(self._device)
        for start in starts:
            start()
        return self._group._end_coalescing(self._device)


def _create_gloo(store: Any, rank: int, hosts: Sequence[str], timeout: timedelta) -> tuple[Any, Any]:
    gloo: Any = dist.ProcessGroupGloo
    options = gloo._Options()
    # By default gloo resolves the machine's name, which often gives a loopback address.
    options._devices = [gloo.create_device(hostname=hosts[rank])]
    options._timeout = timeout
    return dist.ProcessGroup.BackendType.GLOO, gloo(store, rank, len(hosts), options)


def _create_nccl(store: Any, rank: int, hosts: Sequence[str], timeout: timedelta) -> tuple[Any, Any]:
    nccl: Any = dist.ProcessGroupNCCL
    options = nccl.Options()
    options._timeout = timeout
    placement = {}
    if nccl is getattr(dist, "ProcessGroupNCCL2", None):  # the backend of torch 2.16 ignores the current device
        placement["device_id"] = torch.device("cuda", torch.cuda.current_device())
    return dist.ProcessGroup.BackendType.NCCL, nccl(store, rank, len(hosts), options, **placement)


_CREATORS = {"gloo": _create_gloo, "nccl": _create_nccl}


def _summarize_error(error: RuntimeError) -> str:
    """Return the first line of a backend's error, without the source location with which gloo begins it."""
    return str(error).partition("\n")[0].rpartition("] ")[2] or type(error).__name__
