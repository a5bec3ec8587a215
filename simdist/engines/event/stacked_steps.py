"""Whole training steps of several single-worker replicas on stacked tensors, for the ``stacked`` engine."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from simdist.engines.cohort.deferred_gradients import DeferredGradients
from simdist.engines.cohort.stacked import StackedOps, make_cohort_worker
from simdist.program import MeshShape
from simdist.program.objective import MicroBatch, Objective, Params
from simdist.program.offers import StepCall, StepResult
from simdist.program.requests import Compute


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
