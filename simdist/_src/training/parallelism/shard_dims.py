"""The choice of the dimension along which each parameter is sharded (``mesh.shard_dim``), and notes about padding.

FSDP2 pads dimension 0 to a multiple of the shard count, so a stack of 8 experts on 64 shards is sent as 64 experts.
torchtitan avoids this by placing experts as ``Shard(1)`` when there are more shards than experts.

The choice changes losses only if the method depends on the sharding: lossy codecs, compressors, Dion2, Dion3, MuonBP,
SPARTA, and Dion without ``left_side: columns``.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from math import prod

from simdist._src.models.workload import ParamSpec
from simdist._src.training.parallelism.job import Job

#: A parameter leaves dimension 0 only if that is more than this many times as large with padding as another dimension.
MIN_GAIN = 1.1
#: Padding is reported from these ratios of padded to real elements: if another dimension would avoid it, and otherwise.
AVOIDABLE_RATIO = 1.25
UNAVOIDABLE_RATIO = 2.0


def count_padded(shape: Sequence[int], dim: int, shards: int) -> int:
    """Return the number of elements of all shards of a parameter together, including padding."""
    return -(-shape[dim] // shards) * shards * prod(size for i, size in enumerate(shape) if i != dim)


def select_shard_dims(job: Job, only_experts: bool = False) -> dict[str, int]:
    """Return the dimension with the least padding, for each parameter that gains from leaving dimension 0.

    Args:
        only_experts: Whether to leave out the parameters that ``mesh.experts`` does not divide.
    """
    if not job.shard_rules:
        return {}
    # Pipeline stages exchange the parameters that they share by rows.
    tied = {param.name for stage in job.stages for param, _ in stage.lent}
    dims = {}
    for param in _list_params(job):
        if only_experts and param.placement.experts == 1:
            continue
        shards = param.placement.restrict_mesh(job.mesh).shards
        shape = tuple(param.shape)
        if len(shape) < 2 or shape[0] % shards == 0 or param.name in tied:
            continue
        updating = [rule.rule_for(param.role).select_for_shape(shape) for rule in job.shard_rules if param.moves]
        allowed = [dim for dim in range(1, len(shape)) if all(rule.supports_shard_dim(shape, dim) for rule in updating)]
        size, best = min((count_padded(shape, dim, shards), dim) for dim in (0, *allowed))
        if count_padded(shape, 0, shards) > MIN_GAIN * size:
            dims[param.name] = best
    return dims


def describe_padding(job: Job) -> Iterator[str]:
    """Yield a note if padding is a large part of the parameter and gradient bytes."""
    params = _list_params(job)
    shards = job.mesh.shards
    best_dims = select_shard_dims(job)
    if not (real := sum(map(_count_real, params))):
        return
    padding = Counter[tuple[str, tuple[int, ...]]]()
    for param in params:
        extra = _count_stored(param, job.shard_dims, shards) - _count_real(param)
        padding[re.sub(r"(?<=\.)\d+(?=\.)", "*", param.name), tuple(param.shape)] += extra
    ratio = 1 + padding.total() / real
    best = sum(_count_stored(param, best_dims, shards) for param in params) / real
    if ratio >= AVOIDABLE_RATIO * best:
        remedy = f"mesh.shard_dim=auto shards them along another dimension, which leaves {best:.2f} times"
    elif ratio >= UNAVOIDABLE_RATIO:
        remedy = "lower mesh.shards and raise mesh.replicas"
    else:
        return
    largest = [key for key, extra in padding.most_common(3) if 20 * extra >= max(padding.values())]
    tensors = ", ".join(f"{name} ({' x '.join(map(str, shape))})" for name, shape in largest)
    yield (
        f"mesh.shards: padding to {shards} shards makes parameters and gradients {ratio:.2f} times as large, mostly "
        f"in {tensors}; {remedy}"
    )


def _count_real(param: ParamSpec) -> int:
    return param.placement.experts * prod(param.shape)


def _count_stored(param: ParamSpec, dims: Mapping[str, int], shards: int) -> int:
    parts = param.placement.experts
    return parts * count_padded(param.shape, dims.get(param.name, 0), shards // parts)


def _list_params(job: Job) -> list[ParamSpec]:
    return [param for unit in job.task.units for param in unit.params]
