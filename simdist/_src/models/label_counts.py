"""The number of labels over which the loss of a batch is a mean."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves

from simdist._src.models.data.padding import IGNORED_LABEL

UNEQUAL_COUNTS_NOTE = (
    "batches differ in their numbers of labels, but their losses are averaged with equal weights, as in DDP, so the "
    "result depends on how the mesh and accumulate divide the global batch"
)


class LabelCounter:
    """Counts the integer targets of a batch that are not ignored, or else its examples.

    Args:
        find_target: Returns the target of a batch, or None.
        loss: The loss function, which may have an ``ignore_index``.
        device: The device of the batches.
        shifts: Whether the first target of each row is unused, as in the causal models of transformers.
    """

    def __init__(self, find_target: Callable[[Any], Any], loss: Any, device: torch.device, shifts: bool) -> None:
        self._find_target = find_target
        self._ignored = getattr(loss, "ignore_index", IGNORED_LABEL)
        self.device = device
        self._shifts = shifts

    def count(self, batch: Any) -> int:
        """Return the number of labels in a batch."""
        target = self._find_target(batch)
        if not isinstance(target, Tensor) or target.is_floating_point() or not target.is_signed() or not target.ndim:
            return next((len(x) for x in tree_leaves([target, batch]) if isinstance(x, Tensor) and x.ndim), 1)
        is_label = (target != self._ignored) & (target != IGNORED_LABEL)
        if target.numel() > len(target):  # sequences are also padded with -1, which may be a class of single examples
            is_label = (is_label & (target != -1))[:, int(self._shifts) :]
        return int(is_label.sum())

    def review(self, batches: Iterable[Any]) -> tuple[str, ...]:
        """Return a note if sample batches have targets and differ in their numbers of labels."""
        if self.device.type == "meta":
            return ()
        counts = {self.count(batch) for batch in batches if isinstance(self._find_target(batch), Tensor)}
        return (UNEQUAL_COUNTS_NOTE,) if len(counts) > 1 else ()


def shifts_labels(module: Any) -> bool:
    """Return whether ``module`` is a causal model of transformers, possibly inside a PEFT model."""
    return hasattr(module, "generation_config") and module.can_generate() and not module.config.is_encoder_decoder
