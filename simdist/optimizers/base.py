"""Base class of the functional optimizers.

``init`` creates a state, and ``update`` maps (parameters, gradient, state) to new parameters and a new state.

An optimizer updates a *stack* of same-shape parameters at once, so that one collective and one batched kernel serve
many matrices. Each matrix in a stack can also be assigned to an *owner*, the one worker that processes it as a whole
(worker j orthonormalizes matrix j, as in microsoft/dion).
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Annotated, Any, ClassVar, NamedTuple, Protocol, TypeAlias

import torch
from pydantic import AfterValidator
from torch import Tensor

from simdist.linalg.meta_tensor_branching import Decide
from simdist.optimizers.moments import USUAL_MOMENTS, AdamSettings, MomentOrder, MomentTransform, average_stacked_moment
from simdist.optimizers.pending_step import PendingStep
from simdist.optimizers.stack import Stack as Stack
from simdist.optimizers.tensor_slices import TensorForm
from simdist.program import MeshShape, Worker, together
from simdist.program.state_layout import StateLayout
from simdist.program.state_serialization import iter_tensors
from simdist.program.step_pattern import StepPattern
from simdist.registry import Registry
from simdist.settings import Fraction, NonNegativeFloat, PositiveFloat, Settings


def _below_one(value: float) -> float:
    if value >= 1:
        raise ValueError(f"got {value!r}; expected a number that is at least 0 and less than 1")
    return value


#: Decay rate of a moving average or sum, in [0, 1); 0 keeps no history.
Decay = Annotated[Fraction, AfterValidator(_below_one)]

#: Optimizer state by parameter name and field, unsharded and without the stack dimension.
ParameterStates: TypeAlias = dict[str, dict[str, Tensor]]


class StepInputs(NamedTuple):
    """The inputs of an optimizer step on one stack of same-shape parameters: weights ``x``, gradient and state."""

    stack: Stack
    x: Tensor
    grad: Tensor
    state: Any


class Closure(Protocol):
    """An optimizer's access to the loss, averaged over the workers that train together. Calls cost time and bytes."""

    async def average_loss(self) -> Tensor:
        """Return the loss before the update, averaged over workers by one scalar all-reduce per mesh axis."""

    async def multiply_hessian(
        self, make: Callable[[str, tuple[int, ...]], Tensor]
    ) -> dict[Stack, tuple[Tensor, Tensor]]:
        """Return this worker's shards of a vector z and of the Hessian-vector product Hz, by stack of parameters.

        Hz is reduced over workers like a gradient.

        Args:
            make: returns the part of z for a parameter's name and unsharded shape, the same on all workers.
        """


class Rule(Settings, ABC):
    """Base class for optimizers; its fields are the hyperparameters.

    An optimizer receives this worker's rows of a :class:`Stack` (a batch of same-shape parameters): tensors of shape
    ``[..., parameters, rows, cols]``, or ``[..., parameters, rows]`` for vectors. Any leading dimensions index workers
    that are simulated together.

    Attributes:
        lr: learning rate; ``lr_schedule`` scales it at each step.
        weight_decay: decoupled weight decay, ``(1 - lr wd) x``, applied only to hidden-layer weight matrices. Defaults
            to 0 for every optimizer, regardless of the reference implementation (docs/catalogue.md).
    """

    name: str
    lr: PositiveFloat
    weight_decay: NonNegativeFloat = 0.0

    #: Whether the update is elementwise, so that it runs on shards without communication.
    elementwise: ClassVar[bool] = False
    #: FLOPs per parameter element, excluding compute that the optimizer records itself (see
    #: :mod:`simdist.optimizers.cost_accounting`).
    operations: ClassVar[float] = 0.0
    #: Whether the optimizer works on matrices, and so treats a parameter with more than two dimensions as a batch of
    #: matrices (such as experts).
    by_matrix: ClassVar[bool] = False
    #: Whether message sizes or compute costs depend on tensor values, and so differ between independent replicas.
    adapts_costs: ClassVar[bool] = False
    #: Whether the step size starts tiny and grows with the distance from a stored copy of the initial parameters.
    keeps_origin: ClassVar[bool] = False
    #: Whether the update needs the loss or its Hessian, in which case :meth:`prepare_with_closure` is called.
    needs_closure: ClassVar[bool] = False
    #: Whether :meth:`update` never modifies its inputs, so that they need no copy. A user's subclass must set this
    #: itself, or it receives copies.
    leaves_inputs_unchanged: ClassVar[bool] = True

    @classmethod
    def to_plan(cls, given: Collection[str]) -> dict[str, Any]:
        """Return dry-run defaults (``simdist plan``) for settings that the user omitted.

        The learning rate is a placeholder, since it affects neither bytes nor time. Subclasses add typical values for
        settings that do affect them, and the dry run reports those values.

        Args:
            given: names of the settings that the user specified.
        """
        lr = cls.model_fields["lr"]
        return {"lr": 1e-3} if lr.is_required() and "lr" not in given else {}

    @property
    def matrix_decay(self) -> float:
        """Weight decay of hidden-layer weight matrices that have no per-parameter override."""
        return self.weight_decay

    @property
    def cycle(self) -> int:
        """Period, in steps, of the optimizer's communication pattern; a dry run must cover this many steps."""
        return 1

    @property
    def step_pattern(self) -> StepPattern:
        """Which optimizer steps repeat the same collectives and compute, so that a dry run can be extrapolated."""
        return StepPattern(self.cycle)

    @property
    def averages_exactly(self) -> bool:
        """Whether the update depends only on the mean of the data-parallel replicas' gradients.

        By default, it is True unless the optimizer may synchronize replicas itself (it overrides
        :meth:`syncs_replicas`).
        """
        return type(self).syncs_replicas is Rule.syncs_replicas

    @property
    def ascent_radius(self) -> float:
        """Length of the ascent step before a second gradient is computed, as in SAM; 0 without a second gradient."""
        return 0.0

    def unwrap(self) -> Rule:
        """Return the optimizer that updates the parameters: the inner one of a wrapper such as SAM, else ``self``."""
        return self

    def multiple(self, mesh: MeshShape) -> int:
        """Return the multiple to which the number of stacked same-shape parameters is zero-padded (1: no padding)."""
        return 1

    def count_smallest_batch(self, stack: Stack) -> int:
        """Return the smallest number of a stack's same-shape tensors that can be updated separately at no extra cost.

        Overlap with the backward pass (``overlap.policy: dataflow``, or ``buckets`` in ``simdist.optim``) starts an
        update once this many gradients are ready. The default is 1 for an elementwise optimizer, the whole stack if
        costs depend on the data, and otherwise one matrix per worker that shares the update. If a user's subclass
        inherits this method, the result is used only after trial updates have confirmed that splitting the stack
        changes nothing.
        """
        if self.elementwise:
            return 1
        # Data-dependent sizes, such as an adaptive rank, are chosen for the whole stack.
        return len(stack.names) if self.adapts_costs else self.multiple(stack.mesh)

    def check(self, shape: tuple[int, ...], name: str, mesh: MeshShape) -> None:
        """Raise InputError if the optimizer cannot update a parameter of this unsharded shape, e.g. one too small."""

    def check_stacked(self, name: str) -> None:
        """Raise InputError if the optimizer cannot handle shards that hold different matrices, such as MoE experts."""

    def supports_shard_dim(self, shape: tuple[int, ...], dim: int) -> bool:
        """Return whether a parameter of this shape may be sharded along ``dim`` instead of dimension 0.

        An elementwise optimizer then sees that dimension first, and a matrix optimizer sees matrices sharded by rows.
        """
        return self.elementwise or (self.by_matrix and dim == len(shape) - 2)

    @property
    def tensor_form(self) -> TensorForm | None:
        """How tensor-parallel matrices are updated: sent to one worker (``owners``) or left split (``factors``).

        Only dry runs use it. With None, each worker updates its slice separately, so the optimizer must be elementwise.
        """
        return None

    def syncs_replicas(self, shape: tuple[int, ...], mesh: MeshShape) -> bool:
        """Return whether the optimizer synchronizes replicas itself, e.g. by exchanging low-rank factors.

        If False, :meth:`update` receives gradients that are already averaged over replicas.
        """
        return False

    def rule_for(self, role: str) -> Rule:
        """Return the optimizer for one kind of parameter: hidden ``matrix``, ``embedding``, ``head`` or ``vector``."""
        return self

    def suited(self, shape: tuple[int, ...]) -> Rule:
        """Return the optimizer for a parameter of this unsharded shape: this one, unless a subclass delegates it.

        Called after :meth:`rule_for` has selected an optimizer by the kind of parameter, such as matrix or embedding.
        """
        return self

    def decayed(self, stack: Stack, x: Tensor, lr: float) -> Tensor:
        """Return the parameters ``x`` after decoupled weight decay, ``(1 - lr wd) x``, with the wd of ``stack``."""
        decay = self.weight_decay if stack.decay is True else stack.decay
        return x * (1.0 - lr * decay) if decay > 0 else x

    @abstractmethod
    def init(self, stack: Stack, x: Tensor, worker: Worker) -> Any:
        """Return the initial optimizer state, a NamedTuple of tensors, for the stacked same-shape parameters ``x``.

        The tensors may omit the leading dimensions of ``x`` that index workers.
        """

    @property
    def couples_stacks(self) -> bool:
        """Whether an update depends on all parameters, e.g. through a global norm, so :meth:`prepare_step` must run."""
        return False

    async def prepare_step(self, inputs: Sequence[StepInputs], worker: Worker) -> list[Any]:
        """Compute what depends on all parameters, such as a global gradient norm, before any of them is updated.

        ``inputs`` has one item per stack of same-shape parameters. Returns the optimizer state to update each with.
        """
        return [one.state for one in inputs]

    async def prepare_with_closure(self, inputs: Sequence[StepInputs], closure: Closure, worker: Worker) -> list[Any]:
        """Compute what an optimizer step needs from the loss or its Hessian, before any parameter is updated.

        Returns the optimizer state to update each of ``inputs`` with. Called instead of :meth:`prepare_step` if the
        class sets :attr:`needs_closure`.
        """
        return await self.prepare_step(inputs, worker)

    @abstractmethod
    async def update(
        self, stack: Stack, x: Tensor, grad: Tensor, state: Any, lr: float, worker: Worker
    ) -> tuple[Tensor, Any]:
        """Take one optimizer step on ``x``, a stack of same-shape parameter shards; return the new ``x`` and state.

        ``grad`` holds this worker's shard of the gradient. It is averaged over FSDP shards, and also over replicas
        unless :meth:`syncs_replicas` is True. ``lr`` is the scheduled learning rate. Collectives issued through
        ``worker`` are already labeled as optimizer traffic. If ``worker.measures`` is set, record diagnostics with
        ``worker.observe``.
        """

    async def update_in_place(
        self, stack: Stack, x: Tensor, grad: Tensor, state: Any, lr: float, worker: Worker
    ) -> Any:
        """Optionally take the optimizer step in place, bitwise equal to :meth:`update`, and return the new state.

        This is called for large stacks of parameters, and may overwrite ``x``, ``grad`` and ``state``. To fall back to
        :meth:`update`, return None before writing to a tensor or awaiting anything.
        """
        return None

    def steps_in_place(self, state: Any, dtype: torch.dtype) -> bool:
        """Return whether the optimizer can step ``dtype`` parameters in place, unstacked, by :meth:`begin_in_place`."""
        return False

    async def begin_in_place(
        self, stack: Stack, grads: Sequence[Tensor], state: Any, worker: Worker, keeps_state: bool, guess: Decide | None
    ) -> PendingStep:
        """Run the communication of an optimizer step, and return an object that then updates the parameters in place.

        Neither the parameters nor their gradients are copied into one stacked tensor.

        Args:
            grads: One gradient per parameter, each a batch ``[count, rows, ...]`` of equal length. They are only read.
            keeps_state: Whether ``state`` must also stay unchanged until the pending step is applied.
            guess: Takes a condition tensor and its usual value, and returns the branch to take without synchronizing
                with the device. After a wrong guess, the caller calls ``correct`` on the pending step.
        """
        raise TypeError(f"{self.name} has no in-place step")

    def evaluated(self, stack: Stack, x: Tensor, state: Any, worker: Worker) -> Tensor:
        """Return this worker's shard of the parameters to use for evaluation, in the layout of ``x``.

        The default is ``x``. Override it for methods that evaluate different parameters than they train (schedule-free
        methods, iterate averaging). Validation, the final parameters and their hash all use the result. This method
        must not communicate or affect training.
        """
        return x

    @property
    def has_modes(self) -> bool:
        """Whether evaluation uses different parameters than training, as with schedule-free optimizers."""
        return type(self).evaluated is not Rule.evaluated

    def allow_external_updates(self, shards: int) -> Rule:
        """Return this optimizer, set up for a method such as local SGD that changes the parameters between its steps.

        Raises:
            InputError: if the optimizer would discard such changes.
        """
        return self

    def state_bytes(self, state: Any, worker: Worker) -> float:
        """Return the size in bytes of one worker's optimizer state, excluding scalar counters.

        The cost model assumes that each update reads and writes all of these bytes.
        """
        return float(sum(worker.ops.own_bytes(x) for x in iter_tensors(state) if x.ndim))

    # -- averaging the state of independent replicas ------------------------------------------------------------------

    @property
    def adam_settings(self) -> AdamSettings | None:
        """The betas and eps of this optimizer if it is plain AdamW, for methods that keep Adam's moments themselves."""
        return None

    def describe_moments(self) -> Mapping[str, MomentOrder]:
        """Return which fields of the optimizer state are first (1) and second (2) moments, for averaging replicas.

        Each is a tensor ``[..., parameters, rows, ...]``. Leave out a moment that the settings disable. Names that the
        state lacks are skipped, and the default lists the usual ones, such as ``momentum`` and ``exp_avg_sq``.
        """
        return USUAL_MOMENTS

    async def average_moments(
        self, stack: Stack, state: Any, moments: Mapping[str, MomentOrder], worker: Worker
    ) -> Any:
        """Return the optimizer ``state`` with the fields named in ``moments`` averaged over data-parallel replicas."""
        names = [name for name in moments if isinstance(getattr(state, name, None), Tensor)]
        means = await together(
            *(average_stacked_moment(self.orient(stack), getattr(state, n), n, moments[n], worker) for n in names)
        )
        return state._replace(**dict(zip(names, means, strict=True))) if names else state

    async def transform_moments(self, stack: Stack, state: Any, transform: MomentTransform) -> Any:
        """Return the optimizer ``state`` with ``transform`` applied to each moment that is shaped like the weights."""
        turned = self.orient(stack).turned
        new = {}
        for name, order in self.describe_moments().items():
            if isinstance(x := getattr(state, name, None), Tensor):
                x = x.mT if turned else x
                if x.shape == (stack.count, stack.rows, *stack.shape[1:]):
                    x = await transform(x, order, True)
                    new[name] = x.mT if turned else x
        return state._replace(**new) if new else state

    def bound_moments(self, state: Any) -> Any:
        """Return the optimizer ``state`` with its first moment clamped to the range that its second moment allows.

        Override this if the update divides one moment by the other, as Adam does. It must not change a state that
        training has produced, or the mean of such states.
        """
        return state

    # -- resuming on another mesh -------------------------------------------------------------------------------------

    def orient(self, stack: Stack) -> Stack:
        """Return the parameter layout ``stack``, transposed if this optimizer's state is for transposed matrices."""
        return stack

    def describe_state(self) -> dict[str, StateLayout]:
        """Return how each field of the optimizer state is distributed over workers, for resuming on another mesh.

        Each listed field is a tensor with one item per stacked parameter. An unlisted field counts as sharded
        (``rows``) if each item has as many rows as the parameter's shard, and as replicated (``shared``) otherwise.
        """
        return {}

    def convert_states(self, states: ParameterStates, old: Stack, new: Stack, seed: int) -> ParameterStates:
        """Adapt a checkpoint's unsharded optimizer states from the parameter layout ``old`` to ``new``, on resuming.

        Both layouts are transposed if the state is (:meth:`orient`). The default returns ``states`` unchanged.
        """
        return states

    def reshard_state(self, saved: Sequence[Any], old: Stack, new: Stack, x: Sequence[Tensor]) -> list[Any] | None:
        """Redistribute a checkpoint's optimizer state over new FSDP shards, or return None for the default resharding.

        The result is each new shard's state as plain data. Override this for a state that is equal on all replicas and
        whose structure changes in training. The default resharding follows :meth:`describe_state`.

        Args:
            saved: each old shard's state, as plain data.
            x: each new shard's parameters.
        """
        return None


class NoState(NamedTuple):
    """Empty state for stateless optimizers."""


optimizers: Registry[type[Rule]] = Registry("optimizer")

__all__ = ["MeshShape", "NoState", "Rule", "Stack", "optimizers"]
