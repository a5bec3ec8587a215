"""A scenario's ``wire`` codecs and ``compression.replicas`` in a training script, with the compressors' state."""

from __future__ import annotations

import warnings
from collections.abc import Coroutine, Iterator, Mapping, Sequence
from copy import copy, deepcopy
from math import prod
from typing import Any, Literal, NamedTuple, TypeVar

import torch
import torch.distributed as dist
from pydantic import ValidationError
from torch import Tensor
from torch.utils._pytree import tree_map_only

from simdist.aggregation import Aggregation, ReductionContext
from simdist.aggregation.aggregation import CompressionSetting
from simdist.codecs import native
from simdist.codecs.config import CodecName, get_cached_codec
from simdist.engines.payload_encoding import RequestCodec
from simdist.engines.worker_encoding import run_encoded
from simdist.errors import InputError, ProgramError
from simdist.optim.param_stack import ParamStack, to_local
from simdist.optim.process_groups import ProcessGroups
from simdist.program.interception import intercept
from simdist.program.purity_checks import isolate_inputs
from simdist.program.requests import Collective, Request
from simdist.program.state_serialization import from_plain, iter_tensors, to_plain
from simdist.settings import Settings, describe_first_error

T = TypeVar("T")
Entries = dict[Tensor, dict[str, Any]]
Batch = list[tuple[Tensor, Aggregation, ReductionContext]]

_STEP_KEY = "encoding_step"
_STATE_KEY = "compression@"


class _Arguments(Settings):
    wire: dict[Literal["grads", "factors", "statistics"], CodecName]
    compression: CompressionSetting


class Target(NamedTuple):
    """A stack with the role and the current learning rate of its parameters."""

    stack: ParamStack
    role: str
    lr: float


class Encoding:
    """The codecs and the compressor of one optimizer.

    Attributes:
        step: The number of steps begun, which keys the codecs' noise.

    Raises:
        InputError: If a codec or compressor is invalid, or the optimizer does not average the gradients.
    """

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
        self._states: dict[str, Any] = {}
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
        """Whether the compressor compares the gradients of the whole model."""
        return self._method is not None and self._method.whole

    def begin_step(self) -> Encoding:
        """Return a copy for the next step, which replaces this object if that step is kept."""
        following = copy(self)
        following.restore(self.step + 1, dict(self._states))
        return following

    def check_groups(self, targets: Sequence[Target]) -> None:
        """Raise InputError if a group's pattern matches no parameter, and warn about groups without effect."""
        if self._method is None:
            return
        roles = {name: target.role for target in targets for name in target.stack.params}
        compressed = {link.name for _, _, link in self._iter_compressed(targets)}
        try:
            notes = [f"compression.{note}" for note in self._method._review_parameters(roles, compressed)]
        except InputError as error:
            raise InputError(f"compression.{error}") from None
        if not (notes or compressed):
            notes.append(f"compression: {self._method.name} applies to none of the gradients")
        for note in notes if self._groups.replicas.size > 1 else ():
            warnings.warn(note, stacklevel=1)

    async def apply_codecs(self, program: Coroutine[Any, Any, T]) -> T:
        """Run ``program`` with its collectives in the ``wire`` codecs."""

        def replace_request(request: Request) -> Coroutine[Any, Any, Tensor] | None:
            if not isinstance(request, Collective) or request.label.free or request.label.wire not in self.wire:
                return None
            name = self.wire[request.label.wire]
            if not request.tensor.is_floating_point() or name == native(request.tensor.dtype):
                return None
            return run_encoded(RequestCodec(get_cached_codec(name), request, self._seed, self.step))

        return await intercept(program, replace_request, lambda offer: offer)

    def list_batches(self, targets: Sequence[Target], grads: Mapping[Tensor, Tensor]) -> list[Batch]:
        """Return the parameters in ``grads`` to which a compressor applies, in one batch for each compressor."""
        batches: dict[int, Batch] = {}
        for param, method, link in self._iter_compressed(targets):
            if param in grads:
                batches.setdefault(id(method), []).append((param, method, link))
        return list(batches.values())

    async def compress(self, batch: Batch, grads: Mapping[Tensor, Tensor]) -> dict[Tensor, Tensor]:
        """Return the mean of each padded gradient shard of a batch."""
        method = batch[0][1]
        named = {link.name: grads[param] for param, _, link in batch}
        states = {link.name: self._get_state(param, method, link) for param, _, link in batch}
        (named, states), _ = isolate_inputs(method, (named, states))
        means, new = await method.combine(named, states, {link.name: link for _, _, link in batch})
        self._states |= states | new
        return {param: link.shaped(link.clean(link.flat(means[link.name]))) for param, _, link in batch}

    def _get_state(self, param: Tensor, method: Aggregation, link: ReductionContext) -> Any:
        return self._states[link.name] if link.name in self._states else _initialize(param, method, link)

    def _iter_compressed(self, targets: Sequence[Target]) -> Iterator[tuple[Tensor, Aggregation, ReductionContext]]:
        if self._method is None or self._groups.replicas.size == 1:
            return
        for stack, role, lr in (target for target in targets if not target.stack.syncs_replicas):
            full_shape = stack.assignment.shape
            shape = (stack.rows, *full_shape[1:])
            for name, param in stack.params.items():
                method = self._method if self._method.whole else self._method._select(name, role)
                if method is None or not method.takes(full_shape[-2:] if method._spans_shards else shape):
                    continue
                worker = stack.worker.labelled("grad_reduce", name, "grads")
                real = None
                if stack.rows * worker.mesh.shards.size != full_shape[0]:
                    real = torch.arange(prod(shape), device=param.device) < to_local(param).numel()
                axis = worker.mesh.replicas
                link = ReductionContext(axis, worker, name, shape, False, self.step, lr, real, full_shape, role=role)
                yield param, method, link

    def export_state(self, targets: Sequence[Target], of_all_replicas: bool) -> Entries:
        """Return what to add to each parameter's entry of a ``state_dict()``. ``of_all_replicas`` communicates."""
        params = {name: param for target in targets for name, param in target.stack.params.items()}
        entries: Entries = {param: {_STEP_KEY: torch.tensor(self.step)} for param in params.values()}
        own = {}
        for param, method, link in self._iter_compressed(targets):
            if _has_content(plain := to_plain(self._get_state(param, method, link))):
                own[link.name, _make_key(link)] = plain
        gathered = [own]
        if of_all_replicas and own:
            gathered *= self._groups.replicas.size
            dist.all_gather_object(gathered, tree_map_only(Tensor, Tensor.cpu, own), self._groups.by_axis["replicas"])
        for states in gathered:
            for (name, key), plain in states.items():
                entries[params[name]][key] = plain
        return entries

    def read_state(self, targets: Sequence[Target], saved: Entries) -> tuple[int, dict[str, Any]]:
        """Return the arguments for :meth:`restore`. A compressor that the checkpoint did not have starts afresh.

        Raises:
            InputError: If a compressor's state belongs to another rank, mesh or method.
        """
        states = {}
        for param, method, link in self._iter_compressed(targets):
            found = [key for key in saved.get(param, ()) if str(key).startswith(_STATE_KEY)]
            if not found:
                continue
            if (key := _make_key(link)) not in found:
                raise InputError(
                    f"got the state {found} for {link.name!r}; expected {key!r}. Load this rank's state_dict() or a "
                    "merged_state_dict() on the same mesh, or delete these keys to restart the compressor"
                )
            initial = _initialize(param, method, link)
            try:
                states[link.name] = from_plain(initial, deepcopy(saved[param][key]))
            except ProgramError as error:
                raise InputError(f"cannot use the state {key!r} of {link.name!r} for {method.name}: {error}") from None
            got, expected = ([tuple(x.shape) for x in iter_tensors(one)] for one in (states[link.name], initial))
            if got != expected and type(method).__module__.startswith("simdist."):  # a user's state may grow
                raise InputError(f"got the shapes {got} in the state {key!r} of {link.name!r}; expected {expected}")
        return max((int(entry.get(_STEP_KEY, 0)) for entry in saved.values()), default=0), states

    def restore(self, step: int, states: dict[str, Any]) -> None:
        """Continue from the result of :meth:`read_state`."""
        self.step = step
        self._states = states


def strip_encoding_state(entry: Any) -> Any:
    """Return a parameter's saved entry without the keys of :meth:`Encoding.export_state`."""
    if not isinstance(entry, Mapping):
        return entry
    return {key: x for key, x in entry.items() if key != _STEP_KEY and not str(key).startswith(_STATE_KEY)}


def _initialize(param: Tensor, method: Aggregation, link: ReductionContext) -> Any:
    return method.init(link, to_local(param).new_zeros(link.shape))


def _has_content(plain: Any) -> bool:
    return bool(plain) if isinstance(plain, dict | list) else plain is not None


def _make_key(link: ReductionContext) -> str:
    mesh = link.worker.mesh
    return (
        f"{_STATE_KEY}replica{mesh.replicas.index}of{mesh.replicas.size}@shard{mesh.shards.index}of{mesh.shards.size}"
    )
