"""Work that a worker offers to its engine, which may do it once, or in one batch, for many workers.

Unlike a request, such as a collective, an offer takes no simulated time and is not recorded. If the engine declines it,
the worker does the work itself. Only workers that do not run in lockstep make offers, because lockstep engines already
share such work.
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
    """A call of a function that is marked with :func:`uniform`, with all arguments by name."""

    function: Callable[..., Coroutine[Any, Any, Any]]
    arguments: dict[str, Any]


@dataclass(frozen=True, eq=False)
class GradientCall(Offer):
    """A forward and backward pass, with the arguments of :meth:`simdist.program.worker.WorkerOps.gradients`."""

    objective: Objective
    params: Params
    buffers: Params


@dataclass(frozen=True, eq=False)
class StepCall(GradientCall):
    """The training step ``train(worker, state, step)`` of a single-worker replica, with one pass of ``objective``.

    Scalar tensors in ``state`` must be equal on all workers that offer the same step. A worker offers at most one step.
    The parameters come from ``state``; only the shapes and dtypes of ``params`` matter.
    """

    train: Callable[..., Coroutine[Any, Any, Any]]
    state: Any
    step: int
    seed: int


class StepResult(NamedTuple):
    """The state and report of a :class:`StepCall`, and the compute requests that the step issued."""

    state: Any
    report: dict[str, Any]
    waves: Sequence[tuple[Compute, ...]]


async def offer_step(call: StepCall) -> tuple[Any, dict[str, Any]] | None:
    """Offer a step for batching with other workers; return its state and report, or None if the engine declines."""
    if (answer := await issue_offer(call)) is None:
        return None
    state, report, waves = answer[0]
    for wave in waves:
        await issue_wave(wave)
    return state, dict(report)


def uniform(function: AsyncFn) -> AsyncFn:
    """Mark an async function that issues the same requests on all workers whose arguments have the same shapes.

    A dry run (on meta tensors) then executes the function once and reuses its requests and result for the other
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
    """Return ``worker.ops.gradients(objective, params, buffers)``, which the engine may batch with other workers'."""
    answer = await issue_offer(GradientCall(objective, params, buffers)) if worker.ops.offers_gradients else None
    return worker.ops.gradients(objective, params, buffers) if answer is None else cast("Gradients", answer[0])
