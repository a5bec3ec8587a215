"""The ``ProcessGroup`` that a launched script gets, whatever backend it asks for.

Subclassing it in Python intercepts the calls from C++ as well, such as those of DDP's reducer and of functional
collectives. The method names and signatures are those of ``c10d::ProcessGroup``.
"""

# The stubs of the base class list overloads, which are merged into one signature here.
# mypy: disable-error-code="override,assignment"

from __future__ import annotations

from collections.abc import Sequence
from operator import index
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from simdist._src.extras.launcher.rank.call_checks import check_count, resolve_splits
from simdist._src.extras.launcher.rank.communicator import Communicator
from simdist._src.extras.launcher.rank.context import RankContext
from simdist._src.extras.launcher.rank.work import Transfer, Work


class RecordingGroup(dist.ProcessGroup):
    """A process group whose results come from the hub, and whose calls are recorded."""

    #: Tells :mod:`simdist.optim` that calls from other threads would not be recorded.
    needs_main_thread = True

    def __init__(self, context: RankContext, members: tuple[int, ...], name: str, description: str, store: Any) -> None:
        super().__init__(members.index(context.rank), len(members))
        self._context = context
        #: Tells :mod:`simdist.optim` that gradients are equal on all ranks only because they have no real values.
        self.has_placeholders = context.spec.shapes_only
        self._communicator = Communicator(context, members)
        self._name = name
        self._description = description
        self._store = store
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

    get_backend = _get_backend

    def shutdown(self) -> None:
        self._communicator.drain()

    def get_group_store(self) -> Any:
        return self._store

    def _start_coalescing(self, device: Any) -> None:
        self._coalesced = []

    def _end_coalescing(self, device: Any) -> Work:
        works = self._coalesced or []
        self._coalesced = None
        return Work(self._context, [transfer for work in works for transfer in work.transfers], [])

    start_coalescing = _start_coalescing
    end_coalescing = _end_coalescing

    def _wrap(self, transfers: Sequence[Transfer], result: Sequence[Tensor]) -> Work:
        work = Work(self._context, transfers, result)
        if self._coalesced is not None:
            self._coalesced.append(work)
        return work

    def _issue(self, op: str, inputs: Sequence[Tensor], outputs: Sequence[Tensor], **options: Any) -> Work:
        return self._wrap(self._communicator.start_collective(op, inputs, outputs, **options), outputs)

    def _reduce(self, op: str, inputs: Sequence[Tensor], outputs: Sequence[Tensor], opts: Any, **options: Any) -> Work:
        reduction: Any = getattr(opts, "reduceOp", opts) or dist.ReduceOp.SUM
        name = getattr(reduction, "op", reduction).name
        if name == "PREMUL_SUM":
            name = "SUM"
            inputs = [x * reduction.__getstate__()[1] for x in inputs]
        return self._issue(op, inputs, outputs, reduction=name, **options)

    def _list_parts(self, op: str, tensors: Sequence[Any]) -> list[Tensor]:
        """Return a list of one tensor per rank, which may be wrapped in another list."""
        parts = list(tensors[0] if len(tensors) == 1 and not isinstance(tensors[0], Tensor) else tensors)
        check_count(op, "tensors in its list", len(parts), self.size())
        return parts

    # -- collectives ---------------------------------------------------------------------------------------------------

    # In the short overloads, such as ``reduce(tensor, root, op, timeout)``, a root or reduction replaces the options.
    # Their timeouts are not needed, because the hub detects a collective that cannot end.

    def allreduce(self, tensor: Any, opts: Any = None, timeout: Any = None, *, op: Any = None) -> Work:
        return self.allreduce_coalesced(_as_single("all_reduce", tensor), opts or op)

    def allreduce_coalesced(self, tensors: list[Tensor], opts: Any = None) -> Work:
        numel = [sum(x.numel() for x in tensors)]
        return self._reduce("all_reduce", tensors, tensors, opts, parts=(numel, numel))

    def reduce(self, tensor: Any, opts: Any = None, op: Any = None, timeout: Any = None, *, root: int = 0) -> Work:
        tensors = _as_single("reduce", tensor)
        root = _find_root(opts, root)
        outputs = tensors if root == self.rank() else []
        work = self._reduce("reduce", tensors, outputs, getattr(opts, "reduceOp", op), root=root)
        return Work(self._context, work.transfers, tensors)

    def broadcast(self, tensor: Any, opts: Any = None, timeout: Any = None, *, root: int = 0) -> Work:
        tensors = _as_single("broadcast", tensor)
        root = _find_root(opts, root)
        inputs, outputs = (tensors, []) if root == self.rank() else ([], tensors)
        return self._wrap(self._communicator.start_collective("broadcast", inputs, outputs, root), tensors)

    def allgather(self, outputs: list[Any], inputs: Any, opts: Any = None, timeout: Any = None) -> Work:
        return self._issue("all_gather", _as_single("all_gather", inputs), self._list_parts("all_gather", outputs))

    def allgather_coalesced(self, outputs: list[list[Tensor]], inputs: list[Tensor], opts: Any = None) -> Work:
        check_count("all_gather", "output lists", len(outputs), self.size())
        sizes = [x.numel() for x in inputs]
        for tensors in outputs:
            if (got := [x.numel() for x in tensors]) != sizes:
                raise RuntimeError(f"got all_gather with outputs of {got} elements; expected {sizes}, as the inputs")
        flat = [x for tensors in outputs for x in tensors]
        return self._issue("all_gather", inputs, flat, parts=([sum(sizes)], [sum(sizes)] * self.size()))

    def all_gather_single(self, output: Tensor, input: Tensor, opts: Any = None) -> Work:
        check_count("all_gather", "output elements", output.numel(), input.numel() * self.size())
        return self._issue("all_gather", [input], [output], parts=([input.numel()], [input.numel()] * self.size()))

    def reduce_scatter(
        self, outputs: Any, inputs: list[Any], opts: Any = None, timeout: Any = None, *, op: Any = None
    ) -> Work:
        name = "reduce_scatter"
        return self._reduce(name, self._list_parts(name, inputs), _as_single(name, outputs), opts or op)

    def reduce_scatter_single(self, output: Tensor, input: Tensor, opts: Any = None) -> Work:
        check_count("reduce_scatter", "input elements", input.numel(), output.numel() * self.size())
        parts = [output.numel()] * self.size(), [output.numel()]
        return self._reduce("reduce_scatter", [input], [output], opts, parts=parts)

    def all_gather_single_coalesced(self, outputs: list[Tensor], inputs: list[Tensor], opts: Any = None) -> Work:
        works = [self.all_gather_single(*pair) for pair in zip(outputs, inputs, strict=True)]
        return Work(self._context, [transfer for work in works for transfer in work.transfers], outputs)

    def reduce_scatter_single_coalesced(self, outputs: list[Tensor], inputs: list[Tensor], opts: Any = None) -> Work:
        works = [self.reduce_scatter_single(*pair, opts) for pair in zip(outputs, inputs, strict=True)]
        return Work(self._context, [transfer for work in works for transfer in work.transfers], outputs)

    def alltoall(self, outputs: list[Tensor], inputs: list[Tensor], opts: Any = None, timeout: Any = None) -> Work:
        name = "all_to_all"
        return self._issue(name, self._list_parts(name, inputs), self._list_parts(name, outputs))

    def all_to_all_single(
        self,
        output: Tensor,
        input: Tensor,
        output_split_sizes: Sequence[int],
        input_split_sizes: Sequence[int],
        opts: Any = None,
        timeout: Any = None,
    ) -> Work:
        size = self.size()
        parts = resolve_splits(input, input_split_sizes, size), resolve_splits(output, output_split_sizes, size)
        return self._issue("all_to_all", [input], [output], parts=parts)

    def gather(self, outputs: list[Any], inputs: Any, opts: Any = None, timeout: Any = None, *, root: int = 0) -> Work:
        root = _find_root(opts, root)
        outputs = self._list_parts("gather", outputs) if root == self.rank() else []
        return self._issue("gather", _as_single("gather", inputs), outputs, root=root)

    def gather_single(self, output: Tensor, input: Tensor, opts: Any = None) -> Work:
        if (root := _find_root(opts, 0)) != self.rank():
            return self._issue("gather", [input], [], root=root)
        check_count("gather", "output elements", output.numel(), input.numel() * self.size())
        parts = [input.numel()], [input.numel()] * self.size()
        return self._issue("gather", [input], [output], root=root, parts=parts)

    def scatter(self, outputs: Any, inputs: list[Any], opts: Any = None, timeout: Any = None, *, root: int = 0) -> Work:
        root = _find_root(opts, root)
        inputs = self._list_parts("scatter", inputs) if root == self.rank() else []
        return self._issue("scatter", inputs, _as_single("scatter", outputs), root=root)

    def barrier(self, opts: Any = None, timeout: Any = None) -> Work:
        return self._issue("barrier", [], [])

    def monitored_barrier(self, timeout: Any = None, wait_all_ranks: bool = False) -> None:
        self.barrier().wait(timeout)

    # The names of torch releases before 2.13.
    _allgather_base = all_gather_single
    allgather_into_tensor_coalesced = all_gather_single_coalesced
    _reduce_scatter_base = reduce_scatter_single
    reduce_scatter_tensor_coalesced = reduce_scatter_single_coalesced
    alltoall_base = all_to_all_single

    # -- messages ------------------------------------------------------------------------------------------------------

    def send(self, tensors: list[Tensor], peer: int, tag: int) -> Work:
        return self._wrap([self._communicator.start_send(x, index(peer), index(tag)) for x in tensors], tensors)

    def recv(self, tensors: list[Tensor], peer: int | None, tag: int) -> Work:
        peer = None if peer is None else index(peer)
        return self._wrap([self._communicator.start_receive(x, peer, index(tag)) for x in tensors], tensors)

    def recv_anysource(self, tensors: list[Tensor], tag: int) -> Work:
        return self.recv(tensors, None, tag)

    recvAnysource = recv_anysource


def _as_single(op: str, tensors: Tensor | Sequence[Tensor]) -> list[Tensor]:
    """Return a list of the one tensor that a rank passes, with or without a list."""
    single = [tensors] if isinstance(tensors, Tensor) else list(tensors)
    check_count(op, "tensors", len(single), 1)
    return single


def _find_root(opts: Any, default: int) -> int:
    return default if opts is None else int(getattr(opts, "rootRank", opts))
