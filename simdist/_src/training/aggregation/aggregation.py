"""Base class for gradient aggregation methods, which include compression and robust aggregation.

An aggregation replaces gradient averaging on one mesh axis and works with any optimizer. On ``replicas`` it replaces
the all-reduce; on ``shards`` it replaces FSDP's reduce-scatter. Most methods process each tensor as soon as its
gradient is ready. A method that compares full-model gradients sets :attr:`Aggregation.whole` and receives them all at
once.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping
from typing import Annotated, Any, ClassVar, Literal, TypeAlias

from pydantic import BeforeValidator, SerializeAsAny
from torch import Tensor

from simdist._src.base.errors import InputError
from simdist._src.base.settings import Coerced, Settings
from simdist._src.base.settings.named_config import ComponentKind
from simdist._src.base.settings.registry import Registry
from simdist._src.training.aggregation.context import ReductionContext
from simdist._src.worker.codecs.config import select_codecs
from simdist._src.worker.program.state_layout import StateLayout
from simdist._src.worker.program.step_pattern import StepPattern

Tensors: TypeAlias = Mapping[str, Tensor]
ReductionContexts: TypeAlias = Mapping[str, ReductionContext]
#: Return type of :meth:`Aggregation.combine`: gradients and states, keyed by parameter name.
AggregationResult: TypeAlias = tuple[dict[str, Tensor], dict[str, Any]]


class Aggregation(Settings, ABC):
    """Base class for methods that combine the gradients of all ranks on a mesh axis; its fields are settings."""

    name: str

    #: Mesh axes that the method supports.
    axes: ClassVar[tuple[Literal["replicas", "shards"], ...]] = ("replicas", "shards")
    #: Whether the method needs all gradients at once, after the backward pass. Supported on ``replicas`` only.
    whole: ClassVar[bool] = False
    #: State fields with the gradient's elements that differ between ranks, and whose mean another mesh must preserve.
    residuals: ClassVar[tuple[str, ...]] = ()
    #: Further state fields of one rank, which it keeps when its group changes, but which must never be averaged.
    local_fields: ClassVar[tuple[str, ...]] = ()
    #: Whether the method never modifies its inputs, which spares copying them. A subclass must set it again.
    leaves_inputs_unchanged: ClassVar[bool] = True
    #: Whether equal shapes issue equal requests under any name, which speeds up plans. A subclass must set it again.
    ignores_parameter_names: ClassVar[bool] = True

    @property
    def step_pattern(self) -> StepPattern:
        """Which reductions issue the same operations, so that a plan can be extended to a whole run."""
        return StepPattern()

    @property
    def tracks_group_mean(self) -> bool:
        """Whether the method keeps a running mean of its ranks' states, as EF21 does, which ties it to one group."""
        layouts = self.describe_state(False).items()
        return any(layout.startswith("mean") and name not in self.residuals for name, layout in layouts)

    @property
    def spans_shards(self) -> bool:
        """Whether a replica's workers compress each matrix together, so that :meth:`takes` gets its whole shape."""
        return False

    def select_for_parameter(self, name: str, role: str) -> Aggregation | None:
        """Return the method that reduces a parameter's gradient, or None for a plain average."""
        codecs = select_codecs(self, name, role)
        return self.model_copy(update=codecs) if codecs else self

    def list_compressors(self) -> list[Aggregation]:
        """Return the methods among which :meth:`select_for_parameter` chooses."""
        return [self]

    def describe_setting(self) -> str:
        return self.name

    def review_parameters(self, roles: Mapping[str, str], compressed: set[str]) -> list[str]:
        """Return notes on settings without effect, given each parameter's role and the names of those compressed.

        Raises:
            InputError: if a setting names an unknown parameter.
        """
        return []

    def check(self, axis: str) -> None:
        """Raise InputError if the method does not support this mesh axis."""
        if axis not in self.axes:
            raise InputError(
                f"got {self.name!r}, which supports only {' and '.join(self.axes)}; expected it under "
                f"compression.{self.axes[0]}, or a different method here"
            )

    def check_members(self, members: int) -> None:
        """Raise InputError if the settings are invalid for a group of ``members`` ranks (at least two)."""

    def takes(self, shape: tuple[int, ...]) -> bool:
        """Return whether the method applies to a tensor of this shape; other tensors are averaged normally.

        Args:
            shape: shape of the exchanged tensor: this worker's (padded) shard when reducing over ``replicas``, or the
                rows of all ranks when reducing over ``shards``.
        """
        return True

    def completed_by(self) -> tuple[Mapping[str, Any], ...]:
        """Return the optimizer settings to pair this method with to match its paper; empty if any optimizer does.

        This matters for methods with built-in momentum, where an optimizer with momentum would apply it twice.
        """
        return ()

    @abstractmethod
    def init(self, link: ReductionContext, x: Tensor) -> Any:
        """Return the initial state, a NamedTuple of tensors; ``x`` is an all-zero gradient."""

    @abstractmethod
    async def combine(
        self, gradients: Tensors, states: Mapping[str, Any], links: ReductionContexts
    ) -> AggregationResult:
        """Aggregate the gradients and return the results and new states, keyed by parameter name.

        Args:
            gradients: this worker's gradients, each ``[..., *shape]``, or ``[..., ranks, *shape]`` with one slice per
                rank in a reduce-scatter. If :attr:`whole` is set, this covers every parameter that the method applies
                to; otherwise it can be a subset.
            states: the state for each gradient.
            links: the reduction context (axis, step, padding) for each gradient.

        Returns:
            The aggregated gradients, each ``[..., *shape]``, and the new states. Gradients must be bitwise identical on
            all ranks, or be this rank's slice in a reduce-scatter. Their padding rows are discarded, but padding in a
            state must stay zero (:meth:`ReductionContext.clean`).
        """

    def memory(self, state: Any, link: ReductionContext) -> dict[str, Tensor]:
        """Return the per-worker state (e.g. residuals) for drift diagnostics, by name, each ``[..., numel]``."""
        return {}

    def describe_state(self, scatter: bool) -> dict[str, StateLayout]:
        """Return how fields of the state are distributed over the workers (:mod:`simdist.program.state_layout`).

        An unlisted field counts as ``rows`` if it is as large as the worker's shard, and as ``shared`` otherwise.

        Args:
            scatter: whether the method reduces over ``shards``, so that each worker has a gradient for all rows.
        """
        return dict.fromkeys(self.residuals, "mean_whole" if scatter else "mean_rows")


compressions: Registry[type[Aggregation]] = Registry(
    "gradient compression",
    usage="a compressor: set it under compression.replicas or compression.shards. Compressors skip low-rank factors, "
    "for which optimizer.factor_codec=int4 selects a codec with error feedback",
)
COMPRESSION = ComponentKind(compressions, Aggregation, "simdist._src.training.aggregation")


def instantiate_compression(value: Any) -> Aggregation | None:
    """Return the method for a setting's value. A section with ``groups`` needs no name."""
    if isinstance(value, Mapping) and "groups" in value:
        value = {"name": "grouped", **value}
    method: Aggregation | None = None if value is None else COMPRESSION.instantiate(value)
    return method


#: An optional setting that selects an :class:`Aggregation` by name, by a section or as an instance.
CompressionSetting: TypeAlias = Annotated[
    Coerced[SerializeAsAny[Aggregation] | None],
    BeforeValidator(instantiate_compression),
]
