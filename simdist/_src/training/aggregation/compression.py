"""Base class for stateful gradient compression, applied to each tensor independently.

A method encodes its own payloads, and their bytes are counted as sent. The compression error stays in the method's
state, which is expected to differ between workers.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Mapping
from typing import Any

from torch import Tensor

from simdist._src.training.aggregation.aggregation import (
    Aggregation,
    AggregationResult,
    ReductionContexts,
    Tensors,
    compressions,
)
from simdist._src.training.aggregation.context import ReductionContext
from simdist._src.worker.program import together

#: Momentum-free optimizer settings, for :meth:`Aggregation.completed_by`.
PLAIN_SGD: Mapping[str, Any] = {"name": "sgd", "momentum": 0.0}
PLAIN_SIGN_SGD: Mapping[str, Any] = {"name": "signum", "momentum": 0.0}

__all__ = ["PLAIN_SGD", "PLAIN_SIGN_SGD", "Compression", "ReductionContext", "compressions"]


class Compression(Aggregation):
    """Base class for compressors that average each gradient tensor independently over one mesh axis."""

    @abstractmethod
    async def mean(self, x: Tensor, state: Any, link: ReductionContext) -> tuple[Tensor, Any]:
        """Return the approximate mean of one gradient and its new state: :meth:`combine` for a single tensor."""

    async def combine(
        self, gradients: Tensors, states: Mapping[str, Any], links: ReductionContexts
    ) -> AggregationResult:
        results = await together(*(self.mean(x, states[name], links[name]) for name, x in gradients.items()))
        means = {name: mean for name, (mean, _) in zip(gradients, results, strict=True)}
        return means, {name: state for name, (_, state) in zip(gradients, results, strict=True)}
