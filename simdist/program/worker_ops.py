"""The interface of the local operations that each engine provides for its workers."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Hashable, Sequence
from typing import TYPE_CHECKING, Any, Literal, Protocol, TypeAlias, TypeVar, cast

from simdist.errors import ProgramError
from simdist.program.requests import AllGather, Reduce, ReduceScatter

if TYPE_CHECKING:  # Code that only analyzes bytes and timing should not have to import torch.
    from torch import Tensor

    from simdist.program.objective import Objective, Params, StackedLossFn, ValidationFn

T = TypeVar("T")
PackFn: TypeAlias = "Callable[[Params], Tensor]"
#: Hint for how a value will be consumed: by this reduction (with its tensor omitted), by each worker individually
#: (``"own"``), or unknown (None).
UsageHint: TypeAlias = Reduce | ReduceScatter | Literal["own"] | None


class Gradients(Protocol):
    """A worker's gradients. An engine that vectorizes workers computes them lazily, when they are reduced."""

    def packed(self, pack: PackFn, use: UsageHint = None) -> Any:
        """Return ``pack(gradients)`` as a possibly deferred value that can be passed to a collective.

        Args:
            use: The reduction that the value will enter, or ``"own"`` if per-worker values are needed. This hint lets a
                vectorized engine save time and memory by summing gradients as it computes them, and does not affect the
                result.
        """

    def loss(self) -> Any:
        """Return this worker's training loss as a possibly deferred value that can be passed to a collective.

        The dtype is at least float32. The loss is a vector if the objective also tracks which parameters were used.
        """

    def buffers(self) -> Params:
        """Return this worker's updated model buffers. Must be called after all calls to :meth:`packed`."""

    def release(self) -> None:
        """Allow the engine to free the unpacked gradients. :meth:`packed` must not be called afterwards."""


class WorkerOps(ABC):
    """The engine-specific local operations behind a :class:`Worker`. None of them suspends the program."""

    #: Which work the program offers to the engine before doing it itself (see :mod:`simdist.program.offers`).
    offers_uniform_calls = offers_gradients = False
    #: A dry run's cache of results for transformer blocks of equal shapes. If None, every block and micro-batch runs.
    block_results: dict[Hashable, Any] | None = None

    @abstractmethod
    def each(self, make: Callable[[int], Tensor]) -> Tensor:
        """Return ``make(index)`` for this worker's index, or the stacked results if the handle is for many workers."""

    @abstractmethod
    def alike(self, x: Tensor) -> Tensor:
        """Mark ``x`` as identical on all workers; vectorized engines prepend size-one replica and shard dims."""

    @abstractmethod
    def plain(self, params: Params) -> Params:
        """Remove the size-one replica and shard dimensions that :meth:`alike` adds on a vectorized engine."""

    @abstractmethod
    def own_bytes(self, x: Tensor) -> int:
        """Return the size of ``x`` in bytes per worker."""

    @abstractmethod
    def gradients(self, objective: Objective, params: Params, buffers: Params) -> Gradients:
        """Return the gradients of ``objective`` with respect to its trainable parameters.

        Args:
            params: Full parameters, including frozen ones.
            buffers: This worker's mutable model buffers. Empty for most models.
        """

    @abstractmethod
    def evaluate(self, judge: ValidationFn, params: Params, buffers: Params, batches: Sequence[Any]) -> Tensor:
        """Evaluate this worker's share of ``batches`` and return one loss per batch, zero for the other batches.

        Summing the result over all workers gives every batch's loss, bitwise independent of the number of workers.

        Args:
            buffers: Model buffers, identical on all workers.
        """

    def with_stacked_loss(self, loss: StackedLossFn | None) -> WorkerOps:
        """Return operations whose :meth:`evaluate` may compute several batches at once with ``loss``, if given."""
        return self

    @abstractmethod
    def alone(self) -> WorkerOps:
        """Return the operations for a single-worker mesh (see :meth:`Worker.alone`)."""

    def with_batches_of(self, index: int) -> WorkerOps:
        """Return operations whose :meth:`gradients` use the batches of worker ``index``."""
        raise ProgramError("this engine cannot reassign batches; expected a schedule with uniform = False")

    def renumber(self, index: int, count: int) -> WorkerOps:
        """Return the operations of worker ``index`` among ``count`` (see :meth:`Worker.within_stage`)."""
        raise ProgramError("this engine cannot run pipeline stages; expected workers that are not in lockstep")

    def split_evaluation(self, rank: int, count: int) -> WorkerOps:
        """Return operations whose :meth:`evaluate` acts as ``rank`` of ``count`` ranks (see :meth:`Worker.among`)."""
        return self

    def lazily(self, function: Callable[..., Tensor], *operands: Tensor) -> Any:
        """Return ``function(*operands)`` as a possibly deferred value that can be passed to one collective.

        A vectorized engine evaluates it for a few workers at a time when the collective executes, because the data that
        all workers send can be much larger than their state.

        Args:
            function: Must address dimensions by negative indices only.
            operands: This worker's tensors. Their leading replica and shard dimensions, if any, must match or have size
                one.
        """
        return function(*operands)

    def apply_shared(self, function: Callable[[Tensor], T], x: Tensor) -> T:
        """Return ``function(x)`` for the output ``x`` of a collective; local ranks may share one read-only result.

        All workers must pass equivalent functions, and must not call this method on ``x`` with a second function.
        """
        return function(x)

    def start_reduction(self, x: Any, use: UsageHint, key: Hashable, owned: bool = False) -> Any:
        """Return a placeholder for ``x`` that is valid only as the input of ``use``, if ``use`` is a reduction.

        The engine may sum ``x`` immediately, so that it does not hold every worker's value until the request is issued.

        Args:
            key: Distinguishes the values that a worker starts to reduce at the same time.
            owned: Whether the engine may overwrite ``x``.
        """
        return x

    def find_partial_sum(self, use: UsageHint, key: Hashable) -> Tensor | None:
        """Return the running sum to which :meth:`start_reduction` would add an ``owned`` value as it is, or None.

        The caller may add its value to this sum piece by piece, and pass the sum to :meth:`start_reduction` instead.
        """
        return None

    def join_parts(self, parts: Sequence[Tensor], use: AllGather) -> Any:
        """Return a placeholder for the concatenated flat ``parts``, or None if the caller must concatenate them.

        The placeholder is valid only as the input of the all-gather ``use``, which then returns each rank's parts.
        """
        return None

    @abstractmethod
    def realize(self, x: Any) -> Tensor:
        """Materialize a deferred value. A tensor is returned unchanged."""


class SingleWorkerOps(WorkerOps):
    """Base class for local operations on a single worker's tensors, as opposed to tensors that stack many workers."""

    def alike(self, x: Tensor) -> Tensor:
        return x

    def plain(self, params: Params) -> Params:
        return params

    def own_bytes(self, x: Tensor) -> int:
        return x.numel() * x.element_size()

    def realize(self, x: Any) -> Tensor:
        return cast("Tensor", x)
