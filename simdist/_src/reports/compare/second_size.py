"""A report's second size at the report's target."""

from __future__ import annotations

from dataclasses import replace
from weakref import WeakKeyDictionary

from simdist._src.base.errors import InputError
from simdist._src.reports.compare.comparison import Comparison
from simdist._src.reports.compare.real_size import RealSizeComparison
from simdist._src.reports.compare.token_multipliers import measure_token_multipliers

_found: WeakKeyDictionary[Comparison, RealSizeComparison | None] = WeakKeyDictionary()


def find_second_size(comparison: Comparison) -> RealSizeComparison | None:
    """Return ``comparison.at_size`` with the token multipliers of the comparison's target; None if there are none."""
    if comparison not in _found:
        _found[comparison] = comparison.at_size and _retarget(comparison.at_size, comparison)
    return _found[comparison]


def _retarget(planned: RealSizeComparison, comparison: Comparison) -> RealSizeComparison | None:
    try:
        multipliers = measure_token_multipliers(replace(comparison, shown=comparison.methods))
    except InputError:  # the baseline misses this target
        return None
    if multipliers == planned.multipliers:
        return planned
    return replace(planned, multipliers=multipliers, omissions=())
