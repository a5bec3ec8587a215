"""Runs simdist's optimizer steps on ``torch.distributed``. The steps are coroutines that await collectives.

Concurrent collectives of one kind are fused, so a step waits for the link's latency as often as its scenario does.
There are two exceptions. Under a policy other than ``dataflow``, a scenario sends each FSDP unit's gradients in turn,
and a job all at once. NCCL runs concurrent collectives of different kinds or roots in turn.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Coroutine, Hashable, Mapping
from functools import partial
from math import prod
from typing import Any, NamedTuple, cast

import torch
import torch.distributed as dist
from torch import Tensor

from simdist._src.base.errors import ProgramError
from simdist._src.base.machine.default_device import suspend_default_device
from simdist._src.engines.payload_encoding import COLLECTIVE_NAMES
from simdist._src.worker.program.interception import intercept
from simdist._src.worker.program.requests import (
    AllGather,
    AllToAll,
    Broadcast,
    Collective,
    Compute,
    Reduce,
    ReduceScatter,
    Request,
    Wave,
    takes_one_hop,
)
from simdist._src.worker.program.transfer_labels import Owners


class AxisGroups(dict[str, dist.ProcessGroup]):
    """A dict from the name of a mesh axis, such as ``replicas`` or ``shards``, to its process group.

    ``sent`` logs (axis name, bytes sent by this rank) for each collective so far. Several threads may append to it.
    """

    def __init__(self, groups: Mapping[str, dist.ProcessGroup], sent: list[tuple[str, float]] | None = None) -> None:
        super().__init__(groups)
        self.sent = [] if sent is None else sent


class ProgramRun[T]:
    """Runs the coroutine ``program``, executing the collectives that it awaits on the process groups in ``groups``.

    Low-rank factors, as in Dion, are sent and summed in ``factor_dtype``, or in their own dtype if it is None.
    Concurrent collectives of one kind on a process group are merged into one, as the simulated clock assumes. The
    attribute ``exchanges`` counts the rounds of concurrent collectives issued so far between data-parallel replicas.
    If ``predecessor`` is set, the first such round waits for the collectives that this other run has in flight.
    """

    def __init__(
        self, program: Coroutine[Any, Any, T], groups: AxisGroups, factor_dtype: torch.dtype | None = None
    ) -> None:
        self.exchanges = 0
        self.predecessor: ProgramRun[Any] | None = None
        self._program = program
        self._start_wave = partial(_start_wave, groups=groups, factor_dtype=factor_dtype)
        self._wait: Callable[[], tuple[Tensor | None, ...] | None] | None = lambda: None
        self._result: T | None = None

    @suspend_default_device()
    def advance(self, exchanges: int | None) -> None:
        """Resume the wrapped coroutine, such as an optimizer step, until ``self.exchanges`` reaches ``exchanges``.

        An exchange is one round of concurrent collectives between replicas. The last round stays in flight, so that the
        caller can compute meanwhile. Pass None to run to the end. Raises ProgramError for an unsupported operation, or
        for a mesh axis without a process group.
        """
        try:
            while self._wait is not None and self.exchanges != exchanges:
                self._issue_next_wave()
        except BaseException:
            self._program.close()
            raise

    def finish(self) -> T:
        """Run the coroutine to its end, waiting for all of its collectives, and return its result."""
        self.advance(None)
        return cast("T", self._result)

    def _issue_next_wave(self) -> None:
        assert self._wait is not None
        results = self._wait()
        self._wait = None  # frees the buffers of the completed collectives
        try:
            wave = self._program.send(results)
        except StopIteration as stop:
            self._result = stop.value
            return
        del results
        is_exchange = any(
            isinstance(request, Collective) and request.axis.name in ("replicas", "workers") for request in wave
        )
        if is_exchange and self.predecessor is not None:
            self.predecessor._receive()
            self.predecessor = None
        self._wait = self._start_wave(wave)
        self.exchanges += is_exchange

    def _receive(self) -> None:
        if self._wait is not None:
            results = self._wait()
            self._wait = lambda: results


def run_program[T](program: Coroutine[Any, Any, T], groups: AxisGroups, factor_dtype: torch.dtype | None = None) -> T:
    """Run the coroutine ``program``, executing the collectives that it awaits on ``groups``, and return its result."""
    return ProgramRun(program, groups, factor_dtype).finish()


async def skip_compute[T](program: Coroutine[Any, Any, T]) -> T:
    """Run ``program`` without yielding at compute requests, so that it frees its temporaries before others run."""

    async def answer() -> None:
        return None

    return await intercept(program, lambda request: answer() if isinstance(request, Compute) else None, lambda x: x)


def _start_wave(
    wave: Wave, groups: AxisGroups, factor_dtype: torch.dtype | None
) -> Callable[[], tuple[Tensor | None, ...]]:
    """Start the collectives in ``wave`` concurrently, and return a function that waits for their results, in order."""
    batches: dict[Hashable, dict[int, _Message]] = defaultdict(dict)
    for index, request in enumerate(wave):
        if not isinstance(request, Compute):  # compute requests only matter to the simulated clock
            message = _make_message(request, groups, factor_dtype)
            groups.sent.append((message.request.axis.name, message.sent_bytes))
            batches[message.fusion_key][index] = message
    pending = [_start_batch([*batch.values()], groups) for batch in batches.values()]

    def wait_for_all() -> tuple[Tensor | None, ...]:
        results: list[Tensor | None] = [None] * len(wave)
        for batch in batches.values():
            for (index, message), received in zip(batch.items(), pending.pop(0)(), strict=True):
                results[index] = message.finish(received)
        return tuple(results)

    return wait_for_all


class _Message(NamedTuple):
    """A collective that an optimizer has asked for, and its input as it is sent: ``[ranks, ...]`` if it is sliced."""

    request: Collective
    sent: Tensor

    @property
    def is_gathered(self) -> bool:
        """Whether this collective is an all-gather, or a two-rank all-reduce run as an all-gather and a local sum."""
        request = self.request
        return isinstance(request, AllGather) or (
            isinstance(request, Reduce) and takes_one_hop(request.axis, request.label)
        )

    @property
    def fused_dtype(self) -> torch.dtype:
        """The dtype in a merged call. Tensors that are not summed are sent as bytes, so their dtypes may differ."""
        is_summed = isinstance(self.request, Reduce | ReduceScatter) and not self.is_gathered
        return self.sent.dtype if is_summed else torch.uint8

    @property
    def fusion_key(self) -> Hashable:
        """A key that is equal for collectives that can be merged into a single call."""
        kind: Any = AllGather if self.is_gathered else type(self.request)
        root = self.request.root if isinstance(self.request, Broadcast) else None
        return kind, self.request.axis.name, root, self.owners, self.sent.device, self.fused_dtype

    @property
    def sent_bytes(self) -> float:
        """The bytes that a rank sends with a ring algorithm, averaged over the ranks."""
        size = self.request.axis.size
        copies = size if self.is_gathered else 2 if isinstance(self.request, Reduce) else 1
        return self.sent.nbytes * copies * (size - 1) / size * self.request.label.count_senders(size) / size

    @property
    def owners(self) -> Owners | None:
        """The ranks that have a chunk of this collective, if not all do."""
        owners = self.request.label.owners
        return owners if owners and owners.find_op(COLLECTIVE_NAMES[type(self.request)]) else None

    def finish(self, received: Tensor) -> Tensor:
        """Convert the output buffer ``received`` to the result that ``self.request`` asks for, in the input dtype."""
        request = self.request
        if isinstance(request, Reduce) and self.is_gathered:
            received = received[0] + received[1]
        result = received.to(request.tensor.dtype)
        if isinstance(request, AllGather):
            return torch.cat(result.unbind(), request.dim)
        if isinstance(request, AllToAll):
            return torch.cat(result.unbind(), request.concat_dim)
        if not (isinstance(request, Reduce | ReduceScatter) and request.mean):
            return result
        # Not every backend has ReduceOp.AVG.
        return result.div_(request.axis.size) if result.is_floating_point() else result / request.axis.size


def _make_message(request: Request, groups: AxisGroups, factor_dtype: torch.dtype | None) -> _Message:
    if not isinstance(request, Collective):
        raise ProgramError(f"got a {type(request).__name__} request from an optimizer; expected only collectives")
    if request.axis.name not in groups:
        raise ProgramError(f"got a collective over {request.axis.name!r}; expected one over {' or '.join(groups)}")
    x = request.tensor
    if isinstance(request, ReduceScatter | AllToAll):
        dim = request.dim if isinstance(request, ReduceScatter) else request.split_dim
        receivers = request.label.count_receivers(request.axis.size)
        x = x.unflatten(dim, (receivers, x.shape[dim] // receivers)).movedim(dim - 1, 0)
    is_factor = (request.label.purpose, request.label.wire) == ("optimizer", "factors") and x.is_floating_point()
    return _Message(request, x.to(factor_dtype) if factor_dtype is not None and is_factor else x)


def _start_batch(messages: list[_Message], groups: AxisGroups) -> Callable[[], list[Tensor]]:
    """Send ``messages`` in one async collective. Return a function that waits and returns one output per message."""
    first = messages[0]
    ranks = (len(first.sent),) if isinstance(first.request, ReduceScatter | AllToAll) else ()
    lengths = [x.nbytes // first.fused_dtype.itemsize // prod(ranks) for _, x in messages]
    payload = first.sent
    if len(messages) > 1:
        parts = (x.contiguous().as_strided([x.numel()], [1]).view(first.fused_dtype) for _, x in messages)
        payload = torch.cat([x.view(*ranks, length) for x, length in zip(parts, lengths, strict=True)], -1)
    works, received = _start_collective(first._replace(sent=payload), groups[first.request.axis.name])

    def wait() -> list[Tensor]:
        for work in works:
            work.wait()
        if len(messages) == 1:
            return [received]
        # Copy the parts, so that each is aligned for its dtype and has its own storage.
        outputs = [x.clone(memory_format=torch.contiguous_format) for x in received.split(lengths, -1)]
        return [
            x.view(-1).view(sent.dtype).view((*received.shape[:-1], *sent.shape[len(ranks) :]))
            for x, (_, sent) in zip(outputs, messages, strict=True)
        ]

    return wait


def _start_collective(message: _Message, group: dist.ProcessGroup) -> tuple[list[Any], Tensor]:
    """Start the async collective that ``message`` describes on ``group``; return its work handles and output tensor."""
    request, x = message
    size = request.axis.size
    options: dict[str, Any] = {"group": group, "async_op": True}
    if isinstance(request, Reduce | Broadcast) and not message.is_gathered:
        # all_reduce and broadcast work in place, and the program may still use its tensor.
        out = x.clone(memory_format=torch.contiguous_format)
        if isinstance(request, Reduce):
            return [dist.all_reduce(out, **options)], out
        return [dist.broadcast(out, dist.get_global_rank(group, request.root), **options)], out
    if message.owners:
        return _start_with_owners(request, x, message.owners, group)
    x = x.contiguous()
    # torch 2.13 renames the collectives on flat tensors, and warns about the old names.
    if message.is_gathered:
        gather = getattr(dist, "all_gather_single", None) or dist.all_gather_into_tensor
        out = x.new_empty((size, *x.shape))
        return [gather(out.view(-1), x.view(-1), **options)], out
    if isinstance(request, ReduceScatter):
        scatter = getattr(dist, "reduce_scatter_single", None) or dist.reduce_scatter_tensor
        out = x.new_empty(x.shape[1:])
        return [scatter(out.view(-1), x.view(-1), **options)], out
    out = x.new_empty(x.shape)
    return [dist.all_to_all_single(out, x, **options)], out


def _start_with_owners(
    request: Collective, x: Tensor, owners: Owners, group: dist.ProcessGroup
) -> tuple[list[Any], Tensor]:
    """Start a collective that transfers only the chunks of ``owners``. A rank that receives none gets zeros."""
    size = request.axis.size
    rank = dist.get_rank(group)
    options: dict[str, Any] = {"group": group, "async_op": True}
    roots = [dist.get_global_rank(group, index) for index in range(owners.ranks)]
    if isinstance(request, ReduceScatter):
        sums = x.clone(memory_format=torch.contiguous_format)
        works = [dist.reduce(part, root, **options) for part, root in zip(sums, roots, strict=True)]
        return works, sums[rank] if rank < owners.ranks else x.new_zeros(x.shape[1:])
    if isinstance(request, AllGather):
        out = x.expand(owners.ranks, *x.shape).clone(memory_format=torch.contiguous_format)
        return [dist.broadcast(out[index], root, **options) for index, root in enumerate(roots)], out
    with_owners = [int(index < owners.ranks) for index in range(size)]
    with_all = [with_owners[rank]] * size
    sent, received = (with_all, with_owners) if owners.send else (with_owners, with_all)
    out = x.new_zeros((request.label.count_senders(size), *x.shape[1:]))
    chunks = x[: sum(sent)].contiguous()
    return [dist.all_to_all_single(out[: sum(received)], chunks, received, sent, **options)], out
