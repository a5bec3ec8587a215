"""Detection of 16-bit weights whose updates are lost to rounding."""

from __future__ import annotations

import warnings
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor

from simdist.optim.replica_checks import take_sample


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
