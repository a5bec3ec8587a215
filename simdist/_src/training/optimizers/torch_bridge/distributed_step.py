"""Distributed step of a wrapped torch optimizer, on local shards or gathered tensors (see ``adapter.py``)."""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import Any, NamedTuple, Protocol

import torch
from torch import Tensor

from simdist._src.base.errors import ProgramError
from simdist._src.training.optimizers.base import Stack
from simdist._src.training.optimizers.padding import non_padding_mask
from simdist._src.training.optimizers.torch_bridge.functional_step import (
    FunctionalStepResult,
    compute_eval_params,
    run_functional_step,
)
from simdist._src.training.optimizers.torch_bridge.probe import ProbeTarget
from simdist._src.training.optimizers.torch_bridge.state_snapshots import OptimizerSnapshot, map_snapshot_tensors
from simdist._src.worker.counting.work import Work, merge_work
from simdist._src.worker.program import Worker
from simdist._src.worker.program.random import stream
from simdist._src.worker.program.state_serialization import DynamicState, iter_tensors


class SteppableOptimizer(ProbeTarget, Protocol):
    """The part of the ``TorchOptimizer`` interface that the distributed step uses."""

    @property
    def on_shards(self) -> bool: ...

    @property
    def gather_parameters(self) -> bool: ...


class TorchState(NamedTuple):
    """State of a wrapped torch optimizer.

    Attributes:
        steps: number of steps taken.
        held: a dict, empty before the first step. Afterward, ``lead`` holds the sizes of the leading dimensions that
            index workers; ``memories`` holds one optimizer snapshot per worker and matrix (a single snapshot when
            running on shards); and ``whole`` holds this worker's copy of the full parameters (only when gathered on a
            sharded mesh).
    """

    steps: int
    held: DynamicState


def count_state_bytes(state: TorchState) -> float:
    """Return the size in bytes of one worker's optimizer state, excluding scalar counters."""
    copies: int = math.prod(state.held.get("lead", ()))
    return sum(x.numel() * x.element_size() for x in iter_tensors(state.held) if x.ndim) / copies


async def _declare_work(worker: Worker, costs: Sequence[Work]) -> None:
    # Only elementwise kernels serve all parameters at once, as torch's foreach kernels do.
    for cost in merge_work(costs):
        scope = worker.scope and replace(worker.scope, is_batched=cost.kind == "elementwise")
        await worker.with_scope(scope).compute(
            cost.flops, memory_bytes=cost.memory_bytes, work=cost.kind, format=cost.format, kernels=cost.kernels
        )


async def run_on_shards(
    rule: SteppableOptimizer, stack: Stack, x: Tensor, grad: Tensor, state: TorchState, lr: float, worker: Worker
) -> tuple[Tensor, TorchState]:
    """Step this worker's rows of all stacked parameters as one tensor; return the new rows and state."""
    lead = _worker_dims(stack, state, x, grad)
    x, grad = (each.expand(*lead, *each.shape[len(lead) :]) for each in (x, grad))
    snapshot = _get_stack_snapshot(state, len(lead), x.shape) if state.steps else None
    result = _step(rule, stack, stack.title, x, grad, snapshot, state, lr, worker)
    copies = math.prod(lead)
    await _declare_work(worker, [cost.scale(1 / copies) for cost in result.costs])
    real = non_padding_mask(stack, x, worker)
    clean = map_snapshot_tensors(result.memory, lambda t: torch.where(real, t, 0) if t.shape == x.shape else t)
    held = DynamicState(lead=list(lead), memories=[clean], whole=None)
    return torch.where(real, result.x, 0), TorchState(state.steps + 1, held)


def eval_params_on_shards(
    rule: SteppableOptimizer, stack: Stack, x: Tensor, state: TorchState, worker: Worker
) -> Tensor:
    """Return this worker's rows of the eval-mode parameters, for an optimizer that runs on shards."""
    if not state.steps:
        return x
    lead = _worker_dims(stack, state, x)
    x = x.expand(*lead, *x.shape[len(lead) :])
    new = _in_eval_mode(rule, stack, stack.title, x, _get_stack_snapshot(state, len(lead), x.shape))
    return torch.where(non_padding_mask(stack, x, worker), new, 0)


async def run_gathered(
    rule: SteppableOptimizer, stack: Stack, x: Tensor, grad: Tensor, state: TorchState, lr: float, worker: Worker
) -> tuple[Tensor, TorchState]:
    """All-gather the gradients, step each full parameter separately, and return this worker's rows and state."""
    shards, dim, m = worker.mesh.shards, -len(stack.shape), stack.shape[0]
    grad = await shards.all_gather(grad, dim, part="gradient")
    cached = _get_cached_params(rule, stack, x, state, worker)
    whole = await shards.all_gather(x, dim, part="parameter", wire="params") if cached is None else cached
    lead = _worker_dims(stack, state, whole, grad)
    grad = grad.expand(*lead, *grad.shape[len(lead) :])
    whole = whole.expand(*lead, *whole.shape[len(lead) :])
    new, snapshots, costs = whole.clone(), [], list[Work]()
    for copy, worker_index in enumerate(itertools.product(*map(range, lead))):
        for i, name in enumerate(stack.names):
            index: Any = (*worker_index, i, slice(m))
            snapshot = _get_matrix_snapshot(state, worker_index, i, stack) if state.steps else None
            result = _step(rule, stack, name, whole[index], grad[index], snapshot, state, lr, worker)
            new[index] = result.x
            snapshots.append(result.memory)
            costs += () if copy else result.costs
    await _declare_work(worker, costs)
    rows = shards.share(new, dim)
    keeps = shards.size > 1 and not rule.gather_parameters
    if rule.gather_parameters and shards.size > 1:
        # The codec may have rounded the gathered parameters, so apply only the update to the exact local rows.
        rows = x + shards.share(new - whole, dim)
    held = DynamicState(lead=list(lead), memories=snapshots, whole=new if keeps else None)
    return rows, TorchState(state.steps + 1, held)


def eval_params_gathered(
    rule: SteppableOptimizer, stack: Stack, x: Tensor, state: TorchState, worker: Worker
) -> Tensor:
    """Return this worker's rows of the eval-mode parameters, for an optimizer that runs on gathered tensors.

    This needs no communication, because without ``gather_parameters`` every worker keeps the full parameters.
    """
    if not state.steps:
        return x
    cached = _get_cached_params(rule, stack, x, state, worker)
    whole = x if cached is None else cached
    lead = _worker_dims(stack, state, whole)
    whole = whole.expand(*lead, *whole.shape[len(lead) :])
    new = whole.clone()
    for worker_index in itertools.product(*map(range, lead)):
        for i, name in enumerate(stack.names):
            index: Any = (*worker_index, i, slice(stack.shape[0]))
            new[index] = _in_eval_mode(
                rule, stack, name, whole[index], _get_matrix_snapshot(state, worker_index, i, stack)
            )
    rows: Tensor = worker.mesh.shards.share(new, -len(stack.shape))
    return rows


def _get_cached_params(
    rule: SteppableOptimizer, stack: Stack, x: Tensor, state: TorchState, worker: Worker
) -> Tensor | None:
    """Return this worker's cached copy of the full parameters, or None if it has none.

    Raises:
        ProgramError: if the schedule has modified the parameters since the last step.
    """
    cached: Tensor | None = state.held["whole"] if state.steps else None
    if cached is None:
        return None
    local = worker.mesh.shards.share(cached, -len(stack.shape))
    # NaN (divergence) does not count as a modification. A dry run has no values to compare.
    if not (x.is_meta or torch.allclose(local, x, rtol=0, atol=0, equal_nan=True)):
        raise ProgramError(
            f"optimizer {rule.title}: the schedule modified {stack.title!r} since the last step, so this worker's "
            "copy of the other shards' rows is stale; expected optimizer.gather_parameters: true"
        )
    return cached


def _step(
    rule: SteppableOptimizer,
    stack: Stack,
    name: str,
    x: Tensor,
    grad: Tensor,
    memory: OptimizerSnapshot | None,
    state: TorchState,
    lr: float,
    worker: Worker,
) -> FunctionalStepResult:
    seed = stream(worker.seed, f"torch/{name}", step=state.steps).initial_seed()
    with _wrap_errors(f"{rule.title} failed on {name!r} in its step {state.steps + 1}"):
        return run_functional_step(
            lambda p: rule.make(p, stack.decay),
            x,
            grad,
            memory,
            lr=lr,
            made_with=rule.lr,
            draws=seed,
            by_number=rule.on_shards,
        )


def _in_eval_mode(rule: SteppableOptimizer, stack: Stack, name: str, x: Tensor, memory: OptimizerSnapshot) -> Tensor:
    with _wrap_errors(f"{rule.title} failed on {name!r} in its eval()"):
        return compute_eval_params(lambda p: rule.make(p, stack.decay), x, memory)


@contextmanager
def _wrap_errors(failed: str) -> Iterator[None]:
    """Re-raise any exception from the torch class as a ProgramError that includes the description ``failed``."""
    try:
        yield
    except Exception as error:  # third-party code can raise anything
        text = str(error).strip().partition("\n")[0]
        raise ProgramError(f"optimizer {failed}: {type(error).__name__}: {text}") from error


def _worker_dims(stack: Stack, state: TorchState, *tensors: Tensor) -> tuple[int, ...]:
    """Return the broadcast shape of the leading dimensions that index workers, over ``tensors`` and the state."""
    leads = [each.shape[: each.ndim - len(stack.shape) - 1] for each in tensors]
    return tuple(torch.broadcast_shapes(*leads, *([state.held["lead"]] if state.steps else [])))


def _get_stack_snapshot(state: TorchState, lead: int, shape: tuple[int, ...]) -> OptimizerSnapshot:
    """Return the optimizer snapshot of parameters that are stepped as one tensor, broadcast to ``shape``."""

    def expand(t: Tensor) -> Tensor:
        # Only tensors shaped like the parameters have the ``lead`` dimensions that index workers.
        alike = t.ndim == len(shape) and t.shape[lead:] == shape[lead:]
        return t.expand(shape).clone() if alike and t.shape != shape else t

    (memory,) = state.held["memories"]
    expanded: OptimizerSnapshot = map_snapshot_tensors(memory, expand)
    return expanded


def _get_matrix_snapshot(state: TorchState, worker_index: tuple[int, ...], i: int, stack: Stack) -> OptimizerSnapshot:
    """Return the optimizer snapshot of matrix ``i`` on the worker at ``worker_index``."""
    index = 0
    for at, size in zip(worker_index, state.held["lead"], strict=True):
        index = index * size + min(at, size - 1)  # workers with broadcast state share one snapshot
    snapshot: OptimizerSnapshot = state.held["memories"][index * len(stack.names) + i]
    return snapshot
