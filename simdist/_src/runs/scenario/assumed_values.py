"""The parts of a method whose traffic depends on tensor values, for which a plan has to assume some."""

from __future__ import annotations

from simdist._src.runs.scenario import Scenario
from simdist._src.runs.scenario.row_shares import ASSUMES
from simdist._src.runs.scenario.stacking import iter_settings
from simdist._src.training.optimizers import Rule
from simdist._src.training.optimizers.low_rank.adaptive_rank import AdaptiveRankOptimizer
from simdist._src.training.schedules import Schedule

_INITIAL_RANK = (
    f"the rank adapts to the gradients, but {ASSUMES} the initial rank throughout; set its rank_fraction to the one "
    "that a run reaches, or its wire_form to pad_to_cap for the maximum rank"
)
_FIRST_COSTS = f"its costs depend on tensor values (adapts_costs), but {ASSUMES} those that it has on meta tensors"


def list_adaptive_parts(scenario: Scenario) -> list[Rule | Schedule]:
    """Return the optimizers and the schedule whose bytes per token follow the gradients."""
    return [
        part
        for part in iter_settings([scenario.optimizer, scenario.schedule])
        if isinstance(part, Rule | Schedule) and part.adapts_costs
        if not (isinstance(part, AdaptiveRankOptimizer) and part.wire_form == "pad_to_cap")
    ]


def list_assumption_notes(scenario: Scenario) -> list[str]:
    """Return what a plan assumes for each adaptive optimizer. A schedule states that in ``review_plan``."""
    notes = (
        f"{part.name}: {_INITIAL_RANK if isinstance(part, AdaptiveRankOptimizer) else _FIRST_COSTS}"
        for part in list_adaptive_parts(scenario)
        if isinstance(part, Rule)
    )
    return list(dict.fromkeys(notes))
