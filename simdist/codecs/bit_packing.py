"""Dense bit packing of non-negative integers below 2^bits, least significant bit first."""

from __future__ import annotations

import torch
from torch import Tensor
from torch.nn.functional import pad


def pack(numbers: Tensor, bits: int) -> Tensor:
    """Pack integers ``[..., count]`` in the range 0 to 2^bits - 1 into bytes ``[..., ceil(count * bits / 8)]``.

    >>> pack(torch.tensor([1, 2, 3]), 4).tolist()
    [33, 3]
    """
    if bits == 8:
        return numbers.to(torch.uint8)
    if bits in (1, 2, 4):
        per_byte = 8 // bits
        groups = pad(numbers.to(torch.uint8), (0, -numbers.shape[-1] % per_byte))
        groups = groups.unflatten(-1, (groups.shape[-1] // per_byte, per_byte))
        packed: Tensor = groups[..., 0].clone()
        for i in range(1, per_byte):
            packed |= groups[..., i] << (i * bits)
        return packed
    shifts = torch.arange(bits, device=numbers.device)
    return pack((numbers.unsqueeze(-1) >> shifts).bitwise_and(1).flatten(-2), 1)


def unpack(data: Tensor, bits: int, count: int) -> Tensor:
    """Unpack the output of :func:`pack` into integers ``[..., count]``.

    The result is uint8 for 1, 2, 4 or 8 bits, and int64 otherwise.

    >>> unpack(pack(torch.tensor([5, 0, 7, 2]), 3), 3, 4).tolist()
    [5, 0, 7, 2]
    """
    if bits in (1, 2, 4, 8):
        shifts = torch.arange(0, 8, bits, dtype=torch.uint8, device=data.device)
        numbers: Tensor = (data.unsqueeze(-1) >> shifts).bitwise_and(2**bits - 1).flatten(-2)
        return numbers[..., :count]
    ones = unpack(data, 1, count * bits).long().unflatten(-1, (count, bits))
    summed: Tensor = (ones << torch.arange(bits, device=data.device)).sum(-1)
    return summed
