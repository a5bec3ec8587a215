"""The gloo transport between blocks, which run as threads."""

import re
from contextlib import contextmanager
from unittest import mock

import pytest
import torch

from simdist._src.base.errors import ProgramError
from simdist._src.engines.ipc import torch_transport
from simdist._src.engines.ipc.base import TensorSpec
from simdist._src.engines.ipc.desync_check import WaveHeader
from simdist._src.engines.ipc.rendezvous import PeerDisconnectedError, PeerUnreachableError
from simdist._src.engines.ipc.torch_transport import TorchExchange
from tests.engines.ipc.test_socket_transport import HERE, at_once, exchanges

TOPIC = WaveHeader(1, 0, ("sum",))


@contextmanager
def connect(count):
    with exchanges(count) as controls:
        yield at_once(count, lambda me: TorchExchange(controls[me], "gloo", [HERE] * count))


def catch(function):
    def call(me):
        try:
            return function(me)
        except (ProgramError, RuntimeError) as error:
            return error

    return call


def test_tensors_arrive_and_bypass_the_sockets(monkeypatch):
    monkeypatch.setattr(torch_transport, "_ROUND_BYTES", 0)

    def list_tensors(source, target):
        return [torch.arange(5.0).bfloat16() + source, torch.empty(0), torch.arange(70_000.0 * target) + source]

    with connect(3) as blocks:
        on_sockets = []
        transfer = blocks[0]._control._transfer

        def record(outgoing, incoming, topic):
            on_sockets.extend(len(x) for buffers in outgoing.values() for x in buffers)
            transfer(outgoing, incoming, topic)

        blocks[0]._control._transfer = record

        def swap(me):
            # Messages go to the higher blocks only.
            outgoing = {target: list_tensors(me, target) for target in range(me + 1, 3)}
            incoming = {source: [*map(TensorSpec.of, list_tensors(source, me))] for source in range(me)}
            arrived = blocks[me].swap(outgoing, incoming, TOPIC)
            blocks[me].barrier(TOPIC)
            return arrived

        for me, arrived in enumerate(at_once(3, swap)):
            torch.testing.assert_close(arrived, {source: list_tensors(source, me) for source in range(me)})
    assert on_sockets == [16, 16]
    assert not torch.distributed.is_initialized()


def test_unequal_sizes_are_an_error_before_gloo_sees_them():
    with connect(2) as blocks:

        def swap(me):
            x = torch.ones(3 + me)
            return blocks[me].swap({1 - me: [x]}, {1 - me: [TensorSpec.of(x)]}, TOPIC)

        error, _ = at_once(2, catch(swap))
    assert isinstance(error, ProgramError)
    assert "16 bytes" in str(error)
    assert "12 bytes" in str(error)


def test_a_stalled_transfer_names_its_peer(monkeypatch):
    monkeypatch.setattr(torch_transport, "STALL_SECONDS", 0.05)
    x = torch.ones(3)
    with connect(2) as blocks:
        blocks[1]._start_transfers = lambda sends, receives: []
        messages = [({}, {1: [TensorSpec.of(x)]}), ({0: [x]}, {})]
        error, _ = at_once(2, catch(lambda me: blocks[me].swap(*messages[me], TOPIC)))
    assert isinstance(error, PeerDisconnectedError)
    assert f"actor 1 on {HERE}" in str(error)


def test_a_batch_starts_when_the_previous_one_has_ended():
    """NCCL measures its timeout from the start of a batch, so a batch holds one piece for each peer."""
    exchange = TorchExchange.__new__(TorchExchange)
    group = mock.Mock()
    vars(exchange).update(_group=group, _batched=True, _device="gpu")
    batches = []
    for _ in exchange._start_transfers({1: ["a", "b"]}, {1: ["c"], 2: ["d"]}):
        batches.append([(name, *args) for name, args, _ in group.mock_calls])
        group.reset_mock()
    first = [("recv", ["c"], 1, 0), ("recv", ["d"], 2, 0), ("send", ["a"], 1, 0)]
    second = [("send", ["b"], 1, 0)]
    assert batches == [[("_start_coalescing", "gpu"), *calls, ("_end_coalescing", "gpu")] for calls in (first, second)]


@pytest.mark.parametrize(("backend", "remedy"), [("gloo", "engine.ports"), ("nccl", "NCCL_SOCKET_IFNAME")])
def test_a_backend_that_cannot_connect_names_the_setting(monkeypatch, backend, remedy):
    def fail(*arguments):
        raise RuntimeError("[pair.cc:1] timed out\nmore")

    monkeypatch.setitem(torch_transport._CREATORS, backend, fail)
    monkeypatch.setattr(torch.cuda, "current_device", lambda: 0)
    monkeypatch.setattr(TorchExchange, "_share_port", lambda self: (None, 0))
    monkeypatch.setattr(TorchExchange, "_open_store", lambda *arguments: torch.distributed.HashStore())
    with (
        exchanges(2) as controls,
        pytest.raises(PeerUnreachableError, match=rf"^engine\.transport: .*\(timed out\).*{remedy}"),
    ):
        TorchExchange(controls[0], backend, [HERE] * 2)


CREATE_NCCL = """
import datetime, torch
from simdist._src.engines.ipc.torch_transport import _create_nccl

torch.cuda.current_device = lambda: 0
_create_nccl(torch.distributed.HashStore(), 0, ["127.0.0.1"], datetime.timedelta(seconds=5))
"""


@pytest.mark.external
@pytest.mark.slow
@pytest.mark.skipif(not torch.distributed.is_nccl_available(), reason="needs a CUDA build: make test-latest")
@pytest.mark.skipif(torch.cuda.is_available(), reason="with GPUs, tests/device runs the transport")
def test_nccl_accepts_our_arguments_and_lacks_only_a_gpu(warm_python, tmp_path):
    # Without a driver, the destructor of the backend in torch 2.16 aborts the process.
    errors = warm_python.run("-c", CREATE_NCCL, cwd=tmp_path).stderr
    assert "TypeError" not in errors
    assert re.search(r"no GPUs found|NVIDIA driver|CUDA driver|No CUDA GPUs", errors), errors
