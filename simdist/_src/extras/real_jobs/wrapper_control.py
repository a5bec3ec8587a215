"""Finds the DDP or HSDP wrappers of a model and suspends their gradient all-reduce, which the optimizer replaces."""

from __future__ import annotations

import weakref
from collections.abc import Collection, Iterable

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.fsdp import FullyShardedDataParallel
from torch.distributed.tensor import DTensor
from torch.nn.parallel import DistributedDataParallel

from simdist._src.base.errors import InputError
from simdist._src.extras.real_jobs.process_groups import ProcessGroups, find_replica_group
from simdist._src.extras.real_jobs.reduction_takeover import (
    Wrapper,
    find_fsdp_replicas,
    list_wrapped_parameters,
    require_parameters,
    suspend_reduction,
)
from simdist._src.extras.real_jobs.wrapper_search import list_new_wrappers, watch_new_wrappers


class WrapperControl:
    """Finds a model's DDP and HSDP wrappers and suspends their gradient all-reduce, which the optimizer replaces.

    ``groups`` and ``params`` are the optimizer's process groups and parameters. ``module`` is the model from which the
    optimizer was built, if any. ``replicas`` is the model that supplies the data-parallel group, if any.
    """

    def __init__(
        self, groups: ProcessGroups, params: Collection[Tensor], module: nn.Module | None, replicas: nn.Module | None
    ) -> None:
        self._groups = groups
        self._params = params
        self._given_modules = [weakref.ref(layer) for layer in (module, replicas) if layer is not None]
        self._model = weakref.ref(replicas) if replicas is not None and dist.is_initialized() else None
        self._hybrid: weakref.WeakKeyDictionary[Wrapper, None] = weakref.WeakKeyDictionary()
        self._adopted: weakref.WeakSet[DistributedDataParallel] = weakref.WeakSet()
        self._seen: weakref.WeakSet[DistributedDataParallel] = weakref.WeakSet()
        if groups.replicas.size > 1:
            watch_new_wrappers()

    @property
    def has_wrapper(self) -> bool:
        """Whether the model is known to be wrapped by DDP or FSDP2, so that no search for a wrapper is needed."""
        return self._groups.ddp is not None or any(isinstance(param, DTensor) for param in self._params)

    def refresh_groups(self) -> None:
        """Refresh the cached data-parallel group and set of HSDP-managed weights. ``fully_shard`` can change both."""
        groups = self._groups
        if self._model is not None and (model := self._model()) is not None and groups.ddp is None:
            groups.replace_replicas(find_replica_group(model))
        found = {unit: peers for module in self._list_modules() for unit, peers in find_fsdp_replicas(module).items()}
        self._hybrid = weakref.WeakKeyDictionary({unit: None for unit in found if groups.is_replica_group(found[unit])})
        groups.hybrid_params = frozenset(param for unit in self._hybrid for param in list_wrapped_parameters(unit))

    def check_parameters(self) -> None:
        """Raise InputError unless the optimizer can replace the wrappers' all-reduce for all trainable parameters."""
        self._check_replaceable(layer for module in self._list_modules() for layer in module.modules())
        named = (pair for module in self._list_modules() for pair in module.named_parameters())
        hybrid = self._groups.hybrid_params
        require_parameters((pair for pair in named if pair[1] in hybrid), self._params, "an HSDP module")
        if self._groups.ddp is not None:
            require_parameters(self._groups.ddp.module.named_parameters(), self._params, "a DDP module")

    def suspend_all_reduce(self) -> bool:
        """Turn off the gradient all-reduce of every DDP or HSDP wrapper found; return whether any all-reduce was on."""
        wrappers = [layer for layer in (self._groups.ddp, *self._adopted, *self._hybrid) if layer is not None]
        has_averaged = [suspend_reduction(wrapper, self._groups.is_local) for wrapper in wrappers]
        return any([self._adopt(list_new_wrappers()), *has_averaged])

    def inspect(self, module: nn.Module) -> bool:
        """Find a DDP wrapper of the optimizer's parameters in ``module``; suspend the wrapper's gradient all-reduce.

        A global forward pre-hook calls this method. Returns whether the search is over. The search ends when DDP or
        FSDP2 is found, or at the model's first forward pass with gradients enabled.
        """
        if not any(param in self._params for param in module.parameters()):
            return False
        self._check_replaceable(module.modules())
        self._adopt(layer for layer in module.modules() if isinstance(layer, DistributedDataParallel))
        self.check_parameters()
        self.suspend_all_reduce()
        return self.has_wrapper or torch.is_grad_enabled()

    def _check_replaceable(self, modules: Iterable[nn.Module]) -> None:
        """Raise InputError if one of ``modules`` averages gradients between the replicas, and cannot be stopped."""
        groups = self._groups
        for module in modules if groups.replicas.size > 1 else ():
            if isinstance(module, FullyShardedDataParallel):
                own = filter(None, (module.process_group, getattr(module, "_inter_node_pg", None)))
                averages = any(map(groups.connects_replicas, own))
            else:
                averages = isinstance(module, DistributedDataParallel) and (
                    groups.connects_replicas(module.process_group) and not groups.is_replica_group(module.process_group)
                )
            if averages and any(param in self._params for param in module.parameters()):
                raise InputError(
                    f"replicas: got a {type(module).__name__} whose all-reduce between them cannot be replaced; "
                    "expected DDP over exactly the replicas, or torch.distributed.fsdp.fully_shard"
                )

    def _adopt(self, candidates: Iterable[DistributedDataParallel]) -> bool:
        has_averaged = False
        for ddp in [layer for layer in candidates if layer not in self._seen]:
            if any(x in self._params for x in ddp.parameters()) and self._groups.is_replica_group(ddp.process_group):
                require_parameters(ddp.module.named_parameters(), self._params, "a DDP module")
                has_averaged |= suspend_reduction(ddp, self._groups.is_local)
                self._adopted.add(ddp)
                self._groups.ddp = ddp
            self._seen.add(ddp)
        return has_averaged

    def _list_modules(self) -> list[nn.Module]:
        return [module for reference in self._given_modules if (module := reference()) is not None]
