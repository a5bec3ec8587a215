"""Disabling of the all-reduce by which DDP and FSDP2 average gradients over replicas, so that an optimizer can."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks.debugging_hooks import noop_hook
from torch.distributed.fsdp import FSDPModule
from torch.distributed.fsdp._fully_shard._fsdp_common import FSDPMeshInfo, HSDPMeshInfo
from torch.nn.parallel import DistributedDataParallel
from torch.utils.hooks import RemovableHandle

from simdist.errors import InputError

#: DDP accepts only one communication hook, but a script may create several optimizers for a model, one after another.
_HOOKED: WeakSet[DistributedDataParallel] = WeakSet()
#: The process group over which each of FSDP's parameter groups was reduced, until :func:`disable_fsdp_reduction`.
_REPLICATED: WeakKeyDictionary[Any, dist.ProcessGroup] = WeakKeyDictionary()
#: The DDP modules created since this module was imported, with the hook that offers each in its first forward pass.
_WRAPPERS: WeakKeyDictionary[DistributedDataParallel, RemovableHandle | None] = WeakKeyDictionary()
_WATCHERS: WeakKeyDictionary[Any, Callable[[Any, DistributedDataParallel], None]] = WeakKeyDictionary()


def watch_ddp_modules(owner: Any, callback: Callable[[Any, DistributedDataParallel], None]) -> None:
    """Call ``callback(owner, ddp)`` for each DDP module that exists, and for each later one while ``owner`` lives.

    Trainers wrap the model themselves, before or after the optimizer is created, and never show it the wrapper.
    """
    _WATCHERS[owner] = callback
    for ddp in list(_WRAPPERS):
        if hasattr(ddp, "reducer"):
            callback(owner, ddp)


def _record_wrapper(parent: nn.Module, name: str, _: nn.Module | None) -> None:
    if name == "module" and isinstance(parent, DistributedDataParallel):
        # The constructor has yet to create the reducer.
        hook = parent.register_forward_pre_hook(torch.compiler.disable(_offer_wrapper)) if _WATCHERS else None
        _WRAPPERS[parent] = hook


def _offer_wrapper(ddp: DistributedDataParallel, _: Any) -> None:
    if (hook := _WRAPPERS.get(ddp)) is not None:
        hook.remove()
        for owner, callback in list(_WATCHERS.items()):
            callback(owner, ddp)


nn.modules.module.register_module_module_registration_hook(_record_wrapper)


def disable_ddp_reduction(ddp: DistributedDataParallel, params: Collection[Tensor]) -> None:
    """Make DDP leave the gradients unreduced, for an optimizer that updates ``params``.

    Unlike ``no_sync``, a hook keeps DDP's buffer broadcasts and its handling of unused parameters.

    Raises:
        InputError: If the model has other trainable parameters, whose replicas would diverge.
        RuntimeError: If the script has registered a communication hook of its own.
    """
    require_parameters(ddp.module.named_parameters(), params, "a DDP module")
    if ddp not in _HOOKED:
        ddp.register_comm_hook(None, noop_hook)
        _HOOKED.add(ddp)


def list_fsdp_groups(module: nn.Module) -> list[Any]:
    """Return FSDP2's groups of parameters that are gathered and reduced together."""
    groups: list[Any] = []
    for unit in module.modules():
        if isinstance(unit, FSDPModule):
            state: Any = unit._get_fsdp_state()
            # Earlier versions of torch have one group for each unit.
            groups += getattr(state, "_fsdp_param_groups", None) or [state._fsdp_param_group]
    return [group for group in dict.fromkeys(groups) if group is not None]


def find_fsdp_replicas(module: nn.Module) -> dict[Any, dist.ProcessGroup]:
    """Return the process group of the replicas for each of FSDP2's parameter groups that is on an HSDP mesh."""
    replicas = {}
    for group in list_fsdp_groups(module):
        if isinstance(group.mesh_info, HSDPMeshInfo):
            replicas[group] = group.mesh_info.replicate_process_group
        elif group in _REPLICATED:
            replicas[group] = _REPLICATED[group]
    return replicas


def disable_fsdp_reduction(groups: Iterable[Any]) -> None:
    """Make FSDP2's parameter ``groups`` reduce only within a replica.

    FSDP2 has no setting for this: ``set_requires_all_reduce(False)`` also withholds the gradients.
    """
    for group in groups:
        if not isinstance(hybrid := group.mesh_info, HSDPMeshInfo):
            continue
        _REPLICATED[group] = hybrid.replicate_process_group
        group.mesh_info = FSDPMeshInfo.__new__(FSDPMeshInfo)
        vars(group.mesh_info).update(vars(hybrid), replicate_mesh_dim=None)
        if group.post_forward_mesh_info == hybrid:
            group.post_forward_mesh_info = group.mesh_info
        # The optimizer averages over the replicas what FSDP would have summed before dividing by this factor.
        if getattr(group, "gradient_divide_factor", None) is not None:
            group.gradient_divide_factor /= hybrid.replicate_mesh_size


def require_parameters(members: Iterable[tuple[str, Tensor]], params: Collection[Tensor], wrapper: str) -> None:
    """Raise InputError if a wrapper has trainable ``members`` beside ``params``, whose replicas would diverge."""
    for name, param in members:
        if param.requires_grad and param not in params:
            raise InputError(
                f"replicas: got {wrapper} whose parameter {name!r} is not in this optimizer, so its gradient "
                "would not be averaged; expected all trainable parameters (give AdamW's the role 'vector')"
            )
