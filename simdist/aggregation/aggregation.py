"""The hook on which all stands that makes one gradient of those of an axis' members: compressions and robust rules.

An aggregation replaces the averaging of gradients on one axis of the mesh, under any optimizer: over ``replicas`` in
place of the all-reduce, over ``shards`` in place of FSDP's reduce-scatter. Most work tensor by tensor, as soon as
gradients are there; one that compares whole models says so (:attr:`Aggregation.whole`) and gets all of them at once.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping
from typing import Any, ClassVar, Literal, TypeAlias

from torch import Tensor

from simdist.aggregation.context import Link
from simdist.errors import InputError
from simdist.registry import Registry
from simdist.settings import Settings

Tensors: TypeAlias = Mapping[str, Tensor]
Links: TypeAlias = Mapping[str, Link]
#: what :meth:`Aggregation.combine` returns: gradients and states, by parameter
Combined: TypeAlias = tuple[dict[str, Tensor], dict[str, Any]]


class Aggregation(Settings, ABC):
    """A way in which the gradients of an axis' members become one; its fields are its settings."""

    name: str

    #: the axes that the method is defined for
    axes: ClassVar[tuple[Literal["replicas", "shards"], ...]] = ("replicas", "shards")
    #: whether it needs the gradients of the whole model at once, after the backward pass; over ``replicas`` only
    whole: ClassVar[bool] = False

    def check(self, axis: str) -> None:
        """Raise InputError when the method is not defined for an axis."""
        if axis not in self.axes:
            raise InputError(
                f"got {self.name!r}, which is defined for {' and '.join(self.axes)} only; expected it under "
                f"compression.{self.axes[0]}, or another method here"
            )

    def check_members(self, members: int) -> None:
        """Raise InputError when the method's settings do not fit so many members, two or more."""

    def takes(self, shape: tuple[int, ...]) -> bool:
        """Return whether a tensor is aggregated so; the others are averaged as usual.

        Args:
            shape: of what one exchange is about: this worker's (padded) rows over ``replicas``, those of all members
                over ``shards``.
        """
        return True

    def completed_by(self) -> tuple[Mapping[str, Any], ...]:
        """Return the settings of optimizers with which this is the published method; empty: those of any.

        For methods that have a momentum of their own: another one after it would be taken twice.
        """
        return ()

    @abstractmethod
    def init(self, link: Link, x: Tensor) -> Any:
        """Return the memory before the first step, a NamedTuple of tensors; ``x`` is a gradient of zeros."""

    @abstractmethod
    async def combine(self, gradients: Tensors, states: Mapping[str, Any], links: Links) -> Combined:
        """Return what stands for the mean gradients, and the new memories, by parameter.

        Args:
            gradients: this worker's, each ``[..., *shape]``; scattered ``[..., members, *shape]``, a slice per member.
                Of all parameters that the method takes where it is :attr:`whole`, else of some.
            states: their memories.
            links: where and when.

        Returns:
            Each ``[..., *shape]``, the same bits on all members (scattered: this member's slice), and the new states.
            What a mean has in padding rows is dropped; a state keeps its padding zero (:meth:`Link.clean`).
        """

    def memory(self, state: Any, link: Link) -> dict[str, Tensor]:
        """Return what differs between workers on purpose, by name, each flat ``[..., numbers]``, to be audited."""
        return {}


compressions: Registry[type[Aggregation]] = Registry("gradient compression")
