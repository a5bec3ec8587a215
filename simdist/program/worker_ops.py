"""Interfaces for a simulated worker's local work, such as computing gradients, which each engine implements."""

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
    """The gradients, loss and model buffers from one worker's backward pass, which may be computed lazily."""

    def packed(self, pack: PackFn, use: UsageHint = None) -> Any:
        """Return the gradients flattened into one tensor by ``pack``.

        An engine that batches workers returns a lazy placeholder instead, to pass to a collective. ``use`` is only a
        hint, with which such an engine saves memory by summing gradients as it computes them. Pass the ``Reduce`` or
        ``ReduceScatter`` object that describes the upcoming collective, or ``"own"`` if per-worker values are needed.
        """

    def loss(self) -> Any:
        """Return this worker's training loss, in at least float32.

        An engine that batches workers returns a lazy placeholder instead, to pass to a collective. If the objective has
        ``tracked_params``, the value is a vector: the loss, then 1 or 0 for whether each of those got a gradient.
        """

    def buffers(self) -> Params:
        """Return the model buffers that forward updated. Call it after reading all gradients with :meth:`packed`."""

    def release(self) -> None:
        """Free the per-parameter gradients to save memory. They can then no longer be read with :meth:`packed`."""


class WorkerOps(ABC):
    """Interface for a simulated rank's operations that need no communication, such as forward and backward."""

    #: Which work a worker first asks the engine to share among workers (see :mod:`simdist.program.offers`).
    offers_uniform_calls = offers_gradients = False
    #: A dry run's cache of results for transformer blocks of equal shapes. If None, every block and micro-batch runs.
    block_results: dict[Hashable, Any] | None = None

    @abstractmethod
    def each(self, make: Callable[[int], Tensor]) -> Tensor:
        """Return a tensor that differs by worker: ``make(rank)``, called with this worker's global rank.

        If many workers run as one batch, their tensors are stacked as ``[replicas, shards, ...]``.
        """

    @abstractmethod
    def alike(self, x: Tensor) -> Tensor:
        """Convert ``x``, a tensor that is equal on all workers, to the engine's layout for per-worker tensors.

        If workers run as one batch, this prepends replica and shard dimensions of size one. Otherwise it returns ``x``.
        """

    @abstractmethod
    def plain(self, params: Params) -> Params:
        """Return ``params``, which must be equal on all workers, in the shapes that the model uses.

        An engine that stacks all workers into one tensor stores them as ``[1, 1, *shape]``; this drops the two ones.
        """

    @abstractmethod
    def own_bytes(self, x: Tensor) -> int:
        """Return the bytes of ``x`` that one worker holds, even if ``x`` stacks the tensors of many workers."""

    @abstractmethod
    def gradients(self, objective: Objective, params: Params, buffers: Params) -> Gradients:
        """Run forward and backward on the loss that ``objective`` specifies, and return the parameters' gradients.

        ``params`` are the unsharded parameters, including frozen ones, and ``buffers`` this worker's model buffers.
        """

    @abstractmethod
    def evaluate(self, judge: ValidationFn, params: Params, buffers: Params, batches: Sequence[Any]) -> Tensor:
        """Evaluate this worker's share of the validation ``batches`` with ``judge(params, buffers, batch) -> loss``.

        Returns one loss per batch, with zeros for other workers' batches, so a sum over all workers gives every loss
        exactly. ``buffers`` must be identical on all workers.
        """

    def with_stacked_loss(self, loss: StackedLossFn | None) -> WorkerOps:
        """Return a ``WorkerOps`` that may speed up validation with ``loss``, which evaluates many batches at once."""
        return self

    @abstractmethod
    def alone(self) -> WorkerOps:
        """Return a ``WorkerOps`` for a worker that acts as if the world size were 1, such as a parameter server."""

    def with_batches_of(self, index: int) -> WorkerOps:
        """Return a ``WorkerOps`` that computes gradients on the training batches of worker ``index``, not its own."""
        raise ProgramError("this engine cannot reassign batches; expected a schedule with uniform = False")

    def renumber(self, index: int, count: int) -> WorkerOps:
        """Return a copy of this object that acts as rank ``index`` of its pipeline stage's ``count`` ranks."""
        raise ProgramError("this engine cannot run pipeline stages; expected workers that are not in lockstep")

    def split_evaluation(self, rank: int, count: int) -> WorkerOps:
        """Return a ``WorkerOps`` that evaluates only the validation batches ``batches[rank::count]``."""
        return self

    def lazily(self, function: Callable[..., Tensor], *operands: Tensor) -> Any:
        """Return ``function(*operands)``, or a lazy placeholder for it that can be passed to one collective.

        This saves memory: an engine that batches workers evaluates it for a few workers at a time, when the collective
        runs. ``function`` must address dimensions by negative indices only. The operands' leading replica and shard
        dimensions, if any, must match or have size one.
        """
        return function(*operands)

    def apply_shared(self, function: Callable[[Tensor], T], x: Tensor) -> T:
        """Return ``function(x)`` for a collective's output ``x``; the workers of a process may share one evaluation.

        The result is read-only. All workers must pass equivalent functions, and only one function for each ``x``.
        """
        return function(x)

    def start_reduction(self, x: Any, use: UsageHint, key: Hashable, owned: bool = False) -> Any:
        """Add ``x`` early to the upcoming all-reduce or reduce-scatter ``use``, so that ``x`` can be freed sooner.

        Returns the value to pass to that collective: a placeholder, or ``x`` if the engine does not sum early. ``key``
        tells a worker's concurrent reductions apart, and ``owned`` allows the engine to overwrite ``x``.
        """
        return x

    def find_partial_sum(self, use: UsageHint, key: Hashable) -> Tensor | None:
        """Return a running sum of other workers' inputs to the upcoming reduction ``use``, or None if unavailable.

        To save a copy, the caller may add its own input in place and pass the sum to :meth:`start_reduction`, with the
        same ``key``, which identifies the reduction.
        """
        return None

    def join_parts(self, parts: Sequence[Tensor], use: AllGather) -> Any:
        """Return a placeholder for ``torch.cat(parts)`` to pass to the all-gather ``use``, which avoids the copy.

        The all-gather then returns each rank's list of parts. Returns None if the caller must concatenate them itself.
        """
        return None

    @abstractmethod
    def realize(self, x: Any) -> Tensor:
        """Compute and return the tensor behind a lazily evaluated loss or gradient ``x``; return a tensor unchanged."""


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
