"""The auxiliary optimizer of a matrix optimizer that applies the replicas' parameter changes.

Such a change holds a whole round of training. An auxiliary AdamW moves each weight by about its learning rate, whatever
the change is, so the embeddings, the head and the vectors get the schedule's own optimizer instead.
"""

from __future__ import annotations

from simdist._src.training.optimizers.base import Rule
from simdist._src.training.optimizers.spectral import accepts_auxiliary_sgd


def complete_auxiliary(rule: Rule, default: Rule) -> Rule:
    """Return ``rule`` with the schedule's ``default`` optimizer as its auxiliary one, unless it was given another."""
    if "auxiliary" in rule.model_fields_set or not accepts_auxiliary_sgd(type(rule)):
        return rule
    return rule.model_copy(update={"auxiliary": default})
