"""Gradients of several asynchronous workers in one vectorized pass, for the ``stacked`` engine."""

from __future__ import annotations

from collections.abc import Hashable, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from simdist._src.engines.cohort.chunk_sizes import ChunkSizer
from simdist._src.engines.cohort.deferred_gradients import DeferredGradients
from simdist._src.engines.cohort.gradients import WorkerGradients
from simdist._src.engines.cohort.stacked import StackedOps, make_cohort_worker
from simdist._src.engines.forward_backward import BackwardResult
from simdist._src.worker.program import MeshShape
from simdist._src.worker.program.objective import MicroBatch, Objective, Params
from simdist._src.worker.program.offers import GradientCall, StepCall, StepResult
from simdist._src.worker.program.requests import Compute
from simdist._src.worker.program.state_serialization import iter_tensors

#: A worker, its offer and its micro-batches.
_Member = tuple[int, GradientCall, Sequence[MicroBatch]]


class GradientBatcher:
    """Computes the gradients or whole steps that workers have offered, a chunk of workers at a time.

    Args:
        chunk: Number of workers in a pass, or None to derive it from a memory budget.
    """

    def __init__(self, chunk: int | None) -> None:
        self._sizes = ChunkSizer(chunk)

    @staticmethod
    def can_batch(call: GradientCall) -> bool:
        """Return whether a pass can be vectorized with those of other workers."""
        return call.objective.vectorises and not call.buffers

    def compute(self, calls: Mapping[int, GradientCall]) -> Iterator[tuple[int, BackwardResult | StepResult | None]]:
        """Yield each worker with its gradients, or with None if it is best left to compute them itself.

        The next chunk is computed only when its first result is needed. The chunks depend only on ``calls``.
        """
        groups: dict[Hashable, list[_Member]] = {}
        for worker, call in sorted(calls.items()):
            micros = call.objective.batches(worker)
            groups.setdefault(_signature(call, micros), []).append((worker, call, micros))
        for group in groups.values():
            size = self._sizes.chunk or self._choose_chunk_size(*group[0][1:])
            while group:
                chunk = group[:size]
                group[:size] = []
                yield from self._compute_chunk(chunk) if len(chunk) > 1 else [(chunk[0][0], None)]

    def _choose_chunk_size(self, call: GradientCall, micros: Sequence[MicroBatch]) -> int:
        activations = self._sizes.activation_bytes(call.objective, call.params, micros[0])
        return self._sizes.vmap_chunk_size(activations, call.params)

    @staticmethod
    def _compute_chunk(chunk: list[_Member]) -> list[tuple[int, BackwardResult | StepResult]]:
        workers, calls, batches = zip(*chunk, strict=True)
        if isinstance(first := calls[0], StepCall):
            return list(zip(workers, run_steps(calls, batches), strict=True))
        params = {name: torch.stack([call.params[name] for call in calls]).unsqueeze(1) for name in first.params}
        objective = replace(first.objective, batches=batches.__getitem__)
        work = WorkerGradients(MeshShape(len(chunk), 1), objective, params, {}, ChunkSizer(len(chunk)))
        ((gradients, losses),) = work.iter_sums([(row,) for row in range(len(chunk))])
        return [
            (worker, BackwardResult({name: x[row] for name, x in gradients.items()}, losses[row], {}))
            for row, worker in enumerate(workers)
        ]


def _signature(call: GradientCall, micros: Sequence[MicroBatch]) -> Hashable:
    """Return a key that is equal for passes that differ only in the values of their parameters and examples."""
    objective = call.objective
    params = tuple((name, x.shape, x.dtype) for name, x in call.params.items())
    data = tuple(tuple((x.shape, x.dtype) for x in iter_tensors(micro.data)) for micro in micros)
    step = (call.train, call.step) if isinstance(call, StepCall) else None
    return step, objective.run, objective.count, objective.trained, objective.accumulation_dtype, params, data


class _GivenBatches(StackedOps):
    """Stacked operations in which each row trains on the micro-batches of the worker that it stands for."""

    def __init__(self, batches: Sequence[Sequence[MicroBatch]]) -> None:
        super().__init__(MeshShape(len(batches), 1), len(batches))
        self._batches = batches

    def gradients(self, objective: Objective, params: Params, buffers: Params) -> DeferredGradients:
        return super().gradients(replace(objective, batches=self._batches.__getitem__), params, buffers)


def run_steps(calls: Sequence[StepCall], batches: Sequence[Sequence[MicroBatch]]) -> list[StepResult]:
    """Run steps that differ only in their states and ``batches`` as one, and return the result of each."""
    first = calls[0]
    ops = _GivenBatches(batches)
    worker = replace(make_cohort_worker(ops.mesh, first.seed), ops=ops).within("shards")
    waves: list[Any] = []
    with closing(first.train(worker, _stack([call.state for call in calls]), first.step)) as step:
        try:
            while True:
                waves.append(step.send((None,) * len(waves[-1]) if waves else None))
                assert all(isinstance(request, Compute) for request in waves[-1]), "a single worker sends nothing"
        except StopIteration as stop:
            return [StepResult(state, report, waves) for state, report in _unstack(stop.value, len(calls))]


def _stack(values: Sequence[Any]) -> Any:
    """Stack equal structures into one whose tensors are ``[replicas, 1, ...]``. Step counters stay scalars."""
    first = values[0]
    if isinstance(first, Tensor):
        return torch.stack(list(values)).unsqueeze(1) if first.ndim else first
    if isinstance(first, dict):
        return {key: _stack([value[key] for value in values]) for key in first}
    if isinstance(first, (list, tuple)):
        return getattr(first, "_make", type(first))(map(_stack, zip(*values, strict=True)))
    return first


def _unstack(value: Any, count: int) -> list[Any]:
    """Undo :func:`_stack`. Each tensor gets its own storage, as it would from a checkpoint."""
    if isinstance(value, Tensor) and value.ndim:
        stack = value[:, 0]
        unbind: Any = torch.unbind_copy  # its stub wrongly returns None
        return list(unbind(stack) if stack.is_contiguous() else map(torch.clone, stack))
    if not isinstance(value, (dict, list, tuple)):
        return [value] * count
    columns = [_unstack(item, count) for item in (value.values() if isinstance(value, dict) else value)]
    rows = zip(*columns, strict=True) if columns else [()] * count
    if isinstance(value, dict):
        return [dict(zip(value, row, strict=True)) if row else {} for row in rows]
    return list(map(getattr(value, "_make", type(value)), rows))
