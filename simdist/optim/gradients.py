"""Collection of a step's gradients, and their averaging over replicas where the rule does not replace it."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence

import torch
from torch import Tensor

from simdist.errors import InputError
from simdist.optim.collectives import run_program
from simdist.optim.encoding import Encoding, Target
from simdist.optim.param_stack import ParamStack, to_local
from simdist.optim.process_groups import ProcessGroups
from simdist.program import Axis, together


def unscale_gradients(params: Iterable[Tensor], groups: ProcessGroups, found_inf: Tensor, scale: Tensor | None) -> bool:
    """Divide the gradients by this replica's ``GradScaler`` scale, and return whether they are finite on all replicas.

    Args:
        scale: None if the script has already unscaled them.
    """
    if scale is not None:
        inverse = scale.double().reciprocal().float()
        for param in params:
            if param.grad is not None:
                to_local(param.grad).mul_(inverse.to(param.device))
    return not run_program(groups.replicas.sum(found_inf.reshape(1)), groups.by_axis).item()


def collect_gradients(stacks: Sequence[ParamStack], groups: ProcessGroups, find_unused: bool) -> dict[Tensor, Tensor]:
    """Return the padded gradient shard of each parameter to update.

    Args:
        find_unused: Whether the replicas first agree on which parameters have a gradient on any of them.

    Raises:
        InputError: If a gradient is sparse, or is missing and the other replicas cannot know that.
    """
    entries = [(stack, name, param) for stack in stacks for name, param in stack.params.items()]
    used = [param.grad is not None for _, _, param in entries]
    replicas = groups.replicas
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


def average_gradients(
    targets: Sequence[Target], grads: dict[Tensor, Tensor], groups: ProcessGroups, encoding: Encoding | None
) -> dict[Tensor, Tensor]:
    """Return the gradient shards as their rules expect them, averaged or not. ``grad`` is not modified."""
    program = _average(targets, grads, groups.replicas, encoding)
    # `simdist launch` recognizes gradient traffic by this call site.
    return run_program(program if encoding is None else encoding.apply_codecs(program), groups.by_axis)


async def _average(
    targets: Sequence[Target], grads: dict[Tensor, Tensor], replicas: Axis, encoding: Encoding | None
) -> dict[Tensor, Tensor]:
    compressed = {} if encoding is None else await encoding.compress(targets, grads)
    grads = grads | compressed
    buckets: dict[tuple[torch.dtype, torch.device], list[Tensor]] = defaultdict(list)
    for stack, _, _ in targets:
        for param in stack.params.values():
            if replicas.size > 1 and not stack.syncs_replicas and param in grads and param not in compressed:
                buckets[param.dtype, param.device].append(param)
    flats = (torch.cat([grads[param].flatten() for param in params]) for params in buckets.values())
    means = await together(*(replicas.mean(flat, wire="grads") for flat in flats))
    for params, mean in zip(buckets.values(), means, strict=True):
        for param, part in zip(params, mean.split([grads[param].numel() for param in params]), strict=True):
            grads[param] = part.view(grads[param].shape)
    return grads
