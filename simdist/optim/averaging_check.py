"""Detection of gradients that something else has already averaged over the replicas."""

from __future__ import annotations

import warnings
from collections.abc import Collection, Iterator
from contextlib import contextmanager

import torch
import torch.distributed as dist
from torch import Tensor


def compute_checksum(grads: Collection[Tensor]) -> float:
    """Return a number that is equal for equal gradients, and zero if they are all zero."""
    norms = [torch.linalg.vector_norm(x, dtype=torch.promote_types(x.dtype, torch.float32)) for x in grads]
    return sum(float(norm) for norm in norms)


@contextmanager
def compare_with_neighbor(checksum: float, replicas: dist.ProcessGroup) -> Iterator[None]:
    """Warn if the next replica has the same checksum.

    The checksums pass through the group's key-value store, so they add no collective to the step. The body must run
    one over ``replicas``, after which the neighbor's key is known to be there.
    """
    store = dist.distributed_c10d._get_process_group_store(replicas)
    prefix = f"simdist/gradients/{checksum.hex()}"
    store.add(f"{prefix}/{replicas.rank()}", 1)  # unlike set, it waits for the store's answer
    yield
    if store.check([f"{prefix}/{(replicas.rank() + 1) % replicas.size()}"]):
        warnings.warn(
            "replicas: the gradients are equal on two replicas, so they arrive already averaged, or the replicas read "
            "the same batches. The optimizer's messages then add to an all-reduce instead of replacing it. Pass the "
            "DDP module as replicas, with all of its parameters in this optimizer and no communication hook",
            stacklevel=1,
        )
