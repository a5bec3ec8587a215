"""Compute costs of encoding and decoding: invariants, and hand-computed values for multi-pass codecs."""

from __future__ import annotations

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from simdist._src.worker.codecs import Codec, Messages, codec_named, decoding, encoding, payload_bytes
from tests.worker.codecs.catalogue import CATALOGUE
from tests.worker.codecs.noises import seeded, spread

#: formats of gradients; None costs a codec that keeps them as they are
FORMATS = [torch.float32, torch.bfloat16]


def messages(codec: Codec, length: int, count: int = 1, summed: bool = False) -> Messages:
    """Return messages with the bytes that really travel."""
    payload = payload_bytes(codec.encode(spread(length), seeded()()))
    return Messages(length, torch.float32, payload, count, summed)


@pytest.mark.parametrize("dtype", FORMATS, ids=str)
@pytest.mark.parametrize("name", CATALOGUE)
def test_only_numbers_that_travel_as_they_are_cost_nothing(name: str, dtype: torch.dtype) -> None:
    codec = codec_named(name)
    sent = Messages(1000, dtype, 500)
    for cost in (encoding(codec, sent), decoding(codec, sent)):
        if codec.lossless(dtype):
            assert cost is None
        else:
            assert cost is not None
            assert cost.numbers == 1000, "so that measured times are found"
            assert min(cost.flops, cost.memory_bytes, cost.kernels) > 0


@pytest.mark.slow
@pytest.mark.cover(13)
@pytest.mark.parametrize("name", [name for name in CATALOGUE if not codec_named(name).lossless(torch.float32)])
@settings(max_examples=15)
@given(length=st.integers(1, 3000), more=st.integers(1, 3000), count=st.integers(2, 64))
def test_costs_grow_with_size_and_members(name: str, length: int, more: int, count: int) -> None:
    codec = codec_named(name)
    one, longer = messages(codec, length), messages(codec, length + more)
    for cost in (codec.encode_cost, codec.decode_cost):
        small, large = cost(one), cost(longer)
        assert small.flops <= large.flops
        assert small.memory_bytes <= large.memory_bytes
        assert small.kernels <= large.kernels
        # messages that cannot be summed are decoded one by one
        many = cost(messages(codec, length, count))
        assert many.flops == pytest.approx(count * small.flops)
        assert many.memory_bytes == pytest.approx(count * small.memory_bytes)
    # what is encoded is read at least once and written; what is decoded likewise
    assert codec.encode_cost(one).memory_bytes >= one.plain_bytes + one.payload_bytes or codec.random == "shared"
    assert codec.decode_cost(one).memory_bytes >= one.plain_bytes + one.payload_bytes
    # each message more has to be added, too
    summed = [codec.decode_cost(messages(codec, length, n, summed=True)).memory_bytes for n in (count, count + 1)]
    assert summed[1] > summed[0] >= count * one.payload_bytes
