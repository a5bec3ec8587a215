"""``simdist plan MODEL --best-layout``: choose each scenario's layout, and print it as options."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

from simdist.commands.plan_summary import describe_rejections, format_options
from simdist.machine.gc_control import PLAN_THRESHOLD, disable_full_gc
from simdist.planner.core import RunEstimate, SimulatorCache, plan
from simdist.planner.layout_search import MIN_GAIN, LayoutSearch, explain_fixed_layout
from simdist.planner.memory_fit import MAX_SLOWDOWN, MemoryFit
from simdist.scenario import Scenario

#: See "Plans on GPUs" in docs/fidelity.md.
_UNRELIABLE_WORKERS = 128


@disable_full_gc(PLAN_THRESHOLD)
def choose_layouts(points: Mapping[str, Scenario], given: Collection[str]) -> dict[str, dict[str, Any]]:
    """Print the fastest layout of each scenario, and return its overrides by name.

    Args:
        given: the dotted keys that the user has set.
    """
    simulators = SimulatorCache()
    layouts = {}
    for name, scenario in points.items():
        configured = plan(scenario, simulators)
        search = LayoutSearch(scenario, given, simulators)
        _, fit = search.plan_fastest(scenario, MAX_SLOWDOWN)
        layouts[name] = fit.settings if fit.plan else {}
        title = "Best layout" if len(points) == 1 else f"Best layout for {name}"
        print(f"{title}: {_describe_choice(fit, configured)}")
        if scenario.workers >= _UNRELIABLE_WORKERS:
            print(f"  From {_UNRELIABLE_WORKERS} GPUs on, plans order measured layouts poorly: time a few of them.")
        for line in describe_rejections(fit.rejected or search.rejections.reasons):
            print(f"  {line}")
        if search.fixed:
            print(f"  Kept as you set them: {', '.join(search.fixed)}.")
    print("  Replicas and stages stay. Context parallelism and interleaved stages need `launch --shapes-only`.")
    return layouts


def _describe_choice(fit: MemoryFit, configured: RunEstimate) -> str:
    if fit.plan is None:
        return "none fits in memory."
    if fit.settings:
        speedup = configured.count_days(1) / fit.plan.count_days(1)
        caveat = "" if configured.memory.fits() else ", which does not fit in memory"
        return f"{format_options(fit.settings)}\n  {speedup:.2f}x the throughput of your layout{caveat}."
    if reason := explain_fixed_layout(configured.scenario, configured.memory.known):
        return f"no other was tried, because {reason}."
    return f"as configured. None found with room in memory is {MIN_GAIN - 1:.0%} faster."
