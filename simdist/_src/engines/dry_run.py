"""The dry-run engine, which executes worker programs on meta tensors (shapes and dtypes without values).

Lockstep workers all request the same shapes, so one worker represents all of them. Its requests are encoded with the
run's real codecs, which produce meta payloads of the correct size. No values are stored, computed or sampled, so the
run time depends only on the number of tensors and not on their size.

Data-dependent branches must use :func:`simdist._src.worker.linalg.meta_tensor_branching.decide`, which specifies the
outcome that a dry run assumes. A program that reads tensor values in any other way does not support dry runs.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_leaves, tree_map_only

from simdist._src.clock.communication.descriptors import CollectiveOp, StepOps, WaveOps
from simdist._src.engines.block_collectives import LocalGroups
from simdist._src.engines.codec_selection import WireCodecs
from simdist._src.engines.collective_ops import collective_output_shape
from simdist._src.engines.engine import LocalEngine
from simdist._src.engines.inline import inline_worker
from simdist._src.engines.lockstep import Resolver, resolve_wave
from simdist._src.worker.program import MeshShape, Worker
from simdist._src.worker.program.meta_shape_cache import MetaShapeCache
from simdist._src.worker.program.objective import Objective, Params, ValidationFn
from simdist._src.worker.program.program import Program
from simdist._src.worker.program.repeats import RepeatOffer
from simdist._src.worker.program.requests import Collective, Wave
from simdist._src.worker.program.worker_ops import EagerGradients, SingleWorkerOps

META = torch.device("meta")
#: The shapes that the dry runs of this process have computed.
_SHAPES = MetaShapeCache()


class MetaGradients(EagerGradients):
    """Placeholder gradients with the shapes of the parameters, created without running backward."""

    def __init__(self, gradients: Params, buffers: Params, tells: int, device: torch.device = META) -> None:
        super().__init__(gradients, torch.ones((1 + tells,) if tells else (), device=device), buffers)

    def release(self) -> None:
        """Do nothing, since meta tensors have no storage."""


class MetaOps(SingleWorkerOps):
    """Local operations on meta tensors for the worker ``index``.

    Args:
        block_results: Where equal blocks share their results. With None, every block and micro-batch is executed.
    """

    def __init__(self, index: int = 0, block_results: dict[Hashable, Any] | None = None) -> None:
        self._index = index
        self.block_results = block_results

    def each(self, make: Callable[[int], Tensor]) -> Tensor:
        return make(self._index)

    def gradients(self, objective: Objective, params: Params, buffers: Params) -> MetaGradients:
        gradients: dict[str, Tensor] = {}
        by_shape: dict[Hashable, Tensor] = {}
        with torch._C.DisableTorchFunction():
            for name, x in params.items():
                if objective.requires_grad(name):
                    key = (x.shape, x.dtype) if x.is_meta else name
                    if key not in by_shape:
                        by_shape[key] = torch.empty_like(x, dtype=objective.accumulation_dtype)
                    gradients[name] = by_shape[key]
        return MetaGradients(gradients, buffers, len(objective.tracked_params))

    def evaluate(self, judge: ValidationFn, params: Params, buffers: Params, batches: Sequence[Any]) -> Tensor:
        return torch.empty(max(1, len(batches)), device=META)

    def renumber(self, index: int, count: int) -> MetaOps:
        ops = type(self)(index)
        ops.offers_uniform_calls = self.offers_uniform_calls
        ops.block_results = self.block_results
        return ops

    def alone(self) -> MetaOps:
        return self


class MetaDescriptors:
    """The descriptors and outputs of collectives on meta tensors, which are encoded once for each shape and codec.

    Args:
        encode: Returns the descriptors of a request.
    """

    def __init__(self, encode: Callable[[Collective], Sequence[CollectiveOp]]) -> None:
        self._encode = encode
        #: By everything about a request but its tensor's name: the output, and the descriptors under each name.
        self._known: dict[Hashable, tuple[Tensor, dict[str, Sequence[CollectiveOp]]]] = {}

    def execute(self, request: Collective) -> tuple[Tensor, Sequence[CollectiveOp]]:
        """Return an uninitialized output of a collective, and its descriptors."""
        x = request.tensor
        with torch._C.DisableTorchFunction():
            if not x.is_meta:
                return x.new_empty(collective_output_shape(request)), self._encode(request)
            options = {**vars(request), "axis": request.axis.name, "tensor": x.shape, "label": x.dtype}
        coding = {**vars(request.label), "tensor": request.axis.size}
        key: tuple[Any, ...] = type(request), *options.values(), *coding.values()
        name = request.label.tensor
        known = self._known.get(key)
        if known is None:
            known = self._known[key] = x.new_empty(collective_output_shape(request)), {name: self._encode(request)}
        output, by_name = known
        if name not in by_name:
            by_name[name] = [_rename_op(op, name) for op in next(iter(by_name.values()))]
        with torch._C.DisableTorchFunction():
            return output.detach(), by_name[name]  # a program may reshape its own tensor in place


def _rename_op(op: Any, tensor: str) -> Any:
    parts = {name: _rename_op(part, tensor) for name in ("encode", "decode", "then") if (part := vars(op).get(name))}
    return type(op)(**{**vars(op), **parts, "tensor": tensor})


class MetaResolver(Resolver):
    """Executor of collectives for dry runs, which returns meta tensors but records the real operations."""

    def __init__(self, mesh: MeshShape, wiring: WireCodecs) -> None:
        self._wiring = wiring
        # A dry run needs only the first phase of each collective, which encodes the local input.
        self._groups = LocalGroups(mesh, range(1), [range(mesh.workers)], 0)
        self._descriptors = MetaDescriptors(self._encode)
        #: The waves of the current step.
        self._issued: list[WaveOps] = []

    def resolve(self, waves: Sequence[Wave | RepeatOffer]) -> tuple[list[Any], StepOps]:
        (wave,) = waves
        if not isinstance(wave, RepeatOffer):
            answers, ops = resolve_wave(wave, self._descriptors.execute)
        elif iteration := wave.find_repeated(self._issued):
            answers = [(True,)]
            ops = tuple(self._issued[iteration]) * wave.count
        else:
            return [None], ()
        self._issued += ops
        return answers, ops

    def finish(self) -> None:
        self._issued = []

    def _encode(self, request: Collective) -> Sequence[CollectiveOp]:
        coder = self._wiring.coder(request, self.step)
        return self._groups.start_collective([request], coder).ops


#: Functions that read a tensor's values. All of them raise on meta tensors.
VALUE_READS = {
    *(getattr(Tensor, f"__{kind}__") for kind in ("array", "bool", "float", "index", "int")),
    *(getattr(Tensor, name) for name in ("allclose", "equal", "is_nonzero", "item", "numpy", "tolist")),
    *(torch.allclose, torch.equal, torch.is_nonzero),
}
#: Functions that would answer meta indices into a real table with a real tensor of arbitrary values.
_LOOKUPS = {Tensor.__getitem__, Tensor.gather, Tensor.index_select, torch.gather, torch.index_select}


class MetaRandomMode(TorchFunctionMode):
    """A torch function mode that makes ``rand`` and ``randn`` calls with a generator return meta tensors.

    Sampling real values for a model with 405e9 parameters would take hours. The mode also tracks reads of tensor
    values, caches the shapes that repeated calls return, and lets constant tables on the CPU meet meta tensors.

    Attributes:
        read: Whether the program has read a tensor value, such as a step counter, since this flag was last reset.
    """

    def __init__(self) -> None:
        super().__init__()
        self.read = False

    def __torch_function__(
        self, func: Any, types: Any, args: tuple[Any, ...] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        self.read |= func in VALUE_READS
        options = dict(kwargs) if kwargs else {}
        if func in (torch.rand, torch.randn) and options.pop("generator", None) is not None:
            options["device"] = META
        elif func in _LOOKUPS and args and _is_table(args[0]) and _has_meta((args, options)):
            args = (args[0].to(META), *args[1:])
        try:
            return func(*args) if not options and func in _SHAPES.bypassed else _SHAPES.call(func, args, options)
        except RuntimeError:
            if not _has_meta((args, options)) or not any(map(_is_table, tree_leaves((args, options)))):
                raise
            moved = tree_map_only(Tensor, lambda x: x.to(META), (args, options))
            result = func(*moved[0], **moved[1])
            pairs = zip(tree_leaves((args, options)), tree_leaves(moved), strict=True)
            if any(_is_table(table) and copy._version for table, copy in pairs):
                raise  # the call has written to a copy, which the caller would never see
            return result


def _is_table(x: Any) -> bool:
    return isinstance(x, Tensor) and not x.is_meta


def _has_meta(values: Any) -> bool:
    return any(isinstance(x, Tensor) and x.is_meta for x in tree_leaves(values))


@contextmanager
def meta_random_mode() -> Iterator[MetaRandomMode]:
    """Make ``simdist.program.random`` and codec noise return meta tensors within the context."""
    with MetaRandomMode() as mode:
        yield mode


def make_meta_worker(
    mesh: MeshShape, index: int, seed: int, block_results: dict[Hashable, Any] | None = None
) -> Worker:
    """Create a :class:`Worker` handle with :class:`MetaOps`. In lockstep, worker 0 represents all workers."""
    return Worker(index, mesh.workers, inline_worker(mesh, index, seed).mesh, seed, MetaOps(index, block_results))


def make_meta_engine(
    program: Program, mesh: MeshShape, wiring: WireCodecs, seed: int, shortcuts: bool = True
) -> LocalEngine:
    """Create the dry-run engine, which must be run inside :func:`meta_random_mode`.

    It records the same operations as the other engines, provided that data-dependent branches take the outcome that the
    program declares for dry runs. Its state is that of a single worker, on the meta device.

    Args:
        shortcuts: Whether equal blocks and micro-batches are executed only once. The operations are the same.
    """
    worker = make_meta_worker(mesh, 0, seed, {} if shortcuts else None)
    return LocalEngine(program, [worker], MetaResolver(mesh, wiring), None)
