"""Which rule for which parameter: routing by role, and stacking of equal shapes."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from math import prod
from typing import Any, Protocol, TypeAlias

import torch
from torch import Tensor

from simdist.compat.signatures import accept_old_arguments, init_assignment
from simdist.linalg.control_flow import decide
from simdist.optimizers.base import MeshShape, Rule, Stack
from simdist.program import Worker
from simdist.program.state_serialization import Loose


class Parameter(Protocol):
    """What routing needs to know of a parameter; ``simdist.workloads.workload.ParamSpec`` is one."""

    @property
    def name(self) -> str: ...

    @property
    def shape(self) -> tuple[int, ...]: ...

    @property
    def role(self) -> str: ...


#: parameter name to the weight decay that is wanted for it; None: what the rule says
DecayOf: TypeAlias = Callable[[str], "float | None"]


@accept_old_arguments(init_assignment)
@dataclass(frozen=True)
class Assignment:
    """Parameters of equal shape, and the rule that updates them (the optimizer itself, or its auxiliary rule).

    Attributes:
        parameters: their names.
        stack: as the rule sees them.
        whole: each shard holds whole matrices, others than the other shards: those of a parameter of more than two
            dimensions that is cut along its first.
    """

    parameters: tuple[str, ...]
    shape: tuple[int, ...]
    stack: Stack
    rule: Rule
    whole: bool = False

    def worker(self, worker: Worker) -> Worker:
        """Return the handle for the rule."""
        return worker.with_whole_matrices() if self.whole else worker

    def joined(self, local: Mapping[str, Tensor]) -> Tensor:
        """Return ``[..., count, rows, ...]`` from this worker's rows of the parameters, with all-zero dummies."""
        values, at = [local[name] for name in self.parameters], -len(self.stack.shape) - 1
        if self.whole:
            found = torch.cat([x.flatten(-len(self.shape), -3) for x in values], at)
        else:
            found = torch.stack(values, at)
        dummies = self.stack.count - found.shape[at]
        if not dummies:
            return found
        shape = list(found.shape)
        shape[at] = dummies
        return torch.cat([found, found.new_zeros(shape)], at)

    def parted(self, x: Tensor) -> dict[str, Tensor]:
        """Return this worker's rows of each parameter: the inverse of :meth:`joined`."""
        at = -len(self.stack.shape) - 1
        if not self.whole:
            return {name: x.select(at, i) for i, name in enumerate(self.parameters)}
        middle = self.shape[1:-2]
        each = len(self.stack.names) // len(self.parameters)
        parts = x.narrow(at, 0, len(self.stack.names)).split(each, at)
        return {name: part.unflatten(-3, (-1, *middle)) for name, part in zip(self.parameters, parts, strict=True)}


def sat_out(a: Assignment, reached: Mapping[str, Tensor], before: tuple[Tensor, Any], after: tuple[Tensor, Any]) -> Any:
    """Return the parameters and the state after a step, as they were where no loss reached one.

    Optimizers pass over parameters whose ``grad`` is None: no decay, no momentum, no count of the step. What a torch
    class as a rule remembers cannot be taken apart: it gets zeros for such a gradient.

    Args:
        reached: parameter name to whether a loss reached it in this step, with leading worker axes.
    """
    (x, state), (new, later) = before, after
    if any(isinstance(part, Loose) for part in state):
        return after
    flags = torch.stack([reached[name] for name in a.parameters], -1)
    if decide(flags.all(), planned=True):
        return after
    moves = flags.repeat_interleave(len(a.stack.names) // len(a.parameters), -1)
    moves = torch.nn.functional.pad(moves, (0, a.stack.count - moves.shape[-1]), value=True)
    return _kept(moves, x, new), _kept(moves, state, later)


def _kept(moves: Tensor, before: Any, after: Any) -> Any:
    """Return ``after`` where a place ``[..., count]`` moves, else ``before``; what places share goes on."""
    if isinstance(after, tuple):
        parts = [_kept(moves, old, new) for old, new in zip(before, after, strict=True)]
        return type(after)(*parts) if hasattr(after, "_fields") else tuple(parts)
    at = moves.ndim - 1
    if not isinstance(after, Tensor) or after.ndim <= at or after.shape[at:] != before.shape[at:]:
        return after
    return torch.where(moves.reshape(*moves.shape, *(1 for _ in after.shape[at + 1 :])), after, before)


def stacks(
    rule: Rule,
    parameters: Iterable[Parameter],
    mesh: MeshShape,
    decay_of: DecayOf = lambda name: None,
    skips: bool = False,
    batched: bool = False,
) -> tuple[Assignment, ...]:
    """Group parameters into stacks, in the order in which their shapes first appear.

    Parameters of one stack share shape, rule, whether they are hidden matrices (role ``matrix``), and weight decay,
    which by default is for those only. A stack's length is padded with dummies to a multiple of
    ``rule.multiple(mesh)``; with more matrices than owners each owner holds several.

    Args:
        skips: see :attr:`Stack.skips`.
        batched: cut the matrices of one shape into batches of one for each owner, as microsoft/dion's Dion does
            (``create_param_batches``); else they are one stack, which its other optimizers call a megabatch.

    Raises:
        InputError: when the rule cannot treat a matrix of this shape.
    """
    groups: dict[tuple[Rule, tuple[int, ...], float, bool], list[str]] = {}
    for parameter in parameters:
        shape = tuple(parameter.shape)
        chosen = rule.rule_for(parameter.role).suited(shape)
        check(chosen, shape, parameter.name, mesh)
        wanted = decay_of(parameter.name)
        hidden = parameter.role == "matrix"
        decay = wanted if wanted is not None else chosen.matrix_decay if hidden else 0.0
        groups.setdefault((chosen, shape, decay, hidden), []).append(parameter.name)
    return tuple(
        _assignment(chosen, tuple(some), shape, decay, mesh, skips)
        for (chosen, shape, decay, _), names in groups.items()
        for some in (_batches(names, shape, mesh) if batched and chosen.by_matrix else [names])
    )


def _batches(names: Sequence[str], shape: tuple[int, ...], mesh: MeshShape) -> list[Sequence[str]]:
    """Cut parameters into batches of as many matrices as there are owners, or of one parameter that holds more."""
    size = mesh.owners
    if len(shape) > 2:
        # each shard has whole matrices, which replicas share out
        size = max(1, mesh.replicas // (-(-shape[0] // mesh.shards) * prod(shape[1:-2])))
    return [names[first : first + size] for first in range(0, len(names), size)]


def check(rule: Rule, shape: tuple[int, ...], name: str, mesh: MeshShape) -> None:
    """Raise InputError when a rule cannot treat a parameter of this full shape."""
    if rule.by_matrix and len(shape) > 2:
        rule.check_stacked(name)
        rule.check(shape[-2:], name, MeshShape(mesh.replicas, 1))
    else:
        rule.check(shape, name, mesh)


def _assignment(
    rule: Rule, names: tuple[str, ...], shape: tuple[int, ...], decay: float, mesh: MeshShape, skips: bool
) -> Assignment:
    rows = -(-shape[0] // mesh.shards)
    if not (rule.by_matrix and len(shape) > 2):
        count = _padded(len(names), rule.multiple(mesh))
        stack = replace(Stack.of(names, shape, rows, count, mesh, decay), skips=skips)
        return Assignment(names, shape, stack, rule)
    own = MeshShape(mesh.replicas, 1)
    # matrices of one entry along the first dimension
    inner = prod(shape[1:-2])
    places = [(name, i) for name in names for i in range(rows * inner)]
    count = _padded(len(places), rule.multiple(own))
    keys: list[str | None] = []
    for shard in range(mesh.shards):
        for name, i in places:
            entry = shard * rows * inner + i
            keys.append(f"{name}[{entry}]" if entry < shape[0] * inner else None)
        keys += [None] * (count - len(places))
    labels = tuple(f"{name}[{i}]" for name, i in places)
    stack = Stack(labels, shape[-2:], shape[-2], count, own, decay, tuple(keys), "+".join(names), skips)
    return Assignment(names, shape, stack, rule, whole=True)


def _padded(count: int, multiple: int) -> int:
    return -(-count // multiple) * multiple
