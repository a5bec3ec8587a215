"""Suspension of DDP's and FSDP2's gradient all-reduce over replicas, for optimizers that synchronize the replicas.

The all-reduce resumes when an ordinary optimizer, such as ``torch.optim.AdamW``, steps the same parameters. All ranks
must switch together, so only steps and forward passes switch the all-reduce. Garbage collection never does, because its
timing differs between ranks.

Importing :mod:`simdist.optim` installs no hook. An optimizer with several replicas changes the process in these ways:

- Global hooks on the registration of submodules and on optimizer steps stay until the process ends. They notice DDP
  wrappers that a trainer creates later, and resume the all-reduce for another optimizer.
- Under DDP, a communication hook skips the all-reduce for as long as the wrapper lives. With local steps, DDP also gets
  ``no_sync`` and ``broadcast_buffers=False``.
- Under HSDP and ``replicate``, FSDP2's private ``mesh_info`` is replaced. ``replicas=mesh["replicate"]`` avoids that.
"""

import warnings
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from functools import cache
from typing import Any, TypeAlias
from weakref import WeakKeyDictionary, WeakSet

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch._C._distributed_c10d import GradBucket
from torch.distributed.algorithms.ddp_comm_hooks.debugging_hooks import noop_hook
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.distributed.fsdp import FSDPModule
from torch.distributed.fsdp._fully_shard._fsdp_common import DataParallelMeshInfo, DDPMeshInfo, FSDPMeshInfo
from torch.nn.parallel import DistributedDataParallel
from torch.optim.optimizer import register_optimizer_step_pre_hook

from simdist._src.base.errors import InputError
from simdist._src.extras.real_jobs.param_stack import to_local
from simdist._src.extras.real_jobs.wrapper_search import end_searches

#: The minor versions of torch with which the tests of takeover and handover in ``tests/extras/real_jobs`` have passed.
_TESTED_TORCH = ("2.13", "2.14", "2.15", "2.16")
#: A DDP module, or one of FSDP2's groups of parameters that are gathered and reduced together.
Wrapper: TypeAlias = Any


@dataclass
class _Reduction:
    """Records whether DDP's or HSDP's gradient all-reduce is suspended, and FSDP2's mesh info to restore later."""

    replicas: dist.ProcessGroup
    hybrid: DDPMeshInfo | None = None
    is_suspended: bool = False
    #: DDP's own ``broadcast_buffers``, while local steps override it.
    broadcast_buffers: bool | None = None

    def __reduce__(self) -> tuple[type[None], tuple[()]]:
        # A copy of DDP keeps the states of its hooks, but not the hooks, and a process group cannot be pickled.
        return type(None), ()


_REDUCTIONS: WeakKeyDictionary[Wrapper, _Reduction] = WeakKeyDictionary()
_AVERAGING_OPTIMIZERS: WeakSet[torch.optim.Optimizer] = WeakSet()


def register_averaging_optimizer(optimizer: torch.optim.Optimizer) -> None:
    """Record that ``optimizer`` averages gradients itself, and so does not need DDP's or HSDP's all-reduce.

    :func:`suspend_reduction` disables that all-reduce. A step of an unregistered optimizer enables it again.
    """
    _AVERAGING_OPTIMIZERS.add(optimizer)
    _watch_optimizer_steps()


def suspend_reduction(wrapper: Wrapper, is_local: bool = False) -> bool:
    """Stop DDP or FSDP2 from averaging gradients over replicas, and return whether it was averaging until now.

    ``wrapper`` is a DDP module or an ``FSDPParamGroup``. Raises InputError if DDP already has a communication hook.
    With ``is_local``, DDP also stops sending buffers and the flags of unused parameters.
    """
    if wrapper not in _REDUCTIONS and isinstance(wrapper, DistributedDataParallel):
        # Unlike no_sync, a hook keeps DDP's buffer broadcasts and its handling of unused parameters.
        reduction = _Reduction(wrapper.process_group)
        try:
            wrapper.register_comm_hook(reduction, _reduce_bucket)
        except RuntimeError as error:
            raise InputError(
                "replicas: got a DDP module that has a communication hook, which would keep averaging the gradients; "
                "expected none, since the optimizer replaces the all-reduce"
            ) from error
        _REDUCTIONS[wrapper] = reduction
    elif wrapper not in _REDUCTIONS:
        _check_torch_version()
        _REDUCTIONS[wrapper] = _Reduction(wrapper.mesh_info.replicate_process_group, wrapper.mesh_info)
    has_averaged = not _REDUCTIONS[wrapper].is_suspended
    if has_averaged:
        _set_suspended(wrapper, True)
    if isinstance(wrapper, DistributedDataParallel):
        _set_local(wrapper, is_local)
    return has_averaged


def _set_local(ddp: DistributedDataParallel, is_local: bool) -> None:
    reduction = _REDUCTIONS[ddp]
    if reduction.broadcast_buffers is not None:
        ddp.broadcast_buffers = reduction.broadcast_buffers
        ddp.require_backward_grad_sync = True
    reduction.broadcast_buffers = ddp.broadcast_buffers if is_local else None
    if is_local:
        ddp.broadcast_buffers = False
        ddp.require_backward_grad_sync = ddp.static_graph  # a static graph fails under no_sync


# DDP compares the annotations with classes, so they must not be strings.
def _reduce_bucket(state: _Reduction, bucket: GradBucket) -> torch.futures.Future[Tensor]:
    return noop_hook(None, bucket) if state.is_suspended else allreduce_hook(state.replicas, bucket)


def _set_suspended(wrapper: Wrapper, is_suspended: bool) -> None:
    reduction = _REDUCTIONS[wrapper]
    reduction.is_suspended = is_suspended
    if (hybrid := reduction.hybrid) is None:
        _set_local(wrapper, False)
        return
    # FSDP2 has no public API to skip only the all-reduce: set_requires_all_reduce(False) also withholds the gradients,
    # and a hook from set_all_reduce_hook runs after the all-reduce.
    mesh_info: DataParallelMeshInfo = hybrid
    if is_suspended:
        mesh_info = object.__new__(FSDPMeshInfo if isinstance(hybrid, FSDPMeshInfo) else DataParallelMeshInfo)
        vars(mesh_info).update(vars(hybrid), replicate_mesh_dim=None)
    if wrapper.post_forward_mesh_info == wrapper.mesh_info:
        wrapper.post_forward_mesh_info = mesh_info
    wrapper.mesh_info = mesh_info
    # FSDP would sum over the replicas and divide by this factor. The optimizer takes their mean instead, which already
    # divides by their number.
    if (factor := getattr(wrapper, "gradient_divide_factor", None)) is not None:
        size = hybrid.replicate_mesh_size
        wrapper.gradient_divide_factor = factor / size if is_suspended else factor * size


def _check_torch_version() -> None:
    if ".".join(torch.__version__.split(".")[:2]) not in _TESTED_TORCH:
        warnings.warn(
            f"replicas: under HSDP, the optimizer replaces a private part of FSDP2, and is tested with torch "
            f"{', '.join(_TESTED_TORCH)}, not {torch.__version__}. To avoid that, shard over "
            "mesh['shard'] and pass replicas=mesh['replicate']",
            stacklevel=1,
        )


@cache
def _watch_optimizer_steps() -> None:
    register_optimizer_step_pre_hook(torch.compiler.disable(_resume_reductions))


def _resume_reductions(optimizer: torch.optim.Optimizer, *_: Any) -> None:
    """Step pre-hook that restores DDP's or HSDP's gradient all-reduce for the parameters of ``optimizer``.

    A simdist optimizer may have disabled the all-reduce earlier. The hook then also averages the current gradients,
    since backward did not. The hook does nothing if ``optimizer`` synchronizes the replicas itself.
    """
    # A wrapper such as Lookahead shares the groups of the optimizer inside it.
    own_groups = {id(group) for optimizer in _AVERAGING_OPTIMIZERS for group in optimizer.param_groups}
    if any(id(group) in own_groups for group in optimizer.param_groups):
        return
    # A container such as torchtitan's has groups of its own. This hook runs again for each optimizer that it steps.
    if isinstance(optimizer, Iterable) and any(member in _AVERAGING_OPTIMIZERS for member in optimizer):
        return
    params = {param for group in optimizer.param_groups for param in group["params"]}
    end_searches(params)
    for wrapper, reduction in list(_REDUCTIONS.items()):
        if not reduction.is_suspended or params.isdisjoint(members := list_wrapped_parameters(wrapper)):
            continue
        _set_suspended(wrapper, False)
        with torch.no_grad():
            for grad in (to_local(param.grad) for param in members if param.grad is not None):
                dist.all_reduce(grad.div_(reduction.replicas.size()), group=reduction.replicas)


def list_wrapped_parameters(wrapper: Wrapper) -> list[Tensor]:
    """Return the parameters whose gradients a DDP module, or one of FSDP2's parameter groups, reduces."""
    if isinstance(wrapper, DistributedDataParallel):
        return list(wrapper.parameters())
    return [param.sharded_param for param in wrapper.fsdp_params]


def list_fsdp_groups(module: nn.Module) -> list[Wrapper]:
    """Return FSDP2's groups of parameters that are gathered and reduced together."""
    groups: list[Wrapper] = []
    for unit in module.modules():
        if isinstance(unit, FSDPModule):
            state: Any = unit._get_fsdp_state()
            # Earlier versions of torch have one group for each unit.
            groups += getattr(state, "_fsdp_param_groups", None) or [state._fsdp_param_group]
    return [group for group in dict.fromkeys(groups) if group is not None]


def find_fsdp_replicas(module: nn.Module) -> dict[Wrapper, dist.ProcessGroup]:
    """Return the process group of the replicas for each of FSDP2's parameter groups that all-reduces its gradients."""
    replicas = {}
    for group in list_fsdp_groups(module):
        if group in _REDUCTIONS:
            replicas[group] = _REDUCTIONS[group].replicas
        elif isinstance(group.mesh_info, DDPMeshInfo):  # HSDP's is a subclass
            replicas[group] = group.mesh_info.replicate_process_group
    return replicas


def require_parameters(members: Iterable[tuple[str, Tensor]], params: Collection[Tensor], wrapper: str) -> None:
    """Raise InputError if a trainable ``(name, parameter)`` in ``members`` is missing from the optimizer's ``params``.

    Its gradient would never be averaged. ``wrapper`` names the module in the message, such as ``"a DDP module"``.
    """
    for name, param in members:
        if param.requires_grad and param not in params:
            raise InputError(
                f"replicas: got {wrapper} whose parameter {name!r} is not in this optimizer, so its gradient "
                "would not be averaged; expected all trainable parameters (give AdamW's the role 'vector')"
            )
