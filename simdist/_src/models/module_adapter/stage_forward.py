"""The forward pass of one pipeline stage of a user's module, which skips what comes before it and stops at its end.

Only floating-point tensors may cross a boundary, and the pass must not modify a parameter. Dropout masks are the same
for every split, but differ from those of an unsplit run.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Hashable, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.utils._pytree import tree_flatten, tree_leaves, tree_unflatten

from simdist._src.base.errors import RunError
from simdist._src.models.module_adapter.stage_probe import Crossing, StageContents, describe_split
from simdist._src.models.module_adapter.stage_values import (
    PLAIN_TYPES,
    SplitPoints,
    ValueKey,
    ValueTracker,
    list_tensors,
)
from simdist._src.models.stages import Tensors


class _Placeholder(NamedTuple):
    """A tensor that a skipped unit would have created, as a meta tensor with its layout, and its device."""

    like: Tensor
    device: torch.device


class _Alias(NamedTuple):
    """A tensor that a unit returns as it is, by its position among the unit's arguments and earlier outputs."""

    position: int


class UnitStandIns:
    """Replaces the calls of units with constant tensors of the right shapes.

    A unit runs once for each combination of argument shapes, with whatever parameters it holds, to find those shapes.
    """

    def __init__(self) -> None:
        #: The leaves and structure of each output, and the positions of the arguments that the unit modifies in place.
        self._outputs: dict[Hashable, tuple[list[Any], Any, list[int]]] = {}

    def imitate(self, name: str, call: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Return a stand-in for ``call(*args, **kwargs)``, the output of the unit ``name``."""
        signature = name, *map(_describe_argument, tree_leaves((args, kwargs)))
        known = list_tensors((args, kwargs))
        if signature not in self._outputs:
            versions = [x._version for x in known]
            leaves, structure = tree_flatten(call(*args, **kwargs))
            modified = [i for i, x in enumerate(known) if x._version != versions[i]]
            self._outputs[signature] = _describe_outputs(leaves, known), structure, modified
        templates, structure, modified = self._outputs[signature]
        for position in modified:
            known[position].detach().fill_(1)
        leaves = []
        for template in templates:
            if isinstance(template, _Placeholder):
                known.append(torch.ones_like(template.like, device=template.device))
                leaves.append(known[-1])
            else:
                leaves.append(known[template.position] if isinstance(template, _Alias) else template)
        return tree_unflatten(leaves, structure)


def _describe_argument(x: Any) -> object:
    return (x.shape, x.dtype) if isinstance(x, Tensor) else x if isinstance(x, PLAIN_TYPES) else type(x)


def _describe_outputs(leaves: Sequence[Any], arguments: Sequence[Tensor]) -> list[Any]:
    known, templates = [id(x) for x in arguments], list[Any]()
    for x in leaves:
        if not isinstance(x, Tensor) or isinstance(x, torch.nn.Parameter):
            templates.append(x)
        elif id(x) in known:
            templates.append(_Alias(known.index(id(x))))
        else:
            known.append(id(x))
            templates.append(_Placeholder(torch.empty_like(x, device="meta"), x.device))
    return templates


class _EndOfStage(BaseException):
    """Stops the forward pass. It is not an ``Exception``, so that the module's own handlers let it pass."""


class StageForward(ValueTracker):
    """One forward pass of the stage ``index``.

    Before the stage's first unit, tracked tensors have meaningless values, except that ``inputs`` take the place of
    those that are used later.
    """

    def __init__(
        self,
        points: SplitPoints,
        sources: Collection[Tensor],
        contents: Sequence[StageContents],
        index: int,
        inputs: Tensors,
        stand_ins: UnitStandIns,
    ) -> None:
        super().__init__(points, sources)
        self._index, self._stand_ins = index, stand_ins
        # Before the first stage, index -1 finds the last one, which sends nothing.
        self._incoming = list(zip(contents[index - 1].outputs or (), inputs, strict=True))
        self._outgoing = contents[index].outputs or ()
        self._received = {crossing.key: x for crossing, x in self._incoming}
        self._wanted = {*self._received, *(crossing.key for crossing in self._outgoing)}
        self._values: dict[ValueKey, Tensor] = {}
        #: The version counter of each received tensor when it was put in place.
        self._versions: dict[ValueKey, int] = {}
        self._outputs: Tensors = ()

    def run(self, compute_loss: Callable[[], Tensor]) -> Tensors:
        """Return the stage's outputs with their autograd graph, given a function that runs the whole module."""
        with suppress(_EndOfStage), self.track():
            self._outputs = (compute_loss(),)
        if self.stage < min(self._index + 1, len(self.points.starts)):
            raise RunError(
                f"{describe_split([self.points.starts[self.stage]])}, but a batch skipped that unit; expected one "
                "that every forward pass calls"
            )
        return self._outputs

    def observe(self, read: Sequence[Tensor], created: Sequence[Tensor]) -> None:
        """Do nothing, because the trial passes have found all that is needed."""

    def run_unit(self, name: str, call: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        self.tracking = False
        if self.stage < self._index:
            return self._stand_ins.imitate(name, call, args, kwargs)
        return call(*args, **kwargs)

    def admit(self, key: ValueKey, x: Tensor, replaceable: bool) -> Tensor:
        if self.stage < self._index and replaceable:
            x = x.detach()
            if key in self._received:
                x = _allocate_like(x, self._received[key]).copy_(self._received[key])
                self._versions[key] = x._version
        if key in self._wanted:
            self._values[key] = x
        return x

    def cross(self, arguments: Sequence[Tensor]) -> None:
        if self.stage > self._index:
            self._outputs = tuple(self._find(crossing, arguments) for crossing in self._outgoing)
            raise _EndOfStage
        if self.stage < self._index:
            return
        for crossing, received in self._incoming:
            x = self._find(crossing, arguments)
            if x is not self._values.get(crossing.key) or x._version != self._versions.get(crossing.key):
                # The module holds references to this tensor, so it must be overwritten in place.
                if x._base is None:
                    x.detach_().data = _allocate_like(x, received)
                with torch.enable_grad():
                    x.copy_(received)
        self.tracking = self._index < len(self.points.starts)

    def _find(self, crossing: Crossing, arguments: Sequence[Tensor]) -> Tensor:
        if crossing.argument is not None and crossing.argument < len(arguments):
            return arguments[crossing.argument]
        if crossing.key not in self._values:
            raise RunError(
                f"{describe_split([self.points.starts[self.stage - 1]])}, but a tensor of shape {crossing.shape} "
                "crosses it only for some batches; expected the same tensors in every forward pass"
            )
        return self._values[crossing.key]


def _allocate_like(x: Tensor, received: Tensor) -> Tensor:
    """Return an empty tensor with the shape of ``received``, and the dtype and, if possible, the strides of ``x``."""
    return torch.empty_like(x) if x.shape == received.shape else x.new_empty(received.shape)
