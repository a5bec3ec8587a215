"""Checks of an optimizer step for unequal replicas, gradients that arrive averaged, and updates lost to rounding.

Checksums pass through the process group's key-value store, so they add no collective to a step.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from simdist._src.base.errors import InputError
from simdist._src.extras.real_jobs.param_stack import to_local

#: Approximate number of elements that are sampled from a large tensor.
_SAMPLES = 4096
_MAX_INTERVAL = 1024


def is_check_due(count: int) -> bool:
    """Return whether the optimizer's sanity checks run in step ``count``: at powers of 2 and at multiples of 1,024."""
    return count & (count - 1) == 0 or count % _MAX_INTERVAL == 0


def take_sample(x: Tensor) -> Tensor:
    """Return a copy of up to a few thousand evenly spaced elements of this rank's shard of ``x``."""
    flat = to_local(x.detach()).flatten()
    return flat[:: len(flat) // _SAMPLES | 1].clone(memory_format=torch.contiguous_format)


def compute_checksum(tensors: Collection[Tensor]) -> int:
    """Return a device-independent checksum of sampled elements of this rank's ``tensors``; 0 if those are all zero."""
    sums = [take_sample(x).view(torch.int16).sum() for x in tensors]
    return int(torch.stack([total.to(sums[0].device) for total in sums]).sum())


@contextmanager
def check_gradients_differ(checksum: int, replicas: dist.ProcessGroup) -> Iterator[None]:
    """Context manager that warns if the next rank in ``replicas`` has the same gradient ``checksum`` as this rank.

    That suggests that the gradients were already averaged. The ``with`` body must run a collective over ``replicas``.
    """
    is_equal = _publish("gradients", checksum, replicas)
    yield
    if checksum and is_equal():
        warnings.warn(
            "replicas: the gradients are equal on two replicas, so they arrive already averaged, or the replicas read "
            "the same batches. The optimizer's messages then add to an all-reduce instead of replacing it. Pass the "
            "wrapped model as replicas, and do not average the gradients in the script",
            stacklevel=1,
        )


@contextmanager
def check_weights_agree(checksum: int, replicas: dist.ProcessGroup, count: int) -> Iterator[None]:
    """Context manager that warns if this rank's weight ``checksum`` differs from the next rank's in ``replicas``.

    The ``with`` body must run a collective over ``replicas``, so that both ranks have published their checksums.

    Raises:
        InputError: if they differ in the first step (``count`` is 1), where rounding cannot be the cause.
    """
    is_equal = _publish("weights", checksum, replicas)
    yield
    if is_equal() is not False:
        return
    if count == 1:
        raise InputError(
            "replicas: got different weights on two replicas, and steps would keep the difference; expected the same "
            "seed or checkpoint on all ranks, or a model that DDP wraps"
        )
    warnings.warn(
        "replicas: the weights of two replicas differ, and steps keep the difference. They were equal at first, so "
        "something differs between ranks: the learning rate, as when a scheduler skips a step on some of them, a "
        "change that the script makes to the weights, or the kind of processor",
        stacklevel=1,
    )


def _publish(topic: str, checksum: int, replicas: dist.ProcessGroup) -> Callable[[], bool | None]:
    """Write ``checksum`` under ``topic`` to the key-value store of the process group ``replicas``.

    The returned function tells whether the next rank wrote the same checksum. It gives None until that rank writes.
    """
    store = dist.distributed_c10d._get_process_group_store(replicas)
    own = replicas.rank()
    other = (own + 1) % replicas.size()
    # Unlike store.set, store.add waits for the store's reply.
    prefix = f"simdist/{topic}/{store.add(f'simdist/{topic}/count/{own}', 1)}"
    store.add(f"{prefix}/{own}/{checksum}", 1)
    store.add(f"{prefix}/{own}", 1)
    return lambda: store.check([f"{prefix}/{other}/{checksum}"]) if store.check([f"{prefix}/{other}"]) else None


@contextmanager
def check_updates_survive(groups: Sequence[Mapping[str, Any]], reported: set[str]) -> Iterator[None]:
    """Warn if the enclosed optimizer step leaves most of a group's 16-bit weights unchanged despite a gradient.

    A parameter group is checked only near its peak learning rate, because a schedule begins and ends with tiny updates.
    ``reported`` has the kinds of parameter (matrix, head, ...) already warned about, and is updated in place.
    """
    before = {
        index: [(x, take_sample(x)) for x in group["params"] if x.element_size() == 2 and x.grad is not None]
        for index, group in enumerate(groups)
        if group["role"] not in reported and _is_near_peak(group)
    }
    yield
    for index, pairs in before.items():
        if pairs and (share := _measure_lost_share(pairs)) > 0.5:
            group = groups[index]
            reported.add(group["role"])
            warnings.warn(
                f"lr: at {float(group['lr']):g}, rounding to {pairs[0][0].dtype} has undone the update of {share:.0%} "
                f"of the weights with the role {group['role']!r}. Keep the weights in float32, and compute in 16 bits "
                "with torch.autocast or FSDP2's MixedPrecisionPolicy",
                stacklevel=1,
            )


def _is_near_peak(group: Mapping[str, Any]) -> bool:
    return 2 * float(group["lr"]) > float(group.get("max_lr", group.get("initial_lr", 0)))


def _measure_lost_share(pairs: Sequence[tuple[Tensor, Tensor]]) -> float:
    is_unchanged = torch.cat([take_sample(param) == old for param, old in pairs])
    has_gradient = torch.cat([take_sample(param.grad) != 0 for param, _ in pairs if param.grad is not None])
    return float((is_unchanged & has_gradient).sum() / has_gradient.sum().clamp(min=1))
