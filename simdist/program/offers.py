"""Work that a worker offers to its engine, which may do it once, or in one batch, for many workers.

An offer is not a request: it takes no simulated time and is not recorded. If the engine declines it, the worker does
the work itself. Only workers that do not run in lockstep make offers, because lockstep engines already share such work.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, TypeVar, cast

from simdist.program.requests import Offer
from simdist.program.suspend import issue_offer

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


def uniform(function: AsyncFn) -> AsyncFn:
    """Mark an async function that issues the same requests on all workers whose arguments have the same shapes.

    A dry run then executes it once and reuses its requests and its result for the other workers. The function must
    have a parameter ``worker`` and no side effects. A call is not shared if it reads the worker's index or ranks, sends
    or receives a message, or has an argument other than ``self`` that is not made of tensors and plain values.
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
