"""Speeds up the simulation by letting the execution engine batch or cache the work of many workers.

A worker *offers* work to the engine. The engine batches gradient computations and training steps, and caches calls on
meta tensors. If the engine declines, the worker does the work itself. An offer takes no simulated time and is not
recorded. Only runs such as federated or asynchronous training offer gradients; synchronous engines already share them.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, NamedTuple, cast

from simdist._src.worker.program.requests import Compute, Offer
from simdist._src.worker.program.suspend import issue_offer, issue_wave

if TYPE_CHECKING:
    from simdist._src.worker.program.objective import Objective, Params
    from simdist._src.worker.program.worker import Gradients, Worker


@dataclass(frozen=True, eq=False)
class UniformCall(Offer):
    """A request that the engine run ``function(**arguments)`` on meta tensors and cache the result for all workers."""

    function: Callable[..., Coroutine[Any, Any, Any]]
    arguments: dict[str, Any]


@dataclass(frozen=True, eq=False)
class GradientCall(Offer):
    """A worker's request that the engine compute its gradients. For speed, the engine vectorizes over many workers."""

    objective: Objective
    params: Params
    buffers: Params


@dataclass(frozen=True, eq=False)
class StepCall(GradientCall):
    """A worker's request that the engine run its training step. For speed, the engine vectorizes over many workers.

    The engine runs ``train(worker, state, step)``, which must do one forward and backward pass of the loss
    ``objective``. The unsharded parameters come from ``state``. Only shapes and dtypes are read from ``params``. Scalar
    tensors in ``state`` must be equal on all workers that request the same step. A worker may request each step only
    once.
    """

    train: Callable[..., Coroutine[Any, Any, Any]]
    state: Any
    step: int
    seed: int


@dataclass(frozen=True, eq=False)
class UnitChoice(Offer):
    """A request that all workers agree on an FSDP unit to gather. ``wanted`` is this worker's index of one, or None.

    The answer is the lowest index that any worker wants. Unless that is None, the engine records nothing until the next
    such request.
    """

    wanted: int | None


@dataclass(frozen=True, eq=False)
class SectionMark(Offer):
    """The start of a section of a step, or its end if ``record`` is given.

    At the end, the engine replaces the section's timing records by ``record``, and answers with those that it removed.
    """

    record: tuple[Any, ...] | None = None


class StepResult(NamedTuple):
    """One worker's result of a training step that the engine ran in a batch with other workers.

    ``state`` is the new training state. ``report`` has the metrics. ``waves`` lists the computations whose time the
    worker must still simulate. For example, ``[(a, b), (c,)]`` runs ``a`` and ``b`` concurrently, and then ``c``.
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


def uniform[AsyncFn: Callable[..., Coroutine[Any, Any, Any]]](function: AsyncFn) -> AsyncFn:
    """Decorate an async function so that a dry run (on meta tensors) executes it once instead of once per worker.

    The function must have a parameter ``worker`` and no side effects. It must communicate and compute identically for
    arguments of equal shapes. A call still runs on every worker if it reads the worker's rank or uses send or receive.
    The same holds if an argument besides ``self`` and ``worker`` contains anything but tensors and plain values.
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


async def can_choose_units() -> bool:
    """Wait for all workers, and return whether :func:`choose_unit` works here. Inside ``together``, it does not."""
    return await issue_offer(UnitChoice(None)) is not None


async def choose_unit(wanted: int | None) -> int | None:
    """Return the answer to a :class:`UnitChoice`."""
    answer = await issue_offer(UnitChoice(wanted))
    assert answer is not None
    return cast("int | None", answer[0])


async def begin_section() -> bool:
    """Begin a section (see :class:`SectionMark`), and return whether that works. Inside ``together``, it does not."""
    return await issue_offer(SectionMark()) is not None


async def end_section(record: tuple[Any, ...]) -> tuple[Any, ...]:
    """End the current section, which is timed as ``record``. Return the record of its own operations."""
    answer = await issue_offer(SectionMark(record))
    assert answer is not None
    return cast("tuple[Any, ...]", answer[0])


async def differentiate(worker: Worker, objective: Objective, params: Params, buffers: Params) -> Gradients:
    """Return this worker's gradients of the loss ``objective``. The engine may vectorize the work over many workers."""
    answer = await issue_offer(GradientCall(objective, params, buffers)) if worker.ops.offers_gradients else None
    return worker.ops.gradients(objective, params, buffers) if answer is None else cast("Gradients", answer[0])
