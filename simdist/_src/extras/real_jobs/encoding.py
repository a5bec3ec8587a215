"""Compression of what an optimizer sends from a training script: message codecs and stateful gradient compressors."""

from __future__ import annotations

import re
import warnings
from collections.abc import Collection, Coroutine, Iterator, Mapping, Sequence
from copy import copy
from itertools import chain
from math import prod
from typing import Any, Literal, NamedTuple, TypeVar

import torch
from pydantic import ValidationError
from torch import Tensor
from torch.utils._pytree import tree_map_only

from simdist._src.base.errors import InputError, ProgramError
from simdist._src.base.settings import Settings, describe_first_error, is_built_in
from simdist._src.engines.payload_encoding import RequestCodec
from simdist._src.engines.worker_encoding import run_encoded
from simdist._src.extras.real_jobs.param_stack import ParamStack, to_local
from simdist._src.extras.real_jobs.param_state import ONE_FILE_HINT
from simdist._src.extras.real_jobs.process_groups import ProcessGroups
from simdist._src.extras.real_jobs.rank_state import Entries
from simdist._src.extras.real_jobs.state_views import State
from simdist._src.training.aggregation import Aggregation, ReductionContext
from simdist._src.training.aggregation.aggregation import CompressionSetting
from simdist._src.training.parallelism.resharding.compression_states import reshard_compression_state
from simdist._src.training.parallelism.resharding.tensors import NoteFn
from simdist._src.worker.codecs import native
from simdist._src.worker.codecs.config import CodecName, get_cached_codec
from simdist._src.worker.program import MeshShape
from simdist._src.worker.program.interception import intercept
from simdist._src.worker.program.purity_checks import isolate_inputs
from simdist._src.worker.program.requests import Collective, Request
from simdist._src.worker.program.state_serialization import from_plain, iter_tensors, to_plain
from simdist._src.worker.program.weight_layout import MATRIX_ROLES, get_matrix_shape

T = TypeVar("T")
Batch = list[tuple[Tensor, Aggregation, ReductionContext]]

_STEP_KEY = "encoding_step"
_STATE_KEY = re.compile(r"compression@replica\d+of(\d+)@shard\d+of(\d+)")


class _Arguments(Settings):
    wire: dict[Literal["grads", "factors", "statistics"], CodecName]
    compression: CompressionSetting


class Target(NamedTuple):
    """A batch of same-shaped parameters with their ``role`` (matrix, embedding, head or vector) and learning rate."""

    stack: ParamStack
    role: str
    lr: float

    @classmethod
    def from_group(cls, stack: ParamStack, role: str, lr: float) -> Target:
        """Bundle same-shaped parameters with their group's ``lr`` and ``role`` (matrix, head, ...) for one step."""
        return cls(stack, "matrix" if role in MATRIX_ROLES else role, lr)


class Encoding:
    """Compresses what an optimizer sends, with stateless codecs (quantizers) and a stateful gradient compressor.

    ``wire`` maps kinds of message to codecs, like ``{"grads": "bf16"}``, and ``compression`` is the compressor. Raises
    InputError if either is invalid. Only an optimizer with a data-parallel process group sends gradients. On several
    ranks, compressing gradients without such a group is therefore an InputError too.

    The attribute ``purpose`` is a label for the compressor's collectives. Stochastic codecs are seeded by that label,
    ``seed`` and the step number. ``interval`` is the number of training steps per optimizer step: more than one for an
    outer optimizer, as in DiLoCo. Its first round begins after ``first_step``.
    """

    purpose = "grad_reduce"
    interval = 1
    first_step = 0

    def __init__(self, wire: Any, compression: Any, groups: ProcessGroups, seed: int) -> None:
        if isinstance(wire, Settings):
            wire = wire.model_dump(exclude_none=True)
        try:
            arguments = _Arguments(wire=wire or {}, compression=compression)
        except ValidationError as error:
            raise InputError(describe_first_error(error, _Arguments)) from None
        self.wire = {str(kind): codec for kind, codec in arguments.wire.items()}
        self.step = 0
        self._method: Aggregation | None = arguments.compression
        self._groups = groups
        self._seed = seed
        #: Each parameter's latest compressor state, the template for rebuilding the plain data in ``optimizer.state``.
        self._templates: dict[tuple[str, torch.dtype, torch.device], Any] = {}
        self._entries: State = {}
        self._results: Entries = {}
        if self._method is not None or "grads" in self.wire:
            groups.require_replicas("wire.grads" if self._method is None else "compression")
        if self._method is not None:
            self._method.check("replicas")
            if groups.replicas.size > 1:
                self._method.check_members(groups.replicas.size)
        if "grads" in self.wire and not get_cached_codec(self.wire["grads"]).pointwise:
            warnings.warn(
                f"wire.grads: {self.wire['grads']} encodes all gradients as one message, and a scenario each FSDP "
                "unit, so their results differ. A codec in the groups of compression gives the same in both",
                stacklevel=1,
            )

    @property
    def needs_all_gradients(self) -> bool:
        """Whether the gradient compressor needs the whole model's gradients at once, and so must wait for backward."""
        return self._method is not None and self._method.whole

    def create_state(self, target: Target) -> Entries:
        """Return the initial step counter and gradient compressor state of each parameter in the batch ``target``."""
        entries: Entries = {param: {_STEP_KEY: torch.tensor(0)} for param in target.stack.params.values()}
        for param, method, link in self._iter_compressed([target]):
            initial = _initialize(param, method, link)
            self._templates.setdefault((link.name, param.dtype, param.device), initial)
            if _has_content(plain := to_plain(initial)):
                entries[param][_make_key(link)] = plain
        return entries

    def begin_step(self, state: State) -> Encoding:
        """Return a copy of this compression handler with the next step's number, bound to the optimizer's ``state``."""
        following = copy(self)
        following.step = (read_step(state) or self.first_step) + self.interval
        following._entries = state
        following._results = {}
        return following

    def commit(self, params: Collection[Tensor]) -> None:
        """Write the gradient compressors' new states and the step number to ``optimizer.state`` for ``params``."""
        for param, step in zip(params, torch.full([len(params)], self.step).unbind(), strict=True):
            self._entries[param].update({_STEP_KEY: step} | self._results.get(param, {}))

    def check_groups(self, targets: Sequence[Target]) -> None:
        """Check the gradient compression settings against the parameters in ``targets``.

        Raises InputError if a name pattern matches no parameter. Warns if a compressor ends up compressing no gradient.
        """
        if self._method is None:
            return
        roles = {name: target.role for target in targets for name in target.stack.params}
        compressed = {link.name for _, _, link in self._iter_compressed(targets)}
        try:
            notes = [f"compression.{note}" for note in self._method.review_parameters(roles, compressed)]
        except InputError as error:
            raise InputError(f"compression.{error}") from None
        if not (notes or compressed):
            notes.append(f"compression: {self._method.name} applies to none of the gradients")
        for note in notes if self._groups.replicas.size > 1 else ():
            warnings.warn(note, stacklevel=1)

    async def apply_codecs(self, program: Coroutine[Any, Any, T]) -> T:
        """Run the coroutine ``program`` and return its result, quantizing what its collectives send as configured."""

        def replace_request(request: Request) -> Coroutine[Any, Any, Tensor] | None:
            if not isinstance(request, Collective) or request.label.free or request.label.wire not in self.wire:
                return None
            name = self.wire[request.label.wire]
            if not request.tensor.is_floating_point() or name == native(request.tensor.dtype):
                return None
            return run_encoded(RequestCodec(get_cached_codec(name), request, self._seed, self.step))

        return await intercept(program, replace_request, lambda offer: offer)

    def list_batches(self, targets: Sequence[Target], grads: Mapping[Tensor, Tensor]) -> list[Batch]:
        """Group the parameters in ``targets`` by gradient compressor. Omit parameters without compressor or gradient.

        Each group is a list of tuples: (parameter, compressor, metadata such as the name and shape).
        """
        batches: dict[int, Batch] = {}
        for param, method, link in self._iter_compressed(targets):
            if param in grads:
                batches.setdefault(id(method), []).append((param, method, link))
        return list(batches.values())

    async def compress(self, batch: Batch, grads: Mapping[Tensor, Tensor]) -> dict[Tensor, Tensor]:
        """Average gradients over the replicas with a compressor, and return ``{parameter: mean gradient shard}``.

        ``batch`` has one (parameter, compressor, parameter metadata) tuple per gradient, all with the same compressor.
        """
        method = batch[0][1]
        named = {link.name: grads[param] for param, _, link in batch}
        states = {link.name: self._get_state(param, method, link) for param, _, link in batch}
        (named, states), _ = isolate_inputs(method, (named, states))
        means, new = await method.combine(named, states, {link.name: link for _, _, link in batch})
        for param, _, link in batch:
            state = self._templates[link.name, param.dtype, param.device] = new.get(link.name, states[link.name])
            if _has_content(plain := to_plain(state)):
                self._results[param] = {_make_key(link): plain}
        return {param: link.shaped(link.clean(link.flat(means[link.name]))) for param, _, link in batch}

    def _get_state(self, param: Tensor, method: Aggregation, link: ReductionContext) -> Any:
        template = self._templates[link.name, param.dtype, param.device]
        if (plain := self._entries[param].get(_make_key(link))) is None:
            return template
        dtypes = {x.dtype for x in iter_tensors(template)}  # the model may have been cast since the last step
        plain = tree_map_only(Tensor, lambda x: x if x.dtype in dtypes else x.to(param.dtype), plain)
        # Replacing the template frees the initial state's tensors.
        state = self._templates[link.name, param.dtype, param.device] = _restore(template, plain, method, link)
        return state

    def _iter_compressed(self, targets: Sequence[Target]) -> Iterator[tuple[Tensor, Aggregation, ReductionContext]]:
        if self._method is None or self._groups.replicas.size == 1:
            return
        for stack, role, lr in (target for target in targets if not target.stack.syncs_replicas):
            full_shape = stack.assignment.shape
            shape = (stack.rows, *full_shape[1:])
            for name, param in stack.params.items():
                method = self._method if self._method.whole else self._method.select_for_parameter(name, role)
                if method is None or not method.takes(
                    get_matrix_shape(full_shape, role) if method.spans_shards else shape
                ):
                    continue
                worker = stack.worker.labelled(self.purpose, name, "grads")
                real = None
                if stack.rows * worker.mesh.shards.size != full_shape[0]:
                    real = torch.arange(prod(shape), device=param.device) < to_local(param).numel()
                axis = worker.mesh.replicas
                link = ReductionContext(axis, worker, name, shape, False, self.step, lr, real, full_shape, role=role)
                yield param, method, link

    def select_state(self, targets: Sequence[Target], saved: Entries, is_own: bool) -> Entries:
        """Return this rank's gradient compressor state for the parameters in ``targets``, from checkpoint ``saved``.

        A compressor starts afresh if no rank's state was saved. ``is_own`` says that this rank presumably wrote the
        checkpoint; an empty state then counts as not saved. Raises InputError if the state is of another kind of
        compressor, or covers only other ranks. Loading on a different mesh requires the states of all saving ranks.
        """
        step = read_step(saved)
        selected: Entries = {param: {_STEP_KEY: torch.tensor(step)} for param in saved}
        notes: set[str] = set()
        for param, method, link in self._iter_compressed(targets):
            found = {key: x for key, x in saved.get(param, {}).items() if _STATE_KEY.fullmatch(str(key))}
            # PyTorch's unflattening gives an empty dict for a key that the checkpoint lacks.
            if not found or (is_own and not any(map(_has_content, found.values()))):
                continue
            initial = _initialize(param, method, link)
            plain = _select_rank(found, to_plain(initial), method, link, notes.add)
            state = _restore(initial, plain, method, link)
            got, expected = ([tuple(x.shape) for x in iter_tensors(tree)] for tree in (state, initial))
            if got != expected and is_built_in(method):  # a user's state may grow
                raise InputError(f"got the shapes {got} in the compression state of {link.name!r}; expected {expected}")
            selected[param][_make_key(link)] = plain
        for note in sorted(notes):
            warnings.warn(f"compression: {note}", stacklevel=1)
        return selected


def read_step(entries: Mapping[Tensor, Mapping[str, Any]]) -> int:
    """Return the step counter that seeds stochastic compression, as stored in ``optimizer.state``; 0 if absent."""
    # PyTorch's unflattening gives a missing key an empty dict.
    return max((int(entry.get(_STEP_KEY) or 0) for entry in entries.values()), default=0)


def strip_encoding_state(entry: Mapping[str, Any]) -> dict[str, Any]:
    """Return a parameter's saved optimizer state without the gradient compressor's state and step counter."""
    return {key: x for key, x in entry.items() if key != _STEP_KEY and not _STATE_KEY.fullmatch(str(key))}


def _select_rank(
    found: Mapping[str, Any], initial: Any, method: Aggregation, link: ReductionContext, note: NoteFn
) -> Any:
    """Return this rank's gradient compressor state for one parameter, resharded if it was saved on another mesh.

    The dict ``found`` maps keys like ``compression@replica0of2@shard1of4`` to saved states. ``initial`` is a fresh
    state of the compressor ``method``. ``link`` describes the parameter and the mesh. ``note`` receives warnings.
    """
    mesh = link.worker.mesh
    own = MeshShape(mesh.replicas.size, mesh.shards.size)
    meshes = {MeshShape(*map(int, match.groups())) for match in map(_STATE_KEY.fullmatch, found) if match}
    # PyTorch's loaders fill the keys that a checkpoint lacks from the optimizer itself, so keys of another mesh, which
    # must be from the checkpoint, take precedence.
    old = next(iter(meshes - {own}), own)
    keys = [[_format_key(replica, shard, old) for shard in range(old.shards)] for replica in range(old.replicas)]
    for key in [_make_key(link)] if old == own else chain.from_iterable(keys):
        if key not in found:
            raise InputError(
                f"got the state {list(found)} for {link.name!r}; expected {key!r}. Load this rank's state_dict(), or "
                f"delete these keys to restart the compressor. {ONE_FILE_HINT}"
            )
    if old == own:
        return found[_make_key(link)]
    assert mesh.replicas.index is not None
    assert mesh.shards.index is not None
    grid = [[found[key] for key in row] for row in keys]
    states = reshard_compression_state(
        method, False, grid, [[initial] * own.shards] * own.replicas, link.full_shape, note
    )
    return states[mesh.replicas.index][mesh.shards.index]


def _restore(template: Any, plain: Any, method: Aggregation, link: ReductionContext) -> Any:
    try:
        return from_plain(template, plain)
    except ProgramError as error:
        key = _make_key(link)
        raise InputError(f"cannot use the state {key!r} of {link.name!r} for {method.name}: {error}") from None


def _initialize(param: Tensor, method: Aggregation, link: ReductionContext) -> Any:
    return method.init(link, to_local(param).new_zeros(link.shape))


def _has_content(plain: Any) -> bool:
    return bool(plain) if isinstance(plain, dict | list) else plain is not None


def _make_key(link: ReductionContext) -> str:
    mesh = link.worker.mesh
    return _format_key(mesh.replicas.index, mesh.shards.index, MeshShape(mesh.replicas.size, mesh.shards.size))


def _format_key(replica: int | None, shard: int | None, mesh: MeshShape) -> str:
    return f"compression@replica{replica}of{mesh.replicas}@shard{shard}of{mesh.shards}"
