"""Speeds up the simulation by letting a worker ask the execution engine to do work once for many workers.

The work is a forward and backward pass, a whole training step, or a function call on meta tensors. Such a request (an
*offer*) takes no simulated time and is not recorded. If the engine declines, the worker does the work itself. Offers
are made only when workers can run different operations, as in federated or asynchronous training; engines for
synchronous runs already share such work.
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
    """A request to the engine to run ``function(**arguments)`` on meta tensors once, and reuse it for other workers."""

    function: Callable[..., Coroutine[Any, Any, Any]]
    arguments: dict[str, Any]


@dataclass(frozen=True, eq=False)
class GradientCall(Offer):
    """A request to the engine to compute one worker's gradients in a batch with other workers', to simulate faster."""

    objective: Objective
    params: Params
    buffers: Params


@dataclass(frozen=True, eq=False)
class StepCall(GradientCall):
    """A request to the engine to run one worker's training step in a batch with other workers', to simulate faster.

    The engine runs ``train(worker, state, step)``, which must do one forward and backward pass of the loss
    ``objective`` on the unsharded parameters in ``state``. ``params`` only tells the engine their shapes and dtypes.
    Scalar tensors in ``state`` must be equal on all workers that request the same step. A worker may make this request
    at most once per training step.
    """

    train: Callable[..., Coroutine[Any, Any, Any]]
    state: Any
    step: int
    seed: int


class StepResult(NamedTuple):
    """One worker's result of a training step that the engine ran in a batch with other workers.

    ``state`` is the new training state and ``report`` the metrics. The worker must still simulate the time of the
    computations in ``waves``. The tuples run one after another, and the computations within a tuple run concurrently.
    """

    state: Any
    report: dict[str, Any]
    waves: Sequence[tuple[Compute, ...]]


async def offer_step(call: StepCall) -> tuple[Any, dict[str, Any]] | None:
    """Ask the engine to run the training step ``call`` in a batch with other workers' steps, to simulate faster.

    Returns (new training state, metrics), or None if the engine declines and the caller must run the step itself.
    """
    if (answer := await issue_offer(call)) is None:
        return None
    state, report, waves = answer[0]
    for wave in waves:
        await issue_wave(wave)
    return state, dict(report)


def uniform(function: AsyncFn) -> AsyncFn:
    """Decorate an async function so that a dry run (on meta tensors) executes it once instead of once per worker.

    The function must have a parameter ``worker`` and no side effects, and must communicate and compute identically for
    arguments of equal shapes. A call is not shared if it reads the worker's index or ranks, sends or receives a
    message, or has an argument other than ``self`` that is not made of tensors and plain values.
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
    """Return this worker's gradients of the loss ``objective``, which may be computed in a batch with others'."""
    answer = await issue_offer(GradientCall(objective, params, buffers)) if worker.ops.offers_gradients else None
    return worker.ops.gradients(objective, params, buffers) if answer is None else cast("Gradients", answer[0])
