"""The mean of replicas that take local steps, which is the model that a scenario evaluates and saves."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from itertools import accumulate, chain, groupby
from typing import Any
from weakref import WeakKeyDictionary, WeakValueDictionary

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.fsdp import FSDPModule

from simdist._src.extras.real_jobs.param_stack import to_local

_PIECE_ELEMENTS = 2**26
_GUARDS: WeakKeyDictionary[nn.Module, ExitStack] = WeakKeyDictionary()
_WATCHED: WeakKeyDictionary[nn.Module, tuple[list[str], Callable[[Tensor], object]]] = WeakKeyDictionary()


@torch.no_grad()
def average_in_place(tensors: Sequence[Tensor], group: dist.ProcessGroup, dtype: torch.dtype) -> None:
    """Average this rank's shards over ``group`` in place, in buckets with at least the precision of ``dtype``."""
    shards = [to_local(x) for x in tensors]
    ends = dict(zip(shards, accumulate(x.numel() for x in shards), strict=True))
    for _, members in groupby(shards, lambda x: (ends[x] // _PIECE_ELEMENTS, x.device)):
        piece = [*members]
        flat = torch.cat([x.flatten().to(torch.promote_types(x.dtype, dtype)) for x in piece])
        dist.all_reduce(flat, group=group)
        for x, mean in zip(piece, flat.div_(group.size()).split([x.numel() for x in piece]), strict=True):
            x.copy_(mean.view(x.shape))


def reshard_units(modules: Iterable[nn.Module]) -> None:
    """Free the weights that FSDP2 keeps gathered after a forward pass, which would hide a change of the shards."""
    for module in modules:
        if isinstance(module, FSDPModule):
            module.reshard()


def guard_state_dict(model: nn.Module, replicas_differ: bool) -> None:
    """Make each ``state_dict()`` warn that includes a trained weight of ``model``, while the replicas differ."""
    if replicas_differ and model not in _GUARDS:
        _GUARDS[model] = _watch_state_dicts(model, [x for x in model.parameters() if x.requires_grad], _warn_of_mixing)
    elif not replicas_differ and model in _GUARDS:
        _GUARDS.pop(model).close()


def _warn_of_own_weights(*_: object) -> None:
    """Do nothing. Stored pickles of models name this hook by its module, so it cannot move to the migration."""


def _warn_of_mixing(_: Tensor) -> None:
    warnings.warn(
        "within a round, a model's state_dict() has one replica's weights, and a distributed checkpoint mixes "
        "those of several. Save it within `with optimizer.average_replicas():`",
        stacklevel=1,
    )


@contextmanager
def preserve_state_dicts(model: nn.Module, tensors: Collection[Tensor]) -> Iterator[None]:
    """On exit, give the state dicts that were taken within the context, and still exist, copies of ``tensors``."""
    aliases: WeakValueDictionary[int, Tensor] = WeakValueDictionary()
    with _watch_state_dicts(model, tensors, lambda x: aliases.setdefault(id(x), x)):
        yield
    with torch.no_grad():
        # With keep_vars, a state dict holds the model's own tensors.
        for shard in {*map(to_local, aliases.values())} - {*map(to_local, tensors)}:
            shard.data = shard.clone()


def _watch_state_dicts(model: nn.Module, tensors: Collection[Tensor], notify: Callable[[Tensor], object]) -> ExitStack:
    """Call ``notify`` with the entry of each of ``tensors`` in a state dict of any module, until the result closes."""
    watched = set(tensors)
    hooks = ExitStack()
    for module in model.modules():
        own = chain(module.named_parameters(recurse=False), module.named_buffers(recurse=False))
        if names := [name for name, x in own if x in watched]:
            _WATCHED[module] = names, notify
            hooks.enter_context(module.register_state_dict_post_hook(_report_entries))
    return hooks


def _report_entries(module: nn.Module, state: dict[str, Any], prefix: str, _: object) -> None:
    if module in _WATCHED:  # a copy of the model has the hook too
        names, notify = _WATCHED[module]
        for name in names:
            if isinstance(entry := state.get(prefix + name), Tensor):
                notify(entry)
