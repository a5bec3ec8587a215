"""Division of parameters into buckets, so that optimizer updates can overlap with the backward pass.

Gradients are assumed to become ready in reverse parameter order, since the true order is unknown. A wrong guess only
delays the start of a bucket's update.

A bucket holds whole FSDP units, or under DDP whole entries of the model's outermost lists. Buckets change an update
only through the random rounding of codecs, or through a ``wire.grads`` other than a cast, which encodes each bucket
separately. An overlapped step also sums one flag of four bytes between the replicas, which a simulated ledger lacks.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence

from torch import Tensor, nn
from torch.distributed.fsdp import FSDPModule

from simdist._src.extras.real_jobs.param_stack import ParamStack
from simdist._src.extras.real_jobs.param_state import describe_fields
from simdist._src.extras.real_jobs.roles import name_parameters, unwrap_module
from simdist._src.models.module_adapter.layout import unit_names
from simdist._src.training.parallelism.update_batches import are_divisible, find_smallest_batch

#: Roles in FSDP's root unit, whose gradients are reduced last. The gradient of a tied head is also complete only then.
_LAST_ROLES = ("embedding", "head")
#: An out-of-place update splits a stack into ``_CHUNKS`` chunks if its shard has at least ``_MIN_CHUNKED_ELEMENTS``.
_CHUNKS = 8
_MIN_CHUNKED_ELEMENTS = 2**20


def find_units(module: nn.Module, divides_root: bool = False) -> dict[Tensor, int]:
    """Return the index of each parameter's FSDP unit, the root first. Without FSDP, they are a scenario's defaults.

    Args:
        divides_root: whether to use those defaults also if only the root is sharded.
    """
    root = unwrap_module(module)
    sharded = [
        module for module in root.modules() if isinstance(module, FSDPModule) and not (divides_root and module is root)
    ]
    units = [root, *(sharded or map(root.get_submodule, unit_names(root, None)))]
    # An inner unit comes later, and takes its parameters from those around it.
    return {param: index for index, unit in enumerate(units) for param in unit.parameters()}


def assign_by_unit(module: nn.Module, count: int) -> dict[str, int]:
    """Return the bucket of each named parameter if ``count`` buckets have equally many FSDP units, as in a scenario.

    The result is empty if the model has only its root unit.
    """
    owners = find_units(module)
    order = sorted(set(owners.values()), reverse=True)
    buckets = {unit: index * count // len(order) for index, unit in enumerate(order)}
    return {name: buckets[owners[param]] for name, param in name_parameters(module)} if order[1:] else {}


def assign_buckets(
    groups: Mapping[Tensor, int], roles: Sequence[str], count: int, known: Mapping[Tensor, int]
) -> dict[Tensor, int]:
    """Return each parameter's bucket index, below ``count``. Backward is expected to complete bucket 0 first.

    ``groups`` maps each parameter, in model order, to the index of its group in ``param_groups``. ``roles`` has the
    kind of parameter in each group; an ``embedding`` or ``head`` goes in the last bucket. Parameters without a
    ``known`` bucket are spread evenly.
    """
    count = max(known.values(), default=count - 1) + 1
    sizes = Counter(groups.values())
    later = sizes.copy()
    buckets = {}
    for param, group in groups.items():
        later[group] -= 1
        bucket = known.get(param, later[group] * count // sizes[group])
        buckets[param] = count - 1 if roles[group] in _LAST_ROLES else bucket
    return buckets


def assign_chunks(stack: ParamStack) -> dict[Tensor, int]:
    """Return each parameter's chunk index. Chunking lowers peak memory only for updates without collectives."""
    a = stack.assignment
    params = [*stack.params.values()]
    sends_nothing = a.rule.elementwise or a.stack.mesh.workers == 1
    is_large = len(params) * params[0].numel() >= _MIN_CHUNKED_ELEMENTS * a.stack.mesh.shards
    count = _CHUNKS if sends_nothing and is_large and not a.rule.steps_in_place(stack.state, params[0].dtype) else 1
    return {param: index * count // len(params) for index, param in enumerate(params)}


def split_by_bucket(
    stack: ParamStack, parts: Sequence[dict[str, Tensor]], buckets: Mapping[Tensor, int]
) -> list[dict[str, Tensor]]:
    """Split each ``{name: parameter}`` dict in ``parts`` into one dict per gradient bucket, and return all the dicts.

    ``parts`` partition ``stack``, a batch of same-shaped parameters, and ``buckets`` maps a parameter to its bucket
    index. Parameters that the optimizer cannot update separately stay in one dict.
    """
    if len({buckets[param] for param in stack.params.values()}) == 1:
        return list(parts)
    if any(field.kind == "opaque" for field in describe_fields(stack)):  # opaque state cannot be split
        return list(parts)
    batch_size = find_smallest_batch(stack.assignment, are_divisible).parameters
    result = []
    for part in parts:
        names = list(part)[::-1]
        by_bucket: dict[int, list[str]] = defaultdict(list)
        for first in range(0, len(names), batch_size):
            batch = names[first : first + batch_size]
            by_bucket[max(buckets[part[name]] for name in batch)] += batch
        result += [{name: part[name] for name in reversed(batch)} for batch in by_bucket.values()]
    return result
