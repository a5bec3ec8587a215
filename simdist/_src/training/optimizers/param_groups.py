"""Parameter groups: choose each parameter's optimizer, and batch same-shape parameters to update them together."""

from __future__ import annotations

import inspect
import mmap
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from math import prod
from typing import Any, Protocol, TypeAlias

import torch
from torch import Tensor

from simdist._src.base.errors import InputError
from simdist._src.base.settings import declares, is_built_in
from simdist._src.training.optimizers.base import MeshShape, Rule, Stack
from simdist._src.training.optimizers.tensor_slices import TensorSlices
from simdist._src.worker.linalg.meta_tensor_branching import decide
from simdist._src.worker.linalg.zero_padding import pad_batch, round_up
from simdist._src.worker.program import Worker
from simdist._src.worker.program.placement import UNSPLIT, Placement
from simdist._src.worker.program.state_serialization import DynamicState


class ParameterInfo(Protocol):
    """A parameter's name, shape and ``role``, which is its kind: hidden matrix, embedding, output head or vector."""

    @property
    def name(self) -> str: ...

    @property
    def shape(self) -> tuple[int, ...]: ...

    @property
    def role(self) -> str: ...


#: Maps a parameter name to its weight decay, or to None for the optimizer's default.
WeightDecayFn: TypeAlias = Callable[[str], "float | None"]
#: Stacks of at least this many bytes are allocated lazily with ``mmap``, which malloc uses at this size anyway.
_MAPPED_STACK_BYTES = 32 * 2**20


@dataclass(frozen=True)
class Assignment:
    """A group of same-shape parameters and the optimizer (``rule``) that updates them.

    Attributes:
        parameters: parameter names.
        shape: shape of one parameter, with the sharded dimension first.
        stack: shape and padding of the tensor into which the parameters are stacked for the optimizer ``rule``.
        whole: whether each rank holds whole matrices, as when ``[experts, m, n]`` is sharded along dimension 0.
        by_rows: whether a parameter like ``[experts, m, n]`` is sharded along m. A shard is ``[rows, experts, n]``.
        _placement: how tensor and expert parallelism divide each parameter.
        _slices: the layout of the tensor-parallel slices from which the stack is assembled, or None if the optimizer
            updates the parameters in their stored layout.
    """

    parameters: tuple[str, ...]
    shape: tuple[int, ...]
    stack: Stack
    rule: Rule
    whole: bool = False
    by_rows: bool = False
    _placement: Placement = UNSPLIT
    _slices: TensorSlices | None = None

    @property
    def placement(self) -> Placement:
        """How tensor and expert parallelism split each of ``self.parameters``: number of parts and split dimension."""
        return self._placement

    def worker(self, worker: Worker) -> Worker:
        """Return a view of ``worker`` whose FSDP group has only the ranks over which one weight matrix is sharded.

        Expert parallelism shards a matrix over fewer ranks. If each rank holds whole matrices, the group has size 1.
        """
        worker = self.placement.restrict_worker(worker)
        return worker.with_whole_matrices() if self.whole else worker

    def count_smallest_batch(self) -> int:
        """Return how many of this group's parameters must have gradients before the optimizer can start on them."""
        return -(-self.rule.count_smallest_batch(self.stack) * len(self.parameters) // len(self.stack.names))

    def joined(self, local: Mapping[str, Tensor]) -> Tensor:
        """Stack this rank's shards of ``self.parameters`` (``local``, by name) into one tensor for the optimizer.

        The result is ``[parameters, *shard]``, padded with all-zero shards to the batch size that the optimizer needs.
        If several ranks are simulated in one tensor, the dimensions that index them stay in front.
        """
        values = [local[name] for name in self.parameters]
        dim = -len(self.stack.shape) - 1
        if self._slices is not None:  # tensor parallelism occurs only in dry runs, which need no values
            return values[0].new_empty(self.stack.count, self.stack.rows, self.stack.shape[1] // self.stack._slices)
        if self.whole:
            stacked = torch.cat([x.flatten(-len(self.shape), -3) for x in values], dim)
        elif self.by_rows:
            stacked = torch.cat(
                [x.flatten(1 - len(self.shape), -2).transpose(-3, -2) for x in values], dim
            ).contiguous()
        else:
            stacked = torch.stack(values, dim)
        return pad_batch(stacked, dim, self.stack.count)

    def map_stack(self, like: Tensor) -> Tensor | None:
        """Allocate a zero tensor for the stacked gradients of ``self.parameters``, with mmap so unused pages are free.

        ``like`` holds one parameter's gradient on all simulated ranks, ``[*mesh_dims, *shard]``. The result is
        ``[*mesh_dims, parameters, *shard]``. Returns None if ``like`` is not a plain CPU tensor or has no mesh
        dimensions, if the gradients total under 32 MiB, or if the optimizer needs them in another shape.
        """
        if self.whole or self.by_rows or like.ndim == len(self.shape) or not (like.is_cpu and type(like) is Tensor):
            return None
        if like.nbytes * len(self.parameters) < _MAPPED_STACK_BYTES:
            return None
        shape = list(like.shape)
        shape.insert(-len(self.shape), self.stack.count)
        pages = mmap.mmap(-1, prod(shape) * like.dtype.itemsize, flags=mmap.MAP_PRIVATE)
        return torch.frombuffer(pages, dtype=like.dtype).view(shape)

    def parted(self, x: Tensor) -> dict[str, Tensor]:
        """Split ``x``, this rank's shards stacked over the group's parameters, into one shard per parameter name."""
        if self._slices is not None:
            return dict.fromkeys(self.parameters, x.new_empty(self._slices.shard_shape))
        dim = -len(self.stack.shape) - 1
        if not (self.whole or self.by_rows):
            return dict(zip(self.parameters, x.unbind(dim), strict=False))  # padding has no name
        per_parameter = len(self.stack.names) // len(self.parameters)
        parts = x.narrow(dim, 0, len(self.stack.names)).split(per_parameter, dim)
        if self.by_rows:
            shards = [part.transpose(-3, -2).unflatten(-2, self.shape[1:-1]) for part in parts]
        else:
            shards = [part.unflatten(-3, (-1, *self.shape[1:-2])) for part in parts]
        return dict(zip(self.parameters, shards, strict=True))


def restore_unused_params(
    a: Assignment, reached: Mapping[str, Tensor], before: tuple[Tensor, Any], after: tuple[Tensor, Any]
) -> Any:
    """Undo the optimizer step for the parameters of group ``a`` that got no gradient; return parameters and state.

    ``reached`` maps each name to a bool tensor: whether the parameter got a gradient. ``before``, ``after`` and the
    result are pairs of (shards stacked over the group's parameters, optimizer state). As in PyTorch, a parameter whose
    ``grad`` is None gets no weight decay, momentum update or step count. Nothing is undone if the group uses a
    ``torch.optim`` optimizer, because simdist cannot split that optimizer's state by parameter.
    """
    x, state = before
    new, new_state = after
    if any(isinstance(part, DynamicState) for part in state):
        return after
    flags = torch.stack([reached[name] for name in a.parameters], -1)
    if decide(flags.all(), planned=True):
        return after
    has_grad = flags.repeat_interleave(len(a.stack.names) // len(a.parameters), -1)
    has_grad = torch.nn.functional.pad(has_grad, (0, a.stack.count - has_grad.shape[-1]), value=True)
    return _select_updated(has_grad, x, new), _select_updated(has_grad, state, new_state)


def _select_updated(has_grad: Tensor, before: Any, after: Any) -> Any:
    """Return a batch of weights or optimizer states, with the optimizer step undone for some of the parameters.

    Parameter i takes ``after`` if ``has_grad[..., i]`` is True, and otherwise ``before``. Shared state takes ``after``.
    """
    if isinstance(after, tuple):
        parts = [_select_updated(has_grad, old, new) for old, new in zip(before, after, strict=True)]
        return type(after)(*parts) if hasattr(after, "_fields") else tuple(parts)
    dim = has_grad.ndim - 1
    if not isinstance(after, Tensor) or after.ndim <= dim or after.shape[dim:] != before.shape[dim:]:
        return after
    return torch.where(has_grad.reshape(*has_grad.shape, *(1 for _ in after.shape[dim + 1 :])), after, before)


def stacks(
    rule: Rule,
    parameters: Iterable[ParameterInfo],
    mesh: MeshShape,
    decay_of: WeightDecayFn = lambda name: None,
    skips: bool = False,
    batched: bool = False,
    shard_dims: Mapping[str, int] | None = None,
    padded: bool = True,
) -> tuple[Assignment, ...]:
    """Group parameters into batches that are updated together; return one item per batch, by first appearance.

    A batch has one shape, optimizer and weight decay, and for a matrix optimizer one orientation. Hidden-layer matrices
    never mix with other parameters. Raises InputError if the optimizer ``rule`` does not support a parameter's shape.

    Args:
        decay_of: returns a parameter's weight decay, or None for the default, which decays only hidden-layer matrices.
        skips: whether a step can leave a parameter without a gradient, so that each needs its own step count.
        batched: limit each batch of matrices to one matrix per rank, like ``create_param_batches`` in microsoft/dion.
            Otherwise a batch has no size limit.
        shard_dims: the sharded dimension by parameter name, where it is not 0.
        padded: whether to pad a batch to :meth:`Rule.multiple` even if its optimizer supports unequal owners.
    """
    groups: dict[tuple[Rule, tuple[int, ...], float, bool, int, Placement, bool], list[str]] = {}
    for parameter in parameters:
        placement = getattr(parameter, "placement", UNSPLIT)
        shape = placement.join_slices(parameter.shape)
        chosen = rule.rule_for(parameter.role).select_for_shape(shape)
        check_parameter(chosen, shape, parameter.name, placement.restrict_mesh(mesh))
        dim = shard_dims.get(parameter.name, 0) if shard_dims else 0
        if dim and chosen.by_matrix:
            chosen.check(shape[-2:], parameter.name, placement.restrict_mesh(mesh))
        override = decay_of(parameter.name)
        hidden = parameter.role == "matrix"
        default = chosen.matrix_decay if hidden else get_auxiliary_decay(rule, parameter.role)
        decay = default if override is None else override
        if placement.tensor > 1 and chosen.tensor_form is None:
            placement = Placement(experts=placement.experts)
        inputs_first = hidden and chosen.by_matrix and _is_inputs_first(parameter, chosen)
        key = chosen, tuple(parameter.shape), decay, hidden, dim, placement, inputs_first
        groups.setdefault(key, []).append(parameter.name)
    assignments = []
    for (chosen, shape, decay, _, dim, placement, inputs_first), names in groups.items():
        own = placement.restrict_mesh(MeshShape(1, mesh.shards) if stays_in_replica(chosen, placement) else mesh)
        size = _count_batch(chosen, shape, own, dim, placement) if batched and chosen.by_matrix else len(names)
        pads = padded or _needs_padding(chosen)
        for first in range(0, len(names), size):
            a = _assignment(chosen, tuple(names[first : first + size]), shape, decay, own, skips, dim)
            a = replace(a, _placement=placement)
            if placement.tensor > 1:
                a = _assign_slices(a, placement.join_slices(shape), own, dim)
            a = replace(a, stack=replace(a.stack, inputs_first=inputs_first))
            assignments.append(a if pads else replace(a, stack=_drop_padding(a.stack)))
    return tuple(assignments)


def _is_inputs_first(parameter: ParameterInfo, rule: Rule) -> bool:
    inputs_first: bool | None = getattr(parameter, "inputs_first", False)
    if inputs_first is None:
        roles = ("stacked", "stacked_transposed") if len(parameter.shape) > 2 else ("matrix", "transposed")
        raise InputError(
            f"workload.roles: {rule.name} needs the outputs of {parameter.name!r} of shape {tuple(parameter.shape)}, "
            f"which the forward pass does not show; expected the role {roles[0]} for outputs x inputs, {roles[1]} for "
            "inputs x outputs, or vector"
        )
    return inputs_first


def get_auxiliary_decay(rule: Rule, role: str) -> float:
    """Return the weight decay of parameters that are no hidden matrices: zero, unless ``auxiliary`` trains them."""
    chosen = rule.rule_for(role)
    return chosen.weight_decay if chosen is getattr(rule, "auxiliary", None) else 0.0


def replace_rule(a: Assignment, rule: Rule, decay: float) -> Assignment:
    """Return the parameter group ``a`` with other hyperparameters of its optimizer, and another weight decay."""
    return replace(a, rule=rule._select_for_mesh(a.stack.mesh), stack=replace(a.stack, decay=decay))


def stays_in_replica(rule: Rule, placement: Placement) -> bool:
    """Return whether each data-parallel replica computes a parameter's whole optimizer update redundantly.

    True for a tensor- or expert-parallel ``placement`` if the optimizer ``rule`` gathers whole matrices, as Muon does.
    In other cases, the replicas may share the work of orthonormalization.
    """
    return placement != UNSPLIT and rule.tensor_form == "owners"


def move_to_front(shape: Sequence[int], dim: int) -> tuple[int, ...]:
    """Return ``shape`` with the dimension ``dim`` first and the others in their order."""
    return (shape[dim], *shape[:dim], *shape[dim + 1 :])


def _count_batch(rule: Rule, shape: tuple[int, ...], mesh: MeshShape, dim: int, placement: Placement) -> int:
    """Return how many parameters to update at once so that each rank gets one whole matrix to orthonormalize.

    For example, 8 ranks need 8 ordinary weights, but only 2 parameters that each hold the matrices of 4 experts.
    """
    if placement.tensor > 1:
        return placement.tensor * (mesh.shards if rule.tensor_form == "owners" and len(shape) == 2 else 1)
    if dim:
        return max(1, mesh.owners // prod(shape[:-2]))
    if len(shape) > 2:
        # Each shard holds full matrices, which are divided among the replicas.
        return max(1, mesh.replicas // (-(-shape[0] // mesh.shards) * prod(shape[1:-2])))
    return mesh.owners


def check_parameter(rule: Rule, shape: tuple[int, ...], name: str, mesh: MeshShape) -> None:
    """Raise InputError if the optimizer ``rule`` does not support a parameter of this unsharded shape."""
    if rule.by_matrix and len(shape) > 2:
        rule.check_stacked(name)
        rule.check(shape[-2:], name, MeshShape(mesh.replicas, 1))
    else:
        rule.check(shape, name, mesh)


def _assignment(
    rule: Rule, names: tuple[str, ...], shape: tuple[int, ...], decay: float, mesh: MeshShape, skips: bool, dim: int = 0
) -> Assignment:
    """Build the description of how the parameters ``names`` are stacked into one tensor for the optimizer ``rule``.

    All have the unsharded ``shape``, are sharded along ``dim`` and use the weight decay ``decay``. ``skips`` is whether
    a step can leave one of them without a gradient.
    """
    shape = move_to_front(shape, dim)
    rows = -(-shape[0] // mesh.shards)
    is_whole = not dim and rule.by_matrix and len(shape) > 2
    unsharded = MeshShape(mesh.replicas, 1)
    rule = rule._select_for_mesh(unsharded if is_whole else mesh)
    if dim and rule.by_matrix:
        matrices = [f"{name}[{i}]" for name in names for i in range(prod(shape[1:-1]))]
        count = round_up(len(matrices), rule.multiple(mesh))
        stack = Stack.of(matrices, (shape[0], shape[-1]), rows, count, mesh, decay)
        return Assignment(names, shape, replace(stack, title="+".join(names), skips=skips), rule, by_rows=True)
    if not is_whole:
        count = round_up(len(names), rule.multiple(mesh))
        stack = replace(Stack.of(names, shape, rows, count, mesh, decay), skips=skips)
        return Assignment(names, shape, stack, rule)
    # Number of matrices per index of the first dimension.
    inner = prod(shape[1:-2])
    entries = [(name, i) for name in names for i in range(rows * inner)]
    count = round_up(len(entries), rule.multiple(unsharded))
    keys: list[str | None] = []
    for shard in range(mesh.shards):
        for name, i in entries:
            entry = shard * rows * inner + i
            keys.append(f"{name}[{entry}]" if entry < shape[0] * inner else None)
        keys += [None] * (count - len(entries))
    labels = tuple(f"{name}[{i}]" for name, i in entries)
    stack = Stack(labels, shape[-2:], shape[-2], count, unsharded, decay, tuple(keys), "+".join(names), skips)
    return Assignment(names, shape, stack, rule, whole=True)


def _assign_slices(a: Assignment, shape: tuple[int, ...], mesh: MeshShape, dim: int) -> Assignment:
    """Return a copy of the parameter group ``a`` that describes the optimizer's input under tensor parallelism.

    With T tensor-parallel ranks, each rank updates either 1/T of the matrices (Muon) or a slice of every matrix (Dion).
    ``shape`` is a parameter's shape before slicing, and ``dim`` is the dimension that FSDP shards.
    """
    form = a.rule.tensor_form
    assert form is not None
    size = a.placement.tensor
    if form == "owners":
        stack = _assignment(a.rule, a.parameters[::size], shape, a.stack.decay, mesh, a.stack.skips, dim).stack
    else:
        m, n = shape[-2:] if a.placement.tensor_dim == -1 else reversed(shape[-2:])
        count = round_up(len(a.stack.names), size)
        stack = Stack.of(a.stack.names, (m, n), -(-m // a.stack.mesh.shards), count, a.stack.mesh, a.stack.decay)
        stack = replace(stack, keys=stack.keys * (mesh.shards if a.whole else 1), _slices=size)
    slices = TensorSlices(form, (-(-a.shape[0] // mesh.shards), *a.shape[1:]), len(a.parameters))
    return replace(a, stack=replace(stack, title="+".join(a.parameters)), _slices=slices)


def _needs_padding(rule: Rule) -> bool:
    """Return whether a user's code sees the stacks of ``rule``, and so may rely on ranks that divide them evenly."""
    if declares(rule, "supports_unequal_owners"):
        return False
    base = next(filter(is_built_in, type(rule).__mro__))
    # This hook receives only the matrices that are sent.
    methods = {name for name, _ in inspect.getmembers(base, inspect.isfunction)} - {"exchange_factor", "__hash__"}
    methods.discard("model_post_init")  # pydantic gives every subclass its own
    overrides = any(getattr(type(rule), name) is not getattr(base, name) for name in methods)
    return overrides or not rule.supports_unequal_owners


def _drop_padding(stack: Stack) -> Stack:
    """Return ``stack`` without dummies. Its title stays, because it names ledger rows and seeds the codecs' noise."""
    # A single matrix keeps one dummy, because torch multiplies a batch of one with kernels that round differently.
    count = min(stack.count, max(2, len(stack.names)))
    keys = tuple(key for index, key in enumerate(stack.keys) if index % stack.count < count)
    return replace(stack, count=count, keys=keys)
