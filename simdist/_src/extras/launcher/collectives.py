"""The results of a script's collectives, and the checks that all ranks of a group asked for the same one."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import reduce

import torch
from torch import Tensor

from simdist._src.engines.collective_ops import pairwise_sum
from simdist._src.extras.launcher.protocol import Call
from simdist._src.extras.launcher.wire import run_encoded, transcode_parts

_REDUCTIONS: dict[str, Callable[[Tensor, Tensor], Tensor]] = {
    "PRODUCT": torch.mul,
    "MIN": torch.minimum,
    "MAX": torch.maximum,
    "BAND": torch.bitwise_and,
    "BOR": torch.bitwise_or,
    "BXOR": torch.bitwise_xor,
}


def name_ranks(ranks: Sequence[int]) -> str:
    """Format ranks as ``rank 1``, ``ranks 0, 2`` or ``ranks 0 to 7``."""
    if len(ranks) > 3 and list(ranks) == list(range(ranks[0], ranks[-1] + 1)):
        return f"ranks {ranks[0]} to {ranks[-1]}"
    return f"rank{'s' * (len(ranks) > 1)} {', '.join(map(str, ranks))}"


def name_group(members: tuple[int, ...], copies: int, workers: int) -> str:
    """Return the ledger's axis for a process group, given the number of earlier groups with the same members."""
    if not copies and members == tuple(range(workers)):
        return "workers"
    return f"workers[{','.join(map(str, members))}]" + f"#{copies}" * (copies > 0)


def split_evenly(numel: int, size: int) -> tuple[int, ...]:
    """Return the number of elements that each of ``size`` ranks reduces."""
    return tuple(numel * (place + 1) // size - numel * place // size for place in range(size))


def describe_call(call: Call) -> str:
    """Return a call's operation, size, options and place in the script, for an error message."""
    size = "" if call.op == "barrier" else f" of {sum(call.inputs) or sum(call.outputs)} {call.dtype}"
    options = [call.detail] if call.detail else []
    if call.has_unequal_parts:
        options.append(f"parts {list(call.inputs)} in and {list(call.outputs)} out")
    if call.op in ("broadcast", "reduce", "gather", "scatter"):
        options.append(f"root {call.members[call.peer or 0]}")
    if call.is_background:
        options.append("in a second thread")
    return f"{call.op}{size}{''.join(f', {option}' for option in options)} at {call.site}"


def calls_agree(first: Call, second: Call, i: int, j: int) -> bool:
    """Return whether the calls of the group ranks ``i`` and ``j`` can be parts of one collective."""
    if (first.op, first.dtype, first.peer, first.detail) != (second.op, second.dtype, second.peer, second.detail):
        return False
    if first.is_background != second.is_background:
        return False
    if first.op == "all_to_all":
        return first.inputs[j] == second.outputs[i] and second.inputs[i] == first.outputs[j]
    if first.op in ("gather", "scatter"):
        if first.peer not in (i, j):
            return True
        root, other, place = (first, second, j) if first.peer == i else (second, first, i)
        return (root.outputs[place],) == other.inputs if root.op == "gather" else (root.inputs[place],) == other.outputs
    if first.op == "all_gather":
        return first.outputs == second.outputs
    if first.op == "broadcast":
        return (first.inputs or first.outputs) == (second.inputs or second.outputs)
    return first.inputs == second.inputs


def find_placeholder(calls: Sequence[Call]) -> float | None:
    """Return the number that the outputs of a collective read as, or None if all its inputs have data."""
    senders = [call for call in calls if call.inputs] or calls
    return max((call.placeholder for call in senders if call.placeholder is not None), default=None)


def compute_outputs(calls: Sequence[Call], inputs: Sequence[Tensor], seed: int, number: int) -> Sequence[Tensor | None]:
    """Return the flat output of each rank, or None if it has none. No output shares memory with an input.

    Args:
        calls, inputs: Each rank's call and flat input, in group order.
        number: The collective's position among those of its group.
    """
    call, size = calls[0], len(calls)
    op, root = call.op, call.peer or 0
    if any(call.has_unequal_parts for call in calls):
        inputs = [
            x
            if rank_call.codec is None
            else transcode_parts(rank_call.codec, x.split(list(rank_call.inputs)), seed, rank, number)
            for rank, rank_call, x in zip(call.members, calls, inputs, strict=True)
        ]
    elif call.codec is not None:
        inputs = [inputs[root]] * size if op == "broadcast" else inputs
        outputs = run_encoded(op, call.codec, inputs, root, call.detail == "AVG", seed, number)
        return [x.flatten() if rank_call.outputs else None for rank_call, x in zip(calls, outputs, strict=True)]
    if op == "all_to_all":
        parts = [x.split(list(rank_call.inputs)) for rank_call, x in zip(calls, inputs, strict=True)]
        return [torch.cat([sent[rank] for sent in parts]) for rank in range(size)]
    if op == "barrier":
        return [None] * size
    if op in ("all_gather", "gather"):
        whole = torch.cat(list(inputs))
    else:
        whole = inputs[root].clone() if op in ("broadcast", "scatter") else reduce_inputs(inputs, call.detail)
    if op in ("reduce_scatter", "scatter"):
        return list(whole.split(list(calls[root].inputs)))
    return [whole if call.outputs else None for call in calls]


def reduce_inputs(inputs: Sequence[Tensor], reduction: str) -> Tensor:
    """Combine the ranks' tensors in a fixed order. Sums of 16-bit floats are accumulated in float32."""
    if len(inputs) == 1:
        return inputs[0].clone()
    if reduction not in ("SUM", "AVG"):
        return reduce(_REDUCTIONS[reduction], inputs)
    dtype = inputs[0].dtype
    total = pairwise_sum([x.float() for x in inputs] if dtype.is_floating_point and dtype.itemsize < 4 else inputs)
    if reduction == "AVG":
        total = total.div_(len(inputs), rounding_mode=None if total.is_floating_point() else "trunc")
    return total.to(dtype)
