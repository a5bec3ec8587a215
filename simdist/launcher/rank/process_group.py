"""The ``ProcessGroup`` that a launched script gets, whatever backend it asks for.

Subclassing it in Python intercepts the calls from C++ as well, such as those of DDP's reducer and of functional
collectives. The method names and signatures are those of ``c10d::ProcessGroup``.
"""

# The stubs of the base class also list convenience overloads, which neither torch.distributed nor C++ calls.
# mypy: disable-error-code="override,assignment"

from __future__ import annotations

from collections.abc import Sequence
from math import prod
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from simdist.launcher.rank.communicator import Communicator
from simdist.launcher.rank.context import RankContext
from simdist.launcher.rank.work import Transfer, Work


class RecordingGroup(dist.ProcessGroup):
    """A process group whose results come from the hub, and whose calls are recorded."""

    def __init__(self, context: RankContext, members: tuple[int, ...], name: str, description: str, store: Any) -> None:
        # The stubs lack this two-argument constructor, which is the one for Python subclasses.
        super().__init__(members.index(context.rank), len(members))  # type: ignore[call-arg]
        self._context, self._communicator = context, Communicator(context, members)
        self._name, self._description, self._store = name, description, store
        self._coalesced: list[Work] | None = None

    # -- properties that would otherwise come from a C++ backend -------------------------------------------------------

    def getBackendName(self) -> str:
        # DDP's logger would cast a backend named "gloo" to gloo's C++ class.
        return "simdist"

    name = getBackendName

    def getGroupName(self) -> str:
        return self._name

    def getGroupDesc(self) -> str:
        return self._description

    group_name = property(getGroupName)
    group_desc = property(getGroupDesc)
    _device_types = (torch.device("cpu"),)
    supports_splitting = supports_coalescing = False

    def _get_backend(self, device: Any) -> RecordingGroup:
        return self

    def get_group_store(self) -> Any:
        return self._store

    def _start_coalescing(self, device: Any) -> None:
        self._coalesced = []

    def _end_coalescing(self, device: Any) -> Work:
        works, self._coalesced = self._coalesced or [], None
        return Work(self._context, [transfer for work in works for transfer in work.transfers], [])

    def _wrap(self, transfers: Sequence[Transfer], result: Sequence[Tensor]) -> Work:
        work = Work(self._context, transfers, result)
        if self._coalesced is not None:
            self._coalesced.append(work)
        return work

    def _issue(self, op: str, inputs: Sequence[Tensor], outputs: Sequence[Tensor], **options: Any) -> Work:
        return self._wrap([self._communicator.start_collective(op, inputs, outputs, **options)], outputs)

    def _reduce(self, op: str, inputs: Sequence[Tensor], outputs: Sequence[Tensor], opts: Any, **options: Any) -> Work:
        reduction: Any = getattr(opts, "reduceOp", opts) or dist.ReduceOp.SUM
        name = getattr(reduction, "op", reduction).name
        if name == "PREMUL_SUM":
            name, inputs = "SUM", [x * reduction.__getstate__()[1] for x in inputs]
        return self._issue(op, inputs, outputs, reduction=name, **options)

    # -- collectives ---------------------------------------------------------------------------------------------------

    def allreduce(self, tensors: Any, opts: Any = None) -> Work:
        tensors = _as_list(tensors)
        numel = [sum(x.numel() for x in tensors)]
        return self._reduce("all_reduce", tensors, tensors, opts, parts=(numel, numel))

    allreduce_coalesced = allreduce

    def reduce(self, tensors: list[Tensor], opts: Any) -> Work:
        return self._reduce(
            "reduce", tensors, tensors if opts.rootRank == self.rank() else [], opts, root=opts.rootRank
        )

    def broadcast(self, tensors: Any, opts: Any = 0) -> Work:
        tensors, root = _as_list(tensors), getattr(opts, "rootRank", opts)
        inputs, outputs = (tensors, []) if root == self.rank() else ([], tensors)
        return self._wrap([self._communicator.start_collective("broadcast", inputs, outputs, root)], tensors)

    def allgather(self, outputs: list[Any], inputs: Any, opts: Any = None) -> Work:
        outputs, inputs = _as_list(outputs[0]) if isinstance(outputs[0], list) else outputs, _as_list(inputs)
        _check_size("all_gather", inputs[0].numel(), outputs[self.rank()].numel())
        return self._issue("all_gather", inputs, outputs)

    def all_gather_single(self, output: Tensor, input: Tensor, opts: Any = None) -> Work:
        _check_size("all_gather", output.numel(), input.numel() * self.size())
        return self._issue("all_gather", [input], [output], parts=([input.numel()], [input.numel()] * self.size()))

    def reduce_scatter(self, outputs: Any, inputs: list[Any], opts: Any = None) -> Work:
        outputs, inputs = _as_list(outputs), inputs[0] if isinstance(inputs[0], list) else inputs
        _check_size("reduce_scatter", outputs[0].numel(), inputs[self.rank()].numel())
        return self._reduce("reduce_scatter", inputs, outputs, opts)

    def reduce_scatter_single(self, output: Tensor, input: Tensor, opts: Any = None) -> Work:
        _check_size("reduce_scatter", input.numel(), output.numel() * self.size())
        parts = [output.numel()] * self.size(), [output.numel()]
        return self._reduce("reduce_scatter", [input], [output], opts, parts=parts)

    def all_gather_single_coalesced(self, outputs: list[Tensor], inputs: list[Tensor], opts: Any = None) -> Work:
        works = [self.all_gather_single(*pair) for pair in zip(outputs, inputs, strict=True)]
        return Work(self._context, [work.transfers[0] for work in works], outputs)

    def reduce_scatter_single_coalesced(self, outputs: list[Tensor], inputs: list[Tensor], opts: Any = None) -> Work:
        works = [self.reduce_scatter_single(*pair, opts) for pair in zip(outputs, inputs, strict=True)]
        return Work(self._context, [work.transfers[0] for work in works], outputs)

    def alltoall(self, outputs: list[Tensor], inputs: list[Tensor], opts: Any = None) -> Work:
        return self._issue("all_to_all", inputs, outputs, reduction="uneven")

    def all_to_all_single(
        self, output: Tensor, input: Tensor, output_rows: Sequence[int], input_rows: Sequence[int], opts: Any = None
    ) -> Work:
        parts = self._split(input, input_rows), self._split(output, output_rows)
        return self._issue(
            "all_to_all", [input], [output], parts=parts, reduction="uneven" * bool(input_rows or output_rows)
        )

    def _split(self, x: Tensor, rows: Sequence[int]) -> list[int]:
        rows = rows or [len(x) // self.size()] * self.size()
        _check_size("all_to_all", len(x), sum(rows))
        return [count * prod(x.shape[1:]) for count in rows]

    def gather(self, outputs: list[list[Tensor]], inputs: list[Tensor], opts: Any) -> Work:
        return self._issue("gather", inputs, outputs[0] if outputs else [], root=opts.rootRank)

    def scatter(self, outputs: list[Tensor], inputs: list[list[Tensor]], opts: Any) -> Work:
        return self._issue("scatter", inputs[0] if inputs else [], outputs, root=opts.rootRank)

    def barrier(self, opts: Any = None) -> Work:
        return self._issue("barrier", [], [])

    def monitored_barrier(self, timeout: Any = None, wait_all_ranks: bool = False) -> None:
        self.barrier().wait()

    # The names of torch releases before 2.13.
    _allgather_base, allgather_into_tensor_coalesced = all_gather_single, all_gather_single_coalesced
    _reduce_scatter_base, reduce_scatter_tensor_coalesced = reduce_scatter_single, reduce_scatter_single_coalesced
    alltoall_base = all_to_all_single

    # -- messages ------------------------------------------------------------------------------------------------------

    def send(self, tensors: list[Tensor], peer: int, tag: int) -> Work:
        return self._wrap([self._communicator.start_send(x, peer, tag) for x in tensors], tensors)

    def recv(self, tensors: list[Tensor], peer: int | None, tag: int) -> Work:
        return self._wrap([self._communicator.start_receive(x, peer, tag) for x in tensors], tensors)

    def recv_anysource(self, tensors: list[Tensor], tag: int) -> Work:
        return self.recv(tensors, None, tag)


def _as_list(tensors: Tensor | Sequence[Tensor]) -> list[Tensor]:
    return [tensors] if isinstance(tensors, Tensor) else list(tensors)


def _check_size(op: str, got: int, expected: int) -> None:
    if got != expected:
        raise RuntimeError(f"got {op} with a tensor of size {got}; its other arguments need {expected}")
