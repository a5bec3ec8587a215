"""A run of shapes: the worker programs themselves on meta tensors, which have shapes and number formats but no values.

In lock step all workers ask for the same shapes, so that one worker stands for all of them. What its requests put on
the wire is encoded by the run's own codecs, which makes payloads without values, of the right size. Nothing is stored,
computed or drawn, and a model of any size takes as long as a small one with as many tensors.

A program that steers by values meets :func:`simdist.linalg.control_flow.decide`, which says what a plan assumes. One that
reads them otherwise cannot be planned.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from simdist.codecs import payload_bytes
from simdist.communication.descriptors import CollectiveOp, ComputeOp, SleepOp, StepOps
from simdist.engines.block_collectives import LocalGroups
from simdist.engines.codec_costs import Sent
from simdist.engines.codec_selection import COLLECTIVES, Wiring, describe_local
from simdist.engines.collective_ops import chunk_length
from simdist.engines.engine import LocalEngine
from simdist.engines.inline import SingleOps, inline_worker
from simdist.engines.lockstep import Resolver, in_phases
from simdist.engines.payload_encoding import Members
from simdist.program import MeshShape, Worker
from simdist.program.objective import Judge, Objective, Params
from simdist.program.program import Program
from simdist.program.requests import AllGather, AllToAll, Collective, ReduceScatter, Wave
from simdist.program.worker import Pack, Use

META = torch.device("meta")


class ShapeGradients:
    """Gradients like the parameters, of a backward pass that nobody runs."""

    def __init__(self, gradients: Params, buffers: Params, tells: int) -> None:
        self._gradients, self._tells = gradients, tells
        self._buffers = buffers

    def packed(self, pack: Pack, use: Use = None) -> Tensor:
        return pack(self._gradients)

    def loss(self) -> Tensor:
        return torch.empty((1 + self._tells,) if self._tells else (), device=META)

    def buffers(self) -> Params:
        return self._buffers


class ShapeOps(SingleOps):
    """Local work of the worker ``index``, without values."""

    def __init__(self, index: int = 0) -> None:
        self._index = index

    def each(self, make: Callable[[int], Tensor]) -> Tensor:
        return make(self._index)

    def gradients(self, objective: Objective, params: Params, buffers: Params) -> ShapeGradients:
        found = {
            name: torch.empty_like(x, dtype=objective.accumulates)
            for name, x in params.items()
            if objective.differentiates(name)
        }
        return ShapeGradients(found, buffers, len(objective.tells))

    def evaluate(self, judge: Judge, params: Params, buffers: Params, batches: Sequence[Any]) -> Tensor:
        return torch.empty(max(1, len(batches)), device=META)

    def alone(self) -> ShapeOps:
        return self


class ShapeResolver(Resolver):
    """Answers of the right shape, and the descriptors that the engines themselves would book."""

    def __init__(self, mesh: MeshShape, wiring: Wiring) -> None:
        self._wiring = wiring
        # the parts of a collective encode what their local members hand in, and that is all that a plan needs of them
        self._groups = LocalGroups(mesh, range(1), [range(mesh.workers)], 0)

    def resolve(self, waves: Sequence[Wave]) -> tuple[list[tuple[Any, ...]], StepOps]:
        (wave,) = waves
        answers: list[Any] = []
        ops: list[Sequence[CollectiveOp | ComputeOp | SleepOp]] = []
        for request in wave:
            if isinstance(request, COLLECTIVES):
                ops.append(self._booked(request))
                answers.append(request.tensor.new_empty(answer_shape(request)))
            else:
                ops.append((describe_local(request),))
                answers.append(None)
        return [tuple(answers)], in_phases(ops)

    def _booked(self, request: Collective) -> Sequence[CollectiveOp]:
        coder = self._wiring.coder(request, self.step)
        if isinstance(request, AllToAll):
            # all slices at once, where the part makes a payload for each of perhaps thousands of members
            payload = coder.encode(coder.slices(request.tensor, 0), Members([0]), slices=1)
            return coder.ops(Sent.of(request.tensor, 0, payload_bytes(payload)))
        return self._groups.part([request], coder).ops


def answer_shape(request: Collective) -> tuple[int, ...]:
    """Return the shape of what every member receives.

    Raises:
        ProgramError: when a dimension does not divide into a chunk per member.
    """
    shape, size = list(request.tensor.shape), request.axis.size
    if isinstance(request, AllGather):
        shape[request.dim] *= size
    elif isinstance(request, ReduceScatter):
        shape[request.dim] = chunk_length(request.tensor, request.dim, size)
    elif isinstance(request, AllToAll):
        shape[request.split_dim] = chunk_length(request.tensor, request.split_dim, size)
        shape[request.concat_dim] *= size
    return tuple(shape)


#: what tells a program the values of a tensor; on meta tensors they all raise
READS = {
    *(getattr(Tensor, f"__{kind}__") for kind in ("array", "bool", "float", "index", "int")),
    *(getattr(Tensor, name) for name in ("allclose", "equal", "is_nonzero", "item", "numpy", "tolist")),
    *(torch.allclose, torch.equal, torch.is_nonzero),
}


class NothingDrawn(TorchFunctionMode):
    """Draws from keyed streams have their shape and number format, but no numbers: 405e9 of them would take hours.

    Attributes:
        read: whether a program has looked at a value, such as a counter of steps, since this was last set to False.
    """

    read = False

    def __torch_function__(
        self, func: Any, types: Any, args: tuple[Any, ...] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        self.read |= func in READS
        given = dict(kwargs or {})
        if func in (torch.rand, torch.randn) and given.pop("generator", None) is not None:
            given["device"] = META
        return func(*args, **given)


@contextmanager
def nothing_drawn() -> Iterator[NothingDrawn]:
    """Draw nothing from keyed streams for the while: ``simdist.program.random`` and noise give meta tensors."""
    with NothingDrawn() as watched:
        yield watched


def shape_worker(mesh: MeshShape, index: int, seed: int) -> Worker:
    """Return the handle of a worker that computes nothing; in lock step the first one stands for all."""
    return Worker(index, mesh.workers, inline_worker(mesh, index, seed).mesh, seed, ShapeOps(index))


def shape_engine(program: Program, mesh: MeshShape, wiring: Wiring, seed: int) -> LocalEngine:
    """Return the engine of a plan; run it under :func:`nothing_drawn`.

    Its steps have the descriptors of those on other engines, as long as values steer as ``decide`` assumes. Its states
    are those of one worker, on the meta device.
    """
    return LocalEngine(program, [shape_worker(mesh, 0, seed)], ShapeResolver(mesh, wiring), None)
