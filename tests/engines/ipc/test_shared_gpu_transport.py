"""The mailboxes of processes that share a GPU, with threads as processes and host memory as the GPU."""

import random

import pytest
import torch

from simdist._src.base.errors import ProgramError
from simdist._src.engines.ipc import message_buffers, shared_gpu_transport
from simdist._src.engines.ipc.base import TensorSpec
from simdist._src.engines.ipc.desync_check import WaveHeader
from simdist._src.engines.ipc.shared_gpu_transport import SharedGpuExchange
from tests.engines.ipc.test_socket_transport import at_once, exchanges


class HostGpu:
    device = torch.device("cpu")

    def __init__(self, name, shared, failing=None):
        self.name = name
        self._shared = shared
        self._failing = failing

    def share(self, buffer):
        if self._failing == "share":
            raise RuntimeError("operation not supported")
        self._shared[id(buffer)] = buffer
        return id(buffer), b"\0'\n"

    def open(self, handle):
        if self._failing == "open":
            raise RuntimeError("invalid resource handle")
        return self._shared[handle[0]]

    def wait(self):
        pass


def draw_message(sender, receiver, step):
    """Return tensors that may take several rounds, or None for no message."""
    draw = random.Random(f"{sender} {receiver} {step}")
    dtypes = draw.choices([torch.uint8, torch.bfloat16, torch.float64], k=draw.randrange(5))
    tensors = [torch.tensor(draw.choices(range(99), k=draw.randrange(40)), dtype=dtype) for dtype in dtypes]
    return tensors if sender != receiver and draw.random() < 0.8 else None


@pytest.mark.parametrize(
    ("names", "failing", "expected"),
    [
        ("aaab", None, [[1, 2], [0, 2], [0, 1], []]),
        ("aaa", "share", [[], [2], [1]]),
        ("aaa", "open", [[], [2], [1]]),
    ],
)
def test_messages_arrive_through_mailboxes_or_sockets(monkeypatch, names, failing, expected):
    monkeypatch.setattr(shared_gpu_transport, "_MAILBOX_BYTES", 200)
    monkeypatch.setattr(message_buffers, "_LARGE_BYTES", 32)
    shared = {}
    peers = range(len(names))

    def run(me):
        exchange = SharedGpuExchange(controls[me], HostGpu(names[me], shared, None if me else failing))
        for step in range(8):
            outgoing = {peer: sent for peer in peers if (sent := draw_message(me, peer, step)) is not None}
            wanted = {peer: sent for peer in peers if (sent := draw_message(peer, me, step)) is not None}
            specs = {peer: [*map(TensorSpec.of, sent)] for peer, sent in wanted.items()}
            torch.testing.assert_close(exchange.swap(outgoing, specs, WaveHeader(step, 0)), wanted, rtol=0, atol=0)
        return sorted(exchange._outboxes)

    with exchanges(len(names)) as controls:
        assert at_once(len(names), run) == expected


def test_a_peer_at_another_collective_is_reported():
    shared = {}

    def run(me):
        exchange = SharedGpuExchange(controls[me], HostGpu("a", shared))
        x = torch.ones(3)
        with pytest.raises(ProgramError, match="must issue the same requests"):
            exchange.swap({1 - me: [x]}, {1 - me: [TensorSpec.of(x)]}, WaveHeader(1, me))

    with exchanges(2) as controls:
        at_once(2, run)
