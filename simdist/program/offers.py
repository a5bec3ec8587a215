"""Work that a worker offers to the engine that executes it, which may do it once, or in one batch, for many workers.

Unlike a collective or a simulated computation, an offer takes no simulated time and is not recorded. If the engine
declines it, the worker does the work itself. Only workers that advance independently make offers, because engines that
advance all workers together already share such work.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar, cast

from simdist.program.requests import Compute, Offer
from simdist.program.suspend import issue_offer, issue_wave

if TYPE_CHECKING:
    from simdist.program.objective import Objective, Params
    from simdist.program.worker import Gradients, Worker

AsyncFn = TypeVar("AsyncFn", bound=Callable[..., Coroutine[Any, Any, Any]])


@dataclass(frozen=True, eq=False)
class UniformCall(Offer):
    """A call, with arguments by name, that a run on meta tensors may execute once and reuse for other workers."""

    function: Callable[..., Coroutine[Any, Any, Any]]
    arguments: dict[str, Any]


@dataclass(frozen=True, eq=False)
class GradientCall(Offer):
    """A worker's forward and backward pass, offered to the execution engine to batch with those of other workers."""

    objective: Objective
    params: Params
    buffers: Params


@dataclass(frozen=True, eq=False)
class StepCall(GradientCall):
    """A training step ``train(worker, state, step)``, offered to the execution engine to batch with other workers'.

    The worker must be a whole replica, and the step one pass of ``objective``. Scalar tensors in ``state`` must be
    equal on all workers that offer the same step. A worker offers at most one step. The parameters come from ``state``;
    only the shapes and dtypes of ``params`` matter.
    """

    train: Callable[..., Coroutine[Any, Any, Any]]
    state: Any
    step: int
    seed: int


class StepResult(NamedTuple):
    """One worker's result of a batched training step: new state, metrics, and the computations still to be timed."""

    state: Any
    report: dict[str, Any]
    waves: Sequence[tuple[Compute, ...]]


async def offer_step(call: StepCall) -> tuple[Any, dict[str, Any]] | None:
    """Ask the engine to batch a training step with other workers'; return the new state and metrics, or else None."""
    if (answer := await issue_offer(call)) is None:
        return None
    state, report, waves = answer[0]
    for wave in waves:
        await issue_wave(wave)
    return state, dict(report)


def uniform(function: AsyncFn) -> AsyncFn:
    """Mark an async function that communicates and computes alike on all workers whose arguments have equal shapes.

    A dry run (on meta tensors) then executes the function once and reuses its operations and result for the other
    workers. The function must have a parameter ``worker`` and no side effects. A call is not shared if it reads the
    worker's index or ranks, sends or receives a message, or has an argument other than ``self`` that is not made of
    tensors and plain values.
    """
    names = list(inspect.signature(function).parameters)
    position = names.index("worker")

    async def offer_call(args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        answer = await issue_offer(UniformCall(function, {**dict(zip(names, args, strict=False)), **kwargs}))
        return await function(*args, **kwargs) if answer is None else answer[0]

    @functools.wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        worker = args[position] if position < len(args) else kwargs["worker"]
        return offer_call(args, kwargs) if worker.ops.offers_uniform_calls else function(*args, **kwargs)

    return cast("AsyncFn", call)


async def differentiate(worker: Worker, objective: Objective, params: Params, buffers: Params) -> Gradients:
    """Run forward and backward on the loss ``objective`` and return the gradients, possibly batched across workers."""
    answer = await issue_offer(GradientCall(objective, params, buffers)) if worker.ops.offers_gradients else None
    return worker.ops.gradients(objective, params, buffers) if answer is None else cast("Gradients", answer[0])
