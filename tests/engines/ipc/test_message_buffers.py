"""Messages become byte buffers without a copy per peer."""

import torch

from simdist._src.engines.ipc.base import TensorSpec
from simdist._src.engines.ipc.message_buffers import IncomingMessage, pack_messages
from simdist._src.worker.program.state_serialization import CPU


def test_large_tensors_are_not_copied_and_small_ones_only_once():
    large = torch.arange(2.0**15)
    small = [torch.ones(3, dtype=torch.bfloat16), torch.empty(0, 2), torch.arange(6.0)[::6]]
    packed = pack_messages({1: [large[: 2**14], *small], 2: [large[2**14 :], *small]}, CPU)
    assert [len(x) for x in packed[1]] == [2**16, 10]
    assert [packed[block][0].data_ptr() for block in (1, 2)] == [large.data_ptr(), large.data_ptr() + 2**16]
    assert packed[1][1] is packed[2][1]


def test_received_tensors_own_their_memory():
    tensors = [torch.ones(1, dtype=torch.bool), torch.arange(3.0), torch.randn(2**7, 2**7).mT, torch.empty(2, 0)]
    message = IncomingMessage([*map(TensorSpec.of, tensors)], CPU)
    for target, source in zip(message.buffers, pack_messages({0: tensors}, CPU)[0], strict=True):
        target.copy_(source)
    received = message.unpack()
    torch.testing.assert_close(received, tensors, rtol=0, atol=0)
    assert [x.untyped_storage().nbytes() for x in received] == [x.nbytes for x in tensors]
    assert received[2].data_ptr() == message.buffers[1].data_ptr()
