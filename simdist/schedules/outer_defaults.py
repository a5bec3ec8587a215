"""The auxiliary optimizer of a matrix optimizer that applies the replicas' parameter changes.

Such a change holds a whole round of training. An inner optimizer's auxiliary AdamW moves each weight by about 0.001,
so as an outer optimizer it would discard nearly all training of the embeddings, the head and the vectors.
"""

from __future__ import annotations

from simdist.optimizers import AdamW
from simdist.optimizers.base import Rule
from simdist.optimizers.spectral import accepts_auxiliary_sgd


def complete_auxiliary(rule: Rule, default: Rule) -> Rule:
    """Return ``rule`` with the schedule's ``default`` optimizer as its auxiliary one, unless it was given another."""
    if "auxiliary" in rule.model_fields_set or not accepts_auxiliary_sgd(type(rule)):
        return rule
    return rule.model_copy(update={"auxiliary": default})


def review_auxiliary(rule: Rule, key: str) -> list[str]:
    """Return a note if the optimizer at ``key`` has an inner optimizer's auxiliary rate, as older stored runs do."""
    auxiliary = getattr(rule, "auxiliary", None)
    if not isinstance(auxiliary, AdamW):
        return []
    if auxiliary.lr != getattr(type(rule).model_fields["auxiliary"].default, "lr", None):
        return []
    note = (
        f"{key}.auxiliary: AdamW at {auxiliary.lr:g} discards nearly all of a round's training of the embeddings, head "
        "and vectors; set it to {name: sgd, lr: 1}, or raise its rate"
    )
    return [note]
