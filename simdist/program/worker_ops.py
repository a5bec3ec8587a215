"""The interface of the local operations that each execution engine provides for its workers."""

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
        """Return ``pack(gradients)``, the gradients as one tensor, or a lazy stand-in that a collective accepts.

        Args:
            use: The reduction that the value will enter, or ``"own"`` if per-worker values are needed. This hint lets a
                vectorized engine save time and memory by summing gradients as it computes them, and does not affect the
                result.
        """

    def loss(self) -> Any:
        """Return this worker's training loss, as a tensor or a lazy stand-in that a collective accepts.

        The dtype is at least float32. The loss is a vector if the objective also tracks which parameters were used.
        """

    def buffers(self) -> Params:
        """Return this worker's updated model buffers. Must be called after all calls to :meth:`packed`."""

    def release(self) -> None:
        """Allow the per-parameter gradients to be freed. No more flat buffers can be packed from them afterwards."""


class WorkerOps(ABC):
    """A worker's operations without communication, such as forward and backward, as each engine implements them."""

    #: Which work the program offers to the engine before doing it itself (see :mod:`simdist.program.offers`).
    offers_uniform_calls = offers_gradients = False
    #: A dry run's cache of results for transformer blocks of equal shapes. If None, every block and micro-batch runs.
    block_results: dict[Hashable, Any] | None = None

    @abstractmethod
    def each(self, make: Callable[[int], Tensor]) -> Tensor:
        """Return ``make(index)`` for this worker's index, or the stacked results if many workers run as one batch."""

    @abstractmethod
    def alike(self, x: Tensor) -> Tensor:
        """Mark ``x`` as identical on all workers; if workers are batched, prepend size-one replica and shard dims."""

    @abstractmethod
    def plain(self, params: Params) -> Params:
        """Remove the leading size-one replica and shard dimensions that shared tensors have if workers are batched."""

    @abstractmethod
    def own_bytes(self, x: Tensor) -> int:
        """Return the bytes of ``x`` that one worker holds, even if ``x`` stacks the tensors of many workers."""

    @abstractmethod
    def gradients(self, objective: Objective, params: Params, buffers: Params) -> Gradients:
        """Run forward and backward on the loss that ``objective`` specifies, and return the parameters' gradients.

        Args:
            params: Full parameters, including frozen ones.
            buffers: This worker's mutable model buffers. Empty for most models.
        """

    @abstractmethod
    def evaluate(self, judge: ValidationFn, params: Params, buffers: Params, batches: Sequence[Any]) -> Tensor:
        """Return one validation loss per batch: from ``judge`` for this worker's share of ``batches``, else zero.

        Summing the result over all workers gives every batch's loss, bitwise independent of the number of workers.

        Args:
            buffers: Model buffers, identical on all workers.
        """

    def with_stacked_loss(self, loss: StackedLossFn | None) -> WorkerOps:
        """Return a variant of this object that may validate several batches in one call of ``loss``, if given."""
        return self

    @abstractmethod
    def alone(self) -> WorkerOps:
        """Return a variant of this object for a worker that acts as the only one, such as a parameter server."""

    def with_batches_of(self, index: int) -> WorkerOps:
        """Return a variant of this object that computes gradients on the training batches of worker ``index``."""
        raise ProgramError("this engine cannot reassign batches; expected a schedule with uniform = False")

    def renumber(self, index: int, count: int) -> WorkerOps:
        """Return a variant of this object that acts as worker ``index`` of the ``count`` in one pipeline stage."""
        raise ProgramError("this engine cannot run pipeline stages; expected workers that are not in lockstep")

    def split_evaluation(self, rank: int, count: int) -> WorkerOps:
        """Return a variant of this object that validates the share of batches of ``rank`` among ``count`` ranks."""
        return self

    def lazily(self, function: Callable[..., Tensor], *operands: Tensor) -> Any:
        """Return ``function(*operands)``, or a lazy stand-in for it that can be passed to one collective.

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
        """Announce that ``x`` will enter the reduction ``use``; return ``x`` or a placeholder to pass in its place.

        The engine may sum ``x`` immediately, so that it does not hold every worker's value until the collective runs.

        Args:
            key: Distinguishes the values that a worker starts to reduce at the same time.
            owned: Whether the engine may overwrite ``x``.
        """
        return x

    def find_partial_sum(self, use: UsageHint, key: Hashable) -> Tensor | None:
        """Return a running sum of other workers' inputs to the upcoming reduction ``use``, or None if unavailable.

        To save a copy, the caller may add its own input to this sum and pass the sum to :meth:`start_reduction`.
        """
        return None

    def join_parts(self, parts: Sequence[Tensor], use: AllGather) -> Any:
        """Return a placeholder for the concatenated flat ``parts``, or None if the caller must concatenate them.

        The placeholder is valid only as the input of the all-gather ``use``, which then returns each rank's parts.
        """
        return None

    @abstractmethod
    def realize(self, x: Any) -> Tensor:
        """Return the tensor that a lazy value, such as a loss or gradient buffer, stands for, or a tensor as is."""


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
