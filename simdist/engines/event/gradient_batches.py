"""Gradients of several asynchronous workers in one vectorized pass, for the ``stacked`` engine."""

from __future__ import annotations

from collections.abc import Hashable, Iterator, Mapping, Sequence
from dataclasses import replace

import torch

from simdist.engines.cohort.gradients import ChunkSizer, WorkerGradients
from simdist.engines.event.stacked_steps import run_steps
from simdist.engines.forward_backward import BackwardResult
from simdist.program import MeshShape
from simdist.program.objective import MicroBatch
from simdist.program.offers import GradientCall, StepCall, StepResult
from simdist.program.state_serialization import iter_tensors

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
        ((gradients, losses),) = work.iter_per_worker(range(len(chunk)))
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
