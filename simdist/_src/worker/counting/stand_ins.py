"""Stand-ins for one worker and its tensors, on which a method is counted with the same result on every engine."""

from __future__ import annotations

import math
from collections.abc import Callable, Hashable, Sequence
from copy import copy
from typing import Any, NoReturn

import torch
from torch import Tensor

from simdist._src.base.errors import ProgramError
from simdist._src.worker.counting.meta_operators import META
from simdist._src.worker.counting.operator_work import Padding
from simdist._src.worker.program import Axis, Mesh, Worker
from simdist._src.worker.program.mesh_shape import parse_axis
from simdist._src.worker.program.random import stream
from simdist._src.worker.program.requests import AllGather, AllToAll, Collective, ReduceScatter
from simdist._src.worker.program.step_pattern import StepPattern
from simdist._src.worker.program.worker_ops import SingleWorkerOps

#: A value for each step counter. None stands for a scalar that turns out to be no counter.
type Phases = tuple[int | None, ...]


class ModelFreeOps(SingleWorkerOps):
    """The local operations of a worker without a model."""

    def __init__(self, index: int) -> None:
        self._index = index

    def each(self, make: Callable[[int], Tensor]) -> Tensor:
        return make(self._index)

    def alone(self) -> ModelFreeOps:
        return ModelFreeOps(0)

    def gradients(self, *_: Any, **__: Any) -> NoReturn:
        raise ProgramError("got a pass through the model in a trial update; expected only collectives")

    evaluate = gradients


def describe_worker(worker: Worker) -> Hashable:
    """Return a key for all that :func:`make_first_worker` keeps of a worker, except names in the log."""
    mesh = worker.mesh
    sizes = mesh.replicas.size, mesh.shards.size, mesh.workers.size, mesh.stages.size
    return sizes, worker.count, worker.dealer and worker.dealer.size, mesh.workers.label.options


def make_first_axis(axis: Axis) -> Axis:
    """Return the first rank's view of a process group of the same size."""
    return Axis.from_rank(parse_axis(axis.name)[0], axis.size, 0, axis.label)


def make_first_worker(worker: Worker) -> Worker:
    """Return the first worker of a mesh of the same shape. It collects no diagnostics, which take no time."""
    axes = worker.mesh.replicas, worker.mesh.shards, worker.mesh.workers, worker.mesh.stages
    dealer = worker.dealer and make_first_axis(worker.dealer)
    return Worker(0, worker.count, Mesh(*map(make_first_axis, axes)), 0, ModelFreeOps(0), dealer=dealer)


class StandIns:
    """One worker's shapes in the nested ``values``, and the step counters among them.

    Args:
        counter_shapes: the shapes of float64 step counters that are no scalars.
        step: a further counter, for a ``WATCHED_STEP`` field. The stand-ins are then the pair (step, values).

    Attributes:
        key: equal for values with the same structure and shapes.
        padding: the all-zero matrices of an optimizer's stack that are not charged.
        is_plan: whether the values are those of a dry run.
        has_integers: whether a counter is a Python number, whose use cannot be observed.
    """

    def __init__(
        self,
        values: Any,
        worker: Worker,
        counter_shapes: Sequence[tuple[int, ...]] = (),
        step: int | None = None,
        padding: Padding | None = None,
    ) -> None:
        self._values = values if step is None else (step, values)
        self.padding = padding
        self._counter_shapes = counter_shapes
        self._ranks = None
        if worker.index is None:
            self._ranks = [len(worker.ops.locate_ranks(axis)[1]) for axis in ("replicas", "shards")]
        self._counters: list[Tensor | int] = [] if step is None else [step]
        self.is_plan = self.has_integers = False
        with torch._C.DisableTorchFunction():  # a dry run would pass every attribute through its mode
            self.key = self._summarize(values)

    def read_counters(self) -> Phases:
        """Return the present value of each counter."""
        with torch._C.DisableTorchFunction():
            values = [x if isinstance(x, int) else math.nan if x.is_meta else float(x.max()) for x in self._counters]
        return tuple(int(value) if value % 1 == 0 else None for value in values)

    def make(self, phases: Phases, has_values: bool) -> tuple[Any, list[Tensor]]:
        """Return the values of one worker with counters at ``phases``, and a list of their other tensors.

        These are on the meta device. With ``has_values``, they are instead positive and random, or zero for indices.
        """
        remaining = iter(phases)
        generator = stream(0, "counting")
        tensors = []

        def make_leaf(leaf: Any) -> Any:
            if self._is_counter(leaf):
                value = 0.5 if (phase := next(remaining)) is None else phase
                return value if type(leaf) is int else torch.full(self._strip(leaf), value, dtype=leaf.dtype)
            if not isinstance(leaf, Tensor):
                return 0.5 if type(leaf) is float else leaf
            if has_values:
                tensors.append(torch.rand(self._strip(leaf), generator=generator).to(leaf.dtype))
            else:
                tensors.append(torch.empty(self._strip(leaf), dtype=leaf.dtype, device=META))
            return tensors[-1]

        return _map_leaves(make_leaf, self._values), tensors

    def _strip(self, x: Tensor) -> tuple[int, ...]:
        """Return the shape of one worker's part of ``x``. A state may lack the dimensions of stacked workers."""
        shape, ranks = tuple(x.shape), self._ranks
        return (
            shape[2:] if ranks and len(shape) > 1 and shape[0] in (1, ranks[0]) and shape[1] in (1, ranks[1]) else shape
        )

    def _is_counter(self, leaf: Any) -> bool:
        if not isinstance(leaf, Tensor):
            return type(leaf) is int
        return not leaf.ndim or (leaf.dtype == torch.float64 and self._strip(leaf) in self._counter_shapes)

    def _summarize(self, value: Any) -> Hashable:
        if isinstance(value, list | tuple):
            return tuple(map(self._summarize, value))
        if isinstance(value, dict):
            return tuple(value), tuple(map(self._summarize, value.values()))
        if is_counter := self._is_counter(value):
            self._counters.append(value)
        if isinstance(value, Tensor):
            self.is_plan |= value.is_meta
            return self._strip(value), value.dtype, is_counter
        self.has_integers |= is_counter
        return value if isinstance(value, bool | str) else type(value).__name__


def find_phases(counters: Phases, pattern: StepPattern | None) -> Phases:
    """Return the earliest value of each counter at which ``pattern``, if any, gives the same operators."""
    return tuple(None if count is None else find_phase(count, pattern) for count in counters)


def find_phase(count: int, pattern: StepPattern | None) -> int:
    """Return the lowest value of a counter, from 0 or 1, that has the same place in ``pattern`` as ``count``.

    >>> [find_phase(count, StepPattern(period=2, startup=1)) for count in range(7)]
    [0, 1, 2, 3, 2, 3, 2]
    """
    if pattern is None or pattern.random or pattern.ending or count <= pattern.startup:
        return count
    return pattern.startup + 1 + (count - pattern.startup - 1) % pattern.period


def answer_alone(request: Collective) -> Tensor:
    """Return the first rank's output of a collective in which all ranks send the same tensor."""
    x: Tensor = request.tensor
    senders = request.label.count_senders(request.axis.size)
    if isinstance(request, ReduceScatter | AllToAll):
        dim = request.dim if isinstance(request, ReduceScatter) else request.split_dim
        x = x.narrow(dim, 0, x.shape[dim] // request.label.count_receivers(request.axis.size))
    if isinstance(request, AllGather | AllToAll):
        dim = request.dim if isinstance(request, AllGather) else request.concat_dim
        shape = list(x.shape)
        shape[dim] *= senders
        return x.new_empty(shape) if x.is_meta else torch.cat([x] * senders, dim)
    return x.new_empty(x.shape) if x.is_meta else x.clone()


def _map_leaves(function: Callable[[Any], Any], value: Any) -> Any:
    if isinstance(value, dict):
        mapped = copy(value)
        mapped.update({key: _map_leaves(function, item) for key, item in value.items()})
        return mapped
    if isinstance(value, list | tuple):
        return getattr(value, "_make", type(value))(_map_leaves(function, item) for item in value)
    return function(value)
