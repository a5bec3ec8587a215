"""AdamW with two groups of parameters: the baseline that has as many learning rates as Muon and Dion have."""

from __future__ import annotations

from simdist.optimizers.adamw import AdamW, AdamWBase
from simdist.optimizers.base import Rule, optimizers


@optimizers.register("grouped_adamw")
class GroupedAdamW(AdamWBase):
    """AdamW for hidden matrices, and a second AdamW for embeddings, head and vectors (torch's parameter groups).

    Every rule for hidden matrices has that second learning rate. Against ``adamw``, which has one for all, part of
    their gain is that rate's and not their own.

    Attributes:
        auxiliary: AdamW for embeddings, head and vectors, with a learning rate of its own.
    """

    name: str = "grouped_adamw"
    auxiliary: AdamW = AdamW(lr=1e-3)

    def rule_for(self, role: str) -> Rule:
        return self if role == "matrix" else self.auxiliary
