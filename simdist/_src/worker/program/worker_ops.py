"""Interfaces for a simulated worker's local work, such as computing gradients, which each engine implements."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Hashable, Sequence
from typing import TYPE_CHECKING, Any, Literal, Protocol, TypeAlias, TypeVar, cast

from simdist._src.base.errors import ProgramError
from simdist._src.worker.program.requests import AllGather, Reduce, ReduceScatter

if TYPE_CHECKING:  # Code that only analyzes bytes and timing should not have to import torch.
    from torch import Tensor

    from simdist._src.worker.program.objective import Objective, Params, StackedLossFn, ValidationFn

T = TypeVar("T")
PackFn: TypeAlias = "Callable[[Params], Tensor]"
#: Hint for how a value will be consumed: by this reduction (with its tensor omitted), by each worker individually
#: (``"own"``), or unknown (None).
UsageHint: TypeAlias = Reduce | ReduceScatter | Literal["own"] | None


class Gradients(Protocol):
    """The gradients, loss and model buffers from one worker's backward pass, which may be computed lazily."""

    def packed(self, pack: PackFn, use: UsageHint = None) -> Any:
        """Return the gradients flattened into one tensor by ``pack``, or a lazy tensor to pass to a collective.

        ``use`` is an optional hint. Pass the upcoming ``Reduce`` or ``ReduceScatter``, so that the simulator can save
        memory by summing the ranks' gradients early. Pass ``"own"`` if each rank needs its own gradients.
        """

    def expect_averages(self, requests: Sequence[Reduce]) -> None:
        """Promise that all gradients, once summed over shards, enter nothing but the means over replicas ``requests``.

        The simulator may then give every replica the mean of those sums in place of its own.
        """

    def loss(self) -> Any:
        """Return this worker's training loss in at least float32, possibly as a lazy tensor to pass to a collective.

        If ``Objective.tracked_params`` lists possibly unused parameters, the result is a vector. For example,
        ``[loss, 1, 0]`` means that only the first of two listed parameters got a gradient.
        """

    def buffers(self) -> Params:
        """Return the model buffers that forward updated. Call it after reading all gradients with :meth:`packed`."""

    def release(self) -> None:
        """Free the per-parameter gradients to save memory. They can then no longer be read with :meth:`packed`."""


class EagerGradients:
    """One worker's gradients, loss and updated buffers, computed immediately rather than lazily."""

    def __init__(self, gradients: Params, loss: Tensor, buffers: Params) -> None:
        self._gradients = gradients
        self._loss = loss
        self._buffers = buffers

    def packed(self, pack: PackFn, use: UsageHint = None) -> Tensor:
        return pack(self._gradients)

    def expect_averages(self, requests: Sequence[Reduce]) -> None:
        """Do nothing, since the gradients are already computed."""

    def loss(self) -> Tensor:
        return self._loss

    def buffers(self) -> Params:
        return self._buffers

    def release(self) -> None:
        self._gradients.clear()


class WorkerOps(ABC):
    """Interface for a simulated rank's operations that need no communication, such as forward and backward."""

    #: Which work a worker first asks the engine to share among workers (see :mod:`simdist.program.offers`).
    offers_uniform_calls = offers_gradients = False
    #: Whether the passes may send whole stacks (see :mod:`simdist._src.training.parallelism.whole_stacks`).
    sends_whole_stacks = False
    #: A dry run's cache of results for transformer blocks of equal shapes. If None, every block and micro-batch runs.
    block_results: dict[Hashable, Any] | None = None

    @abstractmethod
    def each(self, make: Callable[[int], Tensor]) -> Tensor:
        """Return a tensor that differs by worker: ``make(rank)``, called with the global rank.

        One object may simulate many ranks at once. Their tensors are then stacked as ``[replicas, shards, ...]``.
        """

    @abstractmethod
    def alike(self, x: Tensor) -> Tensor:
        """Make ``x``, which is equal on all ranks, broadcastable against per-rank tensors.

        Returns ``x[None, None]`` if the simulator stacks all ranks' tensors as ``[replicas, shards, ...]``, else ``x``.
        """

    @abstractmethod
    def plain(self, params: Params) -> Params:
        """Return ``params``, which must be equal on all workers, in the shapes that the model uses.

        The simulator may store a parameter as ``[1, 1, *shape]`` to broadcast over ranks. The result has ``shape``.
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
        """Return this object or a copy that validates many batches per call of the function ``loss``, if given."""
        return self

    @abstractmethod
    def alone(self) -> WorkerOps:
        """Return a version of this object that runs forward, backward and validation as if the world size were 1."""

    def with_batches_of(self, index: int) -> WorkerOps:
        """Return a ``WorkerOps`` that computes gradients on the training batches of worker ``index``, not its own."""
        raise ProgramError("this engine cannot reassign batches; expected a schedule with uniform = False")

    def renumber(self, index: int, count: int) -> WorkerOps:
        """Return a copy of this object that acts as rank ``index`` of its pipeline stage's ``count`` ranks."""
        raise ProgramError("this engine cannot run pipeline stages; expected workers that are not in lockstep")

    def split_evaluation(self, rank: int, count: int) -> WorkerOps:
        """Return a ``WorkerOps`` that evaluates only the validation batches ``batches[rank::count]``."""
        return self

    def locate_ranks(self, axis: str) -> tuple[int, range]:
        """Return the tensor dim along which workers of the mesh ``axis`` are stacked, and their group ranks."""
        raise ProgramError("this engine does not stack workers; expected the use of the axis's index")

    def lazily(self, function: Callable[..., Tensor], *operands: Tensor) -> Any:
        """Return ``function(*operands)``, possibly as a lazy tensor that can be passed to one collective.

        To save memory, the collective then calls ``function`` for a few ranks at a time. Operands may stack many ranks
        as ``[replicas, shards, ...]``, so ``function`` must use negative ``dim`` arguments. The operands must be
        broadcastable in those two dimensions.
        """
        return function(*operands)

    def apply_shared(self, function: Callable[[Tensor], T], x: Tensor) -> T:
        """Return ``function(x)`` for a collective's output ``x``. Ranks simulated in one process may share the result.

        The result is read-only and is cached by ``x`` alone. All calls with the same ``x`` must compute the same value.
        """
        return function(x)

    def start_reduction(self, x: Any, use: UsageHint, key: Hashable, owned: bool = False) -> Any:
        """Accumulate ``x`` into the sum of an upcoming all-reduce or reduce-scatter, so that ``x`` can be freed early.

        The argument ``use`` describes that collective, and ``key`` tells concurrent collectives apart. ``owned`` allows
        overwriting ``x``. Returns the input for the collective: a placeholder, or ``x`` if nothing was accumulated.
        """
        return x

    def find_partial_sum(self, use: UsageHint, key: Hashable) -> Tensor | None:
        """Return a partial sum of lower ranks' inputs to an upcoming reduction, or None if no reusable sum exists yet.

        To save a copy, add this rank's input in place. Then pass the sum to :meth:`start_reduction` with the same
        ``use`` (the description of the collective) and ``key`` (which tells concurrent collectives apart).
        """
        return None

    def join_parts(self, parts: Sequence[Tensor], use: AllGather) -> Any:
        """Return a placeholder for ``torch.cat(parts)`` to pass to the all-gather ``use``, which avoids the copy.

        The all-gather then returns each rank's list of parts. Returns None if the caller must concatenate them itself.
        """
        return None

    @abstractmethod
    def realize(self, x: Any) -> Tensor:
        """Materialize the lazily computed loss or gradient ``x``. If ``x`` is already a tensor, return ``x``."""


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
