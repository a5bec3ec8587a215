"""Dense bit packing of non-negative integers below 2^bits, least significant bit first."""

from __future__ import annotations

from functools import cache

import torch
from torch import Tensor

#: For each width that divides a byte, the integer dtype that has one byte for each of a packed byte's numbers.
_WORDS = {1: torch.int64, 2: torch.int32, 4: torch.int16, 8: torch.uint8}


def pack(numbers: Tensor, bits: int) -> Tensor:
    """Pack integers ``[..., count]`` in the range 0 to 2^bits - 1 into bytes ``[..., ceil(count * bits / 8)]``.

    >>> pack(torch.tensor([1, 2, 3]), 4).tolist()
    [33, 3]
    """
    if bits == 8:
        return numbers.to(torch.uint8)
    if bits in (1, 2, 4):
        per_byte = 8 // bits
        count = -(-numbers.shape[-1] // per_byte)
        words = numbers.new_zeros((*numbers.shape[:-1], count), dtype=_WORDS[bits])
        words.view(torch.uint8)[..., : numbers.shape[-1]] = numbers
        # Each little-endian word has one number per byte. Every shift doubles the numbers in its first byte.
        for level in range(per_byte.bit_length() - 1):
            words |= words >> ((8 - bits) << level)
        return words.to(torch.uint8)
    shifts = torch.arange(bits, device=numbers.device)
    return pack((numbers.unsqueeze(-1) >> shifts).bitwise_and(1).flatten(-2), 1)


def unpack(data: Tensor, bits: int, count: int) -> Tensor:
    """Unpack the output of :func:`pack` into integers ``[..., count]``.

    The result is uint8 for 1, 2, 4 or 8 bits, and int64 otherwise.

    >>> unpack(pack(torch.tensor([5, 0, 7, 2]), 3), 3, 4).tolist()
    [5, 0, 7, 2]
    """
    if bits in _WORDS:
        words = _tabulate_bytes(bits, data.device).index_select(0, data.flatten().int())
        return words.view(torch.uint8).view(*data.shape[:-1], data.shape[-1] * 8 // bits)[..., :count]
    ones = unpack(data, 1, count * bits).long().unflatten(-1, (count, bits))
    summed: Tensor = (ones << torch.arange(bits, device=data.device)).sum(-1)
    return summed


@cache
def _tabulate_bytes(bits: int, device: torch.device) -> Tensor:
    """Return the numbers in each possible byte as the bytes of one word, ``[256]``.

    Looking them up is several times faster on a CPU than shifts, which broadcast over a short last dimension.
    """
    numbers = [[(byte >> shift) & (2**bits - 1) for shift in range(0, 8, bits)] for byte in range(256)]
    return torch.tensor(numbers, dtype=torch.uint8, device=device).view(_WORDS[bits]).flatten()
