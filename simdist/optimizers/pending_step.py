"""The last part of an update, which overwrites parameters that lie apart in memory, as a training script's do."""

from __future__ import annotations

from typing import Any, Protocol

from torch import Tensor


class PendingStep(Protocol):
    """An update of a stack that has sent all its messages, and has yet to change the parameters."""

    async def correct(self) -> PendingStep:
        """Return this step with all that depends on guessed branches computed again. Only shards may communicate."""

    def apply(self, entries: slice, x: Tensor, state: Any, lr: float) -> None:
        """Overwrite ``x``, which holds these entries of the stack, and possibly their part of ``state``."""

    def finish(self, state: Any) -> Any:
        """Return the new state, once all entries are applied. It may share tensors with ``state``."""
