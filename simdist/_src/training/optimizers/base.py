"""The base class of simdist's optimizers, which take their state as an argument and return the new one, as in optax.

An optimizer updates a *stack* of same-shape parameters at once, so that one collective and one batched kernel serve
many matrices. Each matrix in a stack can also be assigned to an *owner*, the one worker that processes it as a whole
(worker j orthonormalizes matrix j, as in microsoft/dion).
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Annotated, Any, ClassVar, NamedTuple, Protocol, TypeAlias

import torch
from pydantic import AfterValidator, field_validator
from torch import Tensor

from simdist._src.base.settings import Fraction, NonNegativeFloat, PositiveFloat, Settings, Tunable, check_own_name
from simdist._src.base.settings.registry import Registry
from simdist._src.training.optimizers.moments import (
    USUAL_MOMENTS,
    AdamSettings,
    MomentOrder,
    MomentTransform,
    average_stacked_moment,
)
from simdist._src.training.optimizers.stack import Stack as Stack
from simdist._src.training.optimizers.tensor_slices import TensorForm
from simdist._src.worker.linalg.upcast import upcast_to_float32
from simdist._src.worker.program import MeshShape, Worker, together
from simdist._src.worker.program.state_layout import StateLayout
from simdist._src.worker.program.state_serialization import iter_tensors
from simdist._src.worker.program.step_pattern import StepPattern


def _below_one(value: float) -> float:
    if value >= 1:
        raise ValueError(f"got {value!r}; expected a number that is at least 0 and less than 1")
    return value


#: Decay rate of a moving average or sum, in [0, 1); 0 keeps no history. The default grids of a study tune it.
Decay = Annotated[Fraction, AfterValidator(_below_one), Tunable(is_decay=True)]

#: Optimizer state by parameter name and field, unsharded and without the stack dimension.
ParameterStates: TypeAlias = dict[str, dict[str, Tensor]]


class StepInputs(NamedTuple):
    """The inputs of an optimizer step on one stack of same-shape parameters: weights ``x``, gradient and state."""

    stack: Stack
    x: Tensor
    grad: Tensor
    state: Any


class PendingStep(Protocol):
    """An update of a stack that has sent all its messages, and has yet to change the parameters."""

    def apply(self, shards: Sequence[Tensor], state: Any, lr: float) -> None:
        """Overwrite the parameters' ``shards``, which are shaped like their gradients, and possibly ``state``."""

    def finish(self, state: Any) -> Any:
        """Return the new state, after :meth:`apply`. It may share tensors with ``state``."""


class Closure(Protocol):
    """Gives an optimizer the loss and Hessian-vector products, averaged over ranks, like a ``torch.optim`` closure."""

    async def average_loss(self) -> Tensor:
        """Return the loss before the update, averaged over workers by one scalar all-reduce per mesh axis."""

    async def multiply_hessian(
        self, make: Callable[[str, tuple[int, ...]], Tensor]
    ) -> dict[Stack, tuple[Tensor, Tensor]]:
        """Multiply the loss's Hessian H by a vector z, which ``make(name, full_shape)`` builds for each parameter.

        ``make`` must return the same on all workers. The result maps each stack of same-shape parameters to this
        worker's shards of ``(z, Hz)``. Hz is averaged over workers like a gradient.
        """


class Rule(Settings, ABC):
    """Base class for optimizers; its fields are the hyperparameters.

    An optimizer receives this worker's rows of a :class:`Stack` (a batch of same-shape parameters): tensors of shape
    ``[..., parameters, rows, cols]``, or ``[..., parameters, rows]`` for vectors. Any leading dimensions index workers
    that are simulated together.

    Attributes:
        lr: learning rate; ``lr_schedule`` scales it at each step.
        weight_decay: decoupled weight decay, ``(1 - lr wd) x``, of the hidden layers' weight matrices, or of all
            parameters that an ``auxiliary`` optimizer trains. Defaults to 0 for every optimizer, regardless of the
            reference implementation (docs/catalogue.md).
    """

    name: str
    lr: Annotated[PositiveFloat, Tunable()]
    weight_decay: NonNegativeFloat = 0.0

    #: Whether the update is elementwise, so that it runs on shards without communication.
    elementwise: ClassVar[bool] = False
    #: FLOPs per parameter element. The operators of :meth:`update` are counted, so this matters only if it is more.
    operations: ClassVar[float] = 0.0
    #: Whether :meth:`update` requests the time of all its arithmetic, instead of being counted on meta tensors.
    _declares_work: ClassVar[bool] = False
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
    #: Whether stacks need no padding to :meth:`multiple`, which saves time and memory on many workers. A user's
    #: subclass that overrides methods must set this itself.
    supports_unequal_owners: ClassVar[bool] = True

    @field_validator("name")
    @classmethod
    def _check_name(cls, name: str) -> str:
        return check_own_name(cls, name)

    @classmethod
    def to_plan(cls, given: Collection[str]) -> dict[str, Any]:
        """Return values for the required settings that are not ``given``, if a plan selects this optimizer by name.

        The learning rate is a placeholder, since it affects neither communication volume nor step time. Subclasses add
        typical values for their own required settings, such as a rank. The plan reports those values.
        """
        lr = cls.model_fields["lr"]
        return {"lr": 1e-3} if lr.is_required() and "lr" not in given else {}

    @property
    def matrix_decay(self) -> float:
        """The default weight decay of the hidden layers' weight matrices, which a per-parameter setting overrides."""
        return self.weight_decay

    @property
    def cycle(self) -> int:
        """The period, in steps, of the optimizer's communication pattern: 10 for an all-reduce on every 10th step."""
        return 1

    @property
    def step_pattern(self) -> StepPattern:
        """The period of the optimizer's operations and the number of irregular first steps, for extrapolating costs."""
        return StepPattern(self.cycle)

    @property
    def averages_exactly(self) -> bool:
        """Whether data-parallel training with this optimizer equals training on the replicas' exact mean gradient.

        By default, it is True unless a subclass overrides :meth:`syncs_replicas` to communicate between replicas.
        """
        return type(self).syncs_replicas is Rule.syncs_replicas

    @property
    def ascent_radius(self) -> float:
        """The radius rho of sharpness-aware minimization (SAM), or 0 if the optimizer does not perturb the weights."""
        return 0.0

    def unwrap(self) -> Rule:
        """Return the optimizer that updates the parameters: the inner one of a wrapper such as SAM, else ``self``."""
        return self

    def multiple(self, mesh: MeshShape) -> int:
        """Return k such that each batch of same-shape parameters is padded to a multiple of k with all-zero tensors.

        For example, k is 8 if 8 ranks must each get equally many matrices. The padding is sent and counted if
        :meth:`update` passes it to a collective of ``worker.mesh``. With :attr:`supports_unequal_owners`, batches are
        padded only if ``mesh.send_padding`` is set.
        """
        return 1

    def count_smallest_batch(self, stack: Stack) -> int:
        """Return how many of the same-shape parameters in ``stack`` must have gradients before their update can start.

        A smaller number lets more of the update overlap with backward, if such overlap is enabled. The default is 1 for
        an elementwise optimizer, and k for an optimizer that divides the matrices among k ranks. An optimizer with
        data-dependent message sizes or FLOPs waits for all parameters. For a user's subclass, simdist checks the
        default on test inputs.
        """
        if self.elementwise:
            return 1
        # Data-dependent sizes, such as an adaptive rank, are chosen for the whole stack.
        return len(stack.names) if self.adapts_costs else self.multiple(stack.mesh)

    def check(self, shape: tuple[int, ...], name: str, mesh: MeshShape) -> None:
        """Raise InputError if the optimizer cannot update a parameter of this unsharded shape, e.g. one too small."""

    def check_stacked(self, name: str) -> None:
        """Raise InputError if the optimizer cannot update ``name``, a parameter of many matrices, like MoE experts."""

    def supports_shard_dim(self, shape: tuple[int, ...], dim: int) -> bool:
        """Return whether a parameter of this shape may be sharded along ``dim`` instead of dimension 0.

        An elementwise optimizer supports any ``dim``, and receives ``shard.movedim(dim, 0)``. A matrix optimizer
        supports only the row dimension, e.g. 1 in ``[experts, rows, cols]``.
        """
        return self.elementwise or (self.by_matrix and dim == len(shape) - 2)

    @property
    def tensor_form(self) -> TensorForm | None:
        """The strategy for updating a tensor-parallel matrix. Only dry runs on meta tensors support tensor parallelism.

        The value ``"owners"`` means that one rank gathers and updates the whole matrix. ``"factors"`` means that ranks
        exchange only low-rank factors. None means that each rank updates its own slice (elementwise optimizers only).
        """
        return None

    def syncs_replicas(self, shape: tuple[int, ...], mesh: MeshShape) -> bool:
        """Return whether the optimizer replaces the data-parallel gradient all-reduce for a parameter of this shape.

        If True, :meth:`update` gets each replica's own gradient and is responsible for keeping the replicas in sync.
        """
        return False

    def rule_for(self, role: str) -> Rule:
        """Return the optimizer for one kind of parameter: hidden ``matrix``, ``embedding``, ``head`` or ``vector``."""
        return self

    def select_for_shape(self, shape: tuple[int, ...]) -> Rule:
        """Return ``self``, or a fallback optimizer if this optimizer cannot update a parameter of this full shape.

        simdist first picks an optimizer by the parameter's kind (e.g. embedding), then calls that optimizer's
        ``select_for_shape``.
        """
        return self

    def _select_for_mesh(self, mesh: MeshShape) -> Rule:
        """Return this optimizer with the settings resolved that follow from the mesh of a stack of parameters."""
        return self

    def decayed(self, stack: Stack, x: Tensor, lr: float) -> Tensor:
        """Return the weights ``x`` times ``1 - lr * weight_decay``, with the decay of the parameter group ``stack``.

        A 16-bit product would round back to ``x``, so it is float32. Subtract the update from it: simdist then rounds
        the result of :meth:`update` to the weights' dtype once, as a fused kernel does.
        """
        decay = self._get_decay(stack)
        return upcast_to_float32(x) * (1.0 - lr * decay) if decay > 0 else x

    def _get_decay(self, stack: Stack) -> float:
        return self.weight_decay if stack.decay is True else float(stack.decay)

    @abstractmethod
    def init(self, stack: Stack, x: Tensor, worker: Worker) -> Any:
        """Return the initial optimizer state, a NamedTuple of tensors, for the stacked same-shape parameters ``x``.

        If several ranks are simulated in one tensor, ``x`` has extra leading dimensions. The state may omit those.
        """

    @property
    def couples_stacks(self) -> bool:
        """Whether updating one parameter needs a statistic of all the others, such as a global gradient norm."""
        return False

    async def prepare_step(self, inputs: Sequence[StepInputs], worker: Worker) -> list[Any]:
        """Compute statistics over all parameters, such as a global gradient norm, before any parameter is updated.

        Returns one optimizer state per item of ``inputs``. Store the statistics in these states for :meth:`update`.
        """
        return [step.state for step in inputs]

    async def prepare_with_closure(self, inputs: Sequence[StepInputs], closure: Closure, worker: Worker) -> list[Any]:
        """Compute what an optimizer step needs from the loss or its Hessian, before any parameter is updated.

        Returns one optimizer state per item of ``inputs``, which :meth:`update` then receives. Called instead of
        :meth:`prepare_step` if the class sets :attr:`needs_closure`.
        """
        return await self.prepare_step(inputs, worker)

    @abstractmethod
    async def update(
        self, stack: Stack, x: Tensor, grad: Tensor, state: Any, lr: float, worker: Worker
    ) -> tuple[Tensor, Any]:
        """Take one optimizer step on ``x``, a stack of same-shape parameter shards; return the new ``x`` and state.

        ``grad`` is this worker's gradient shard, averaged over FSDP shards, and also over replicas unless the optimizer
        does that itself (:meth:`syncs_replicas`). ``lr`` is the scheduled learning rate. Collectives on ``worker`` are
        already labeled as optimizer traffic. If ``worker.measures`` is set, record diagnostics with ``worker.observe``.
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
        """Return whether an in-place step (:meth:`begin_in_place`) supports this state and this parameter dtype."""
        return False

    async def begin_in_place(
        self, stack: Stack, grads: Sequence[Tensor], state: Any, worker: Worker, keeps_state: bool
    ) -> PendingStep:
        """Run the communication of an optimizer step, and return an object that then updates the parameters in place.

        Args:
            grads: One read-only gradient shard for each parameter in the group ``stack``, ``[rows, ...]``. A parameter
                that is itself a batch of k matrices, such as MoE experts, has ``[k, rows, columns]``.
            keeps_state: If True, do not modify ``state`` before the returned object's ``apply`` is called.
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
        """Return a version of this optimizer that lets other code, such as local SGD, overwrite weights between steps.

        Some optimizers keep master weights, which would overwrite such changes. An optimizer that cannot avoid this
        raises InputError. ``shards`` is the FSDP group size.
        """
        return self

    def state_bytes(self, state: Any, worker: Worker) -> float:
        """Return the size in bytes of one worker's optimizer state, excluding scalar counters.

        An update whose operators cannot be counted is assumed to read and write all of these bytes.
        """
        return float(sum(worker.ops.own_bytes(x) for x in iter_tensors(state) if x.ndim))

    # -- averaging the state of independent replicas ------------------------------------------------------------------

    @property
    def adam_settings(self) -> AdamSettings | None:
        """The optimizer's ``betas`` and ``eps`` if it is AdamW, and None for any other optimizer."""
        return None

    def describe_moments(self) -> Mapping[str, MomentOrder]:
        """Declare which fields of the optimizer state are moments, so that replicas can average those tensors.

        Maps each field name to 1 (first moment) or 2 (second moment). A field must stack one shard per parameter. Omit
        disabled moments. The base method lists common names like ``exp_avg_sq``; names not in the state are ignored.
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
        """Return the optimizer ``state`` with ``transform`` applied to each moment that is shaped like the weights.

        It is called as ``transform(moment, order, is_sharded)``, with order 1 or 2 for a first or second moment.
        """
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
        """Return the optimizer ``state`` with its first moment m clamped so that ``m / sqrt(v)`` cannot blow up.

        Adam-like optimizers override this method to guard against outside changes to the moments, such as lossy
        averaging. The clamp must be a no-op on states from normal training, and on their exact mean.
        """
        return state

    # -- resuming on another mesh -------------------------------------------------------------------------------------

    def orient(self, stack: Stack) -> Stack:
        """Return the shape metadata ``stack``, with rows and columns swapped if the optimizer works on ``weight.T``."""
        return stack

    def describe_state(self) -> dict[str, StateLayout]:
        """Map optimizer state field names to their sharding, so that a checkpoint can resume at another world size.

        The main values are ``"rows"`` (sharded like the parameter) and ``"shared"`` (replicated). A listed field must
        be a tensor that stacks the states of same-shape parameters, e.g. ``[parameters, rows, cols]``. An unlisted
        field counts as sharded if its row count equals that of the parameter's shard, and otherwise as replicated.
        """
        return {}

    def convert_states(self, states: ParameterStates, old: Stack, new: Stack, seed: int) -> ParameterStates:
        """Convert a checkpoint's unsharded optimizer states, by parameter name, for a run with different sharding.

        ``old`` and ``new`` describe the parameters in the saved and the resumed run. For example, the optimizer may
        work on ``weight`` in one run and on ``weight.T`` in the other. ``seed`` is for redrawing random state.
        """
        return states

    def reshard_state(self, saved: Sequence[Any], old: Stack, new: Stack, x: Sequence[Tensor]) -> list[Any] | None:
        """Reshard a checkpoint's optimizer state to another FSDP group size; return one serialized state per new rank.

        ``saved`` has each old rank's serialized state, and ``x`` each new rank's parameter shards; ``old`` and ``new``
        describe the parameters before and after. The base method returns None, and the caller then reshards the state
        as :meth:`describe_state` specifies. Override this for a state that is equal on all replicas and whose structure
        changes in training.
        """
        return None


class NoState(NamedTuple):
    """Empty state for stateless optimizers."""


optimizers: Registry[type[Rule]] = Registry("optimizer")

__all__ = ["MeshShape", "NoState", "Rule", "Stack", "optimizers"]
