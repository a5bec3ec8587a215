"""Gradient compression with a memory: aggregation tensor by tensor, in payloads that a method encodes for itself.

They travel as bytes, and the ledger counts these. What is left out stays in a state of the method's own, which differs
from worker to worker on purpose.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Mapping
from typing import Any

from torch import Tensor

from simdist.aggregation.aggregation import Aggregation, Combined, Links, Tensors, compressions
from simdist.aggregation.context import Link
from simdist.program import together

#: optimizers that add nothing of their own, for :meth:`Aggregation.completed_by`
PLAIN_SGD: Mapping[str, Any] = {"name": "sgd", "momentum": 0.0}
PLAIN_SIGNS: Mapping[str, Any] = {"name": "signum", "momentum": 0.0}

__all__ = ["PLAIN_SGD", "PLAIN_SIGNS", "Compression", "Link", "compressions"]


class Compression(Aggregation):
    """A way to average gradients over one axis, each tensor by itself."""

    @abstractmethod
    async def mean(self, x: Tensor, state: Any, link: Link) -> tuple[Tensor, Any]:
        """Return what stands for the mean of one gradient, and its new memory: :meth:`combine` for a single tensor."""

    async def combine(self, gradients: Tensors, states: Mapping[str, Any], links: Links) -> Combined:
        found = await together(*(self.mean(x, states[name], links[name]) for name, x in gradients.items()))
        means = {name: mean for name, (mean, _) in zip(gradients, found, strict=True)}
        return means, {name: state for name, (_, state) in zip(gradients, found, strict=True)}
