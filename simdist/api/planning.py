"""Plans from Python: what training a model would send, take and need."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from simdist.errors import InputError
from simdist.runs.estimate.core import Planned
from simdist.runs.estimate.core import plan as planned
from simdist.runs.estimate.model_scenarios import combinations
from simdist.scenario import Scenario


def plan(model: str | Scenario, settings: Mapping[str, Any] | None = None) -> Planned:
    """Return bytes, simulated step time and memory of a model that may fit no machine, from shapes alone.

    ``simdist.plan("llama3-8b", {"mesh.shards": 64}).memory``

    Args:
        model: one of ``simdist list models``; a scenario, or the path of one; or, for an ``nn.Module``, that of a
            function that returns it: ``FILE.py:FUNCTION``.
        settings: dotted keys to values.

    Raises:
        InputError: for a model that is not known, a key or value that does not fit, or a method that needs values.
    """
    scenario, *others = combinations(model, settings or {}, {}).values()
    if others:
        raise InputError(f"got {str(model)!r}, a sweep of {len(others) + 1} scenarios; expected one scenario")
    return planned(scenario)
