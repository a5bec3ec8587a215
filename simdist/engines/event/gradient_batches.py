"""Gradients of several asynchronous workers in one vectorized pass, for the ``stacked`` engine."""

from __future__ import annotations

from collections.abc import Hashable, Iterator, Mapping
from dataclasses import replace

import torch
from torch.utils._pytree import tree_leaves

from simdist.engines.cohort.gradients import ChunkSizer, WorkerGradients
from simdist.engines.event.stacked_steps import run_steps
from simdist.engines.forward_backward import BackwardResult
from simdist.program import MeshShape
from simdist.program.offers import GradientCall, StepCall, StepResult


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
        groups: dict[Hashable, list[tuple[int, GradientCall]]] = {}
        for worker, call in sorted(calls.items()):
            micros = call.objective.batches(worker)
            # Draw each batch only once.
            drawn = replace(
                call, objective=replace(call.objective, batches=dict.fromkeys([worker], micros).__getitem__)
            )
            groups.setdefault(_signature(drawn, worker), []).append((worker, drawn))
        for group in groups.values():
            size = self._choose_chunk_size(*group[0])
            while group:
                chunk, group[:size] = group[:size], []
                yield from self._compute_chunk(chunk) if len(chunk) > 1 else [(chunk[0][0], None)]

    def _choose_chunk_size(self, worker: int, call: GradientCall) -> int:
        if self._sizes.chunk is not None:
            return self._sizes.chunk
        activations = self._sizes.activation_bytes(call.objective, call.params, call.objective.batches(worker)[0])
        return self._sizes.vmap_chunk_size(activations, call.params)

    @staticmethod
    def _compute_chunk(chunk: list[tuple[int, GradientCall]]) -> list[tuple[int, BackwardResult | StepResult]]:
        first, batches = chunk[0][1], [call.objective.batches(worker) for worker, call in chunk]
        if steps := {worker: call for worker, call in chunk if isinstance(call, StepCall)}:
            return list(zip(steps, run_steps(list(steps.values()), batches), strict=True))
        params = {name: torch.stack([call.params[name] for _, call in chunk]).unsqueeze(1) for name in first.params}
        objective = replace(first.objective, batches=batches.__getitem__)
        work = WorkerGradients(MeshShape(len(chunk), 1), objective, params, {}, ChunkSizer(len(chunk)))
        ((gradients, losses),) = work.iter_per_worker(range(len(chunk)))
        return [
            (worker, BackwardResult({name: x[row] for name, x in gradients.items()}, losses[row], {}))
            for row, (worker, _) in enumerate(chunk)
        ]


def _signature(call: GradientCall, worker: int) -> Hashable:
    """Return a key that is equal for passes that differ only in the values of their parameters and examples."""
    objective = call.objective
    params = tuple((name, x.shape, x.dtype) for name, x in call.params.items())
    data = tuple(tuple((x.shape, x.dtype) for x in tree_leaves(micro.data)) for micro in objective.batches(worker))
    step = (call.train, call.step) if isinstance(call, StepCall) else None
    return step, objective.run, objective.count, objective.trained, objective.accumulation_dtype, params, data
