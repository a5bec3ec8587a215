"""Detection of the updates that a script makes without a ``torch.optim.Optimizer``."""

from __future__ import annotations

import gc
import weakref
from typing import NamedTuple

import torch
from torch import Tensor

from simdist._src.extras.launcher.protocol import LATE_END_STEP
from simdist._src.extras.launcher.rank.context import RankContext

#: If the script has built an optimizer, this many passes and then this many other updates must go by without it.
_PATIENCE = 8
#: With ``max_steps``, a script fails that runs more backward passes than this without any update or optimizer.
_MAX_PASSES = 256
_ADVICE = "simdist.log(end_step=True) at the end of each step"


class _Versions(NamedTuple):
    """How often a weight and its gradient have been changed in place. Without a gradient, the latter is None."""

    weight: int
    gradient: int | None


class WeightWatcher:
    """Compares the weights and their gradients with those at the end of the last backward pass.

    Attributes:
        expects_optimizer: Whether the script has built an optimizer. It may then change weights or clear gradients
            within a step, as SAM and DeepSpeed do.
    """

    def __init__(self, context: RankContext) -> None:
        self._context = context
        self._versions: list[tuple[weakref.ref[Tensor], _Versions]] = []
        self.expects_optimizer = self._is_armed = False
        self._is_stopped = not context.spec.finds_updates
        self._passes = self._writes = self._updates = 0

    def stop(self) -> None:
        """Find no further updates."""
        self._is_stopped = True
        self._versions = []

    def defer_to_script(self) -> None:
        """Leave the steps to a script that marks them itself. If updates were taken for steps, it must start again."""
        if self._updates and not self._is_stopped:
            self._context.hub.abandon(LATE_END_STEP)
        self.stop()

    def defer_to_optimizer(self) -> None:
        """Take an optimizer's update for the step's. Unless it is an outer optimizer, it marks all later steps."""
        self._is_armed = False
        if self._updates < 2:
            self.stop()

    def remember(self) -> bool:
        """Note the state after a backward pass, and return whether the next pass must look for an update."""
        self._passes += 1
        if self._is_stopped or (self.expects_optimizer and self._passes <= _PATIENCE):
            return False
        limit = self._context.spec.max_steps
        if limit and self._passes > max(limit, _MAX_PASSES) and not (self._updates or self.expects_optimizer):
            self._context.hub.fail(
                f"ran {self._passes} backward passes without an update that --max-steps could count", _ADVICE
            )
        weights = [x for reference, _ in self._versions if (x := reference()) is not None]  # those that still exist
        if len(weights) < max(1, len(self._versions)):
            weights = _find_weights()
        self._versions = [(weakref.ref(x), _read_versions(x)) for x in weights]
        self._is_armed = True
        return True

    def find_update(self) -> bool:
        """Return whether the weights have been updated since :meth:`remember`, once for each update."""
        if not self._is_armed:
            return False
        pairs = [(old, _read_versions(x)) for reference, old in self._versions if (x := reference()) is not None]
        if not pairs:  # the script has dropped its model, so its last pass is taken to have ended like the others
            found = self._updates > 0
            self._is_armed = False
        elif any(old.weight != new.weight for old, new in pairs):
            self._writes += 1
            self._is_armed = False
            found = not self.expects_optimizer or self._writes > _PATIENCE
        else:  # cleared gradients are the only trace of an update through ``.data``
            is_cleared = any(old.gradient not in (None, new.gradient) for old, new in pairs)
            found = is_cleared and not (self._writes or self.expects_optimizer)
            self._is_armed = not found
        self._updates += found
        return found

    def list_notes(self) -> list[str]:
        """Return how steps were found, if it was by their weights."""
        sign = "changes its weights" if self._writes else "clears its gradients"
        note = f"without a torch.optim.Optimizer, a step ends when the script {sign}; if that is wrong, call {_ADVICE}"
        return [note] if self._updates else []


def _read_versions(x: Tensor) -> _Versions:
    return _Versions(x._version, None if x.grad is None else x.grad._version)


def _find_weights() -> list[Tensor]:
    """Return the trainable parameters of this process or, if none has a gradient, all its leaves.

    The autograd graph would not lead to FSDP's shards, and a script need not have modules.
    """
    leaves = [x for x in gc.get_objects() if issubclass(type(x), Tensor) and x.requires_grad and x.is_leaf]
    leaves = [x for x in leaves if not x.is_inference()]
    params: list[Tensor] = [x for x in leaves if isinstance(x, torch.nn.Parameter)]
    return params if any(x.grad is not None for x in params) else leaves
