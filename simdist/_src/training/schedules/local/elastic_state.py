"""State handling for groups of replicas that change: downloads by a joining replica, and compressor state."""

from __future__ import annotations

from itertools import count
from typing import Any

from torch import Tensor
from torch.utils._pytree import tree_map_only

from simdist._src.base.errors import InputError
from simdist._src.training.parallelism.outer_optimizer import Outer, OuterLoopState
from simdist._src.worker.program import Worker, together
from simdist._src.worker.program.state_serialization import from_plain, iter_tensors, to_plain


async def send_state(worker: Worker, to: int, state: Any, tag: str) -> None:
    """Send a nested state to worker ``to`` without blocking or rounding, in one message per tensor.

    The structure travels in the first message's header, since that of a torch optimizer's state changes in training.
    """
    plain = to_plain(state)
    tensors = list(iter_tensors(plain))
    # Plain data has no tuples, so they can stand for the tensors' shapes.
    header = len(tensors), tree_map_only(Tensor, lambda x: tuple(x.shape), plain)

    async def send(number: int, x: Tensor) -> None:
        sender = worker.labelled("rejoin", "state", "packed", str(x.dtype).removeprefix("torch."))
        await sender.send(to, x.flatten(), tag=f"{tag}/{number}", wait=False, note=None if number else header)

    await together(*map(send, count(), tensors))


async def receive_state[T](worker: Worker, source: int, like: T, tag: str) -> T:
    """Receive a state from :func:`send_state`, and rebuild it with the classes of ``like``."""
    first = await worker.receive(source, tag=f"{tag}/0")
    total, structure = first.note
    rest = await together(*(worker.receive(source, tag=f"{tag}/{number}") for number in range(1, total)))
    tensors = (message.tensor for message in (first, *rest))
    plain = tree_map_only(tuple, lambda x: next(tensors).reshape(x), structure, is_leaf=lambda x: isinstance(x, tuple))
    return from_plain(like, plain)


def get_counters(memory: Any) -> dict[str, Tensor]:
    """Return the scalar fields of a compressor's state, such as its step count.

    Raises:
        InputError: If the state has no fields, so that it is unknown what a replica keeps of it.
    """
    if not hasattr(memory, "_asdict"):
        raise InputError(
            f"compression.replicas: got a state of type {type(memory).__name__} under a schedule whose groups change; "
            "expected a named tuple, with the fields that a replica keeps listed in `residuals` or `local_fields`"
        )
    return {name: x for name, x in memory._asdict().items() if isinstance(x, Tensor) and not x.ndim}


def regroup_compression(outer: Outer, group: Worker, state: OuterLoopState) -> OuterLoopState:
    """Return ``state`` with its compressor state adapted to the replicas of ``group``.

    A replica keeps its own residuals, momenta and counters. The rest restarts, because it must be equal on all ranks
    (PowerSGD's warm start) or is divided among them (the second residual of a two-shot codec).
    """
    if outer.reduction.chosen.replicas is None:
        return state
    memories = outer.reduction.init(group, outer.layout.unstack(state.anchor))
    pieces = outer.layout.pieces
    for key, old in state.memories.items():
        method = outer.reduction.get_compressor("replicas", pieces[key.partition("/")[2]])
        if not method.tracks_group_mean:
            counters = get_counters(old)
            own = {name: x for name, x in old._asdict().items() if name in (*method.residuals, *method.local_fields)}
            memories[key] = memories[key]._replace(**counters, **own)
    return state._replace(memories=memories)


def check_group_sizes(outer: Outer, sizes: set[int], key: str) -> None:
    """Raise InputError if the outer gradient's aggregation does not support groups of these sizes.

    Args:
        key: The setting that determines the sizes.
    """
    method = outer.reduction.chosen.replicas
    for size in sorted(sizes - {1}):
        try:
            if method is not None:
                method.check_members(size)
        except InputError as error:
            raise InputError(f"{key}: got a group of {size} replicas; {error}") from None
