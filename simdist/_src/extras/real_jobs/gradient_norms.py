"""The global norm of sharded gradients, and clipping by that norm inside an optimizer step."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from simdist._src.extras.real_jobs.param_stack import ParamStack
from simdist._src.training.parallelism.grad_clipping import EPS


class Clipping(NamedTuple):
    """Clips the gradient norm to ``limit``, before averaging over replicas if ``is_per_replica`` and else after."""

    limit: float
    is_per_replica: bool

    async def apply(self, stacks: Sequence[ParamStack], grads: Mapping[Tensor, Tensor]) -> None:
        """Scale this rank's gradient shards in place, so that the norm over all shards is at most ``limit``."""
        norm = await compute_norm(stacks, grads, of_mean=not self.is_per_replica)
        factor = (self.limit / (norm + EPS)).clamp(max=1.0)
        for grad in grads.values():
            grad.mul_(factor.to(grad.device))


async def compute_norm(stacks: Sequence[ParamStack], grads: Mapping[Tensor, Tensor], of_mean: bool) -> Tensor:
    """Return the L2 norm of the whole gradient of the parameters in ``stacks``, in at least float32.

    ``grads`` has this rank's shards. Algorithms such as Orth-Dion leave their matrices' gradients unaveraged. With
    ``of_mean``, these gradients are first averaged over the replicas. All other gradients are used as given.
    """
    by_axis: dict[str | None, list[Tensor]] = defaultdict(list)
    for stack in stacks:
        shards = [grads[param] for param in stack.params.values() if param in grads]
        if shards and of_mean and stack.syncs_replicas:
            shards = list(await stack.worker.mesh.replicas.mean(torch.stack(shards), wire="grads"))
        for x in shards:
            norm = torch.linalg.vector_norm(x, dtype=torch.promote_types(x.dtype, torch.float32))
            by_axis[stack.shard_axis].append(norm.square())
    axes = {stack.shard_axis: stack.worker.mesh.shards for stack in stacks}
    sums = [(await axes[name].sum(torch.stack(squares), wire="statistics")).sum() for name, squares in by_axis.items()]
    return torch.stack(sums).sum().sqrt() if sums else torch.zeros(())
