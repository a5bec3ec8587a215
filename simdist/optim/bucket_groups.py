"""Copies of a script's process groups, so that the collectives of different buckets do not wait for each other."""

from __future__ import annotations

from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist

from simdist.optim.collectives import AxisGroups

#: All optimizers share the copies, which live as long as the original group. Copies owned by one optimizer would be
#: freed at different times on different ranks, and PyTorch would then name new groups inconsistently.
_COPIES: WeakKeyDictionary[dist.ProcessGroup, list[dist.ProcessGroup]] = WeakKeyDictionary()


def copy_groups(groups: AxisGroups, count: int, device: torch.device) -> list[AxisGroups]:
    """Return ``count`` copies of each axis's group, with the same timeout. Creating missing copies is collective."""
    missing = {group: count - len(_COPIES.setdefault(group, [])) for group in groups.values()}
    if max(missing.values()) > 0:
        _align_group_counts(groups, device)
    for group, number in missing.items():
        ranks = dist.get_process_group_ranks(group)
        options = group._get_backend(device).options  # a backend from a plugin may have none
        timeout = None if options is None else options._timeout
        backend = dist.get_backend(group)
        _COPIES[group] += [
            dist.new_group(ranks, timeout, backend, use_local_synchronization=True) for _ in range(number)
        ]
    return [
        AxisGroups({axis: _COPIES[group][index] for axis, group in groups.items()}, groups.sent)
        for index in range(count)
    ]


def _align_group_counts(groups: AxisGroups, device: torch.device) -> None:
    """Give all ranks the same number of process groups, from which PyTorch derives a new group's rendezvous name."""
    own = len(dist.distributed_c10d._world.pg_names)
    largest = torch.tensor(own, device=device)
    for group in groups.values():
        dist.all_reduce(largest, op=dist.ReduceOp.MAX, group=group)
    for _ in range(int(largest) - own):
        dist.new_group([dist.get_rank()], backend="gloo", use_local_synchronization=True)
