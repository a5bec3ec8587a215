"""The gradients of a step: unscaled after a ``GradScaler``, and as shards of equal length on all ranks."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import torch
from torch import Tensor

from simdist._src.base.errors import InputError
from simdist._src.extras.real_jobs.collectives import run_program
from simdist._src.extras.real_jobs.param_stack import ParamStack, to_local
from simdist._src.extras.real_jobs.process_groups import ProcessGroups


def unscale_gradients(params: Iterable[Tensor], groups: ProcessGroups, found_inf: Tensor, scale: Tensor | None) -> bool:
    """Divide the gradients by this replica's ``GradScaler`` scale, and return whether they are finite on all replicas.

    ``found_inf`` is this replica's overflow flag. ``scale`` is None if the script has already unscaled the gradients.
    """
    if scale is not None:
        inverse = scale.double().reciprocal().float()
        for param in params:
            if param.grad is not None:
                to_local(param.grad).mul_(inverse.to(param.device))
    return not run_program(groups.replicas.sum(found_inf.reshape(1)), groups.by_axis).item()


def collect_gradients(stacks: Sequence[ParamStack], groups: ProcessGroups, find_unused: bool) -> dict[Tensor, Tensor]:
    """Return ``{parameter: this rank's zero-padded gradient shard}``, omitting parameters without a gradient.

    ``stacks`` holds the parameters, batched by shape. Replicas must agree on which parameters have gradients. DDP
    ensures that agreement. So does ``find_unused``, by filling in zeros. Without either, replicas raise InputError if
    only some trainable parameters have gradients. A sparse gradient always raises InputError.
    """
    entries = [(stack, name, param) for stack in stacks for name, param in stack.params.items()]
    used = [param.grad is not None for _, _, param in entries]
    replicas = groups.grad_axis
    if replicas.size > 1 and find_unused and entries:
        flags = torch.tensor(used, dtype=torch.int32, device=entries[0][2].device)
        used = run_program(replicas.sum(flags), groups.by_axis).bool().tolist()
    # DDP makes the replicas agree, or raises its own error.
    requires_all = replicas.size > 1 and groups.ddp is None and not find_unused and any(used)
    grads: dict[Tensor, Tensor] = {}
    for (stack, name, param), is_used in zip(entries, used, strict=True):
        if not is_used:
            if requires_all and param.requires_grad:
                raise InputError(
                    f"got no gradient for {name!r} on replica {replicas.index}; expected one for every trainable "
                    "parameter, or find_unused_parameters=True"
                )
            continue
        grad = torch.zeros_like(param) if param.grad is None else param.grad
        if grad.is_sparse:
            raise InputError(f"got a sparse gradient for {name!r}; expected a dense one")
        grads[param] = stack.to_shard(grad)
    return grads
