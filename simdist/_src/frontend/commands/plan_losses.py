"""``simdist plan MODEL --losses FILE``: write runs with planned times and imported losses, and print their results."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from simdist._src.base.errors import format_command
from simdist._src.base.settings.units import SECONDS_PER_DAY, format_count, format_days, format_time
from simdist._src.extras.planner.imported_run import ImportedRun, describe_batch, write_imported_runs
from simdist._src.extras.planner.notes import list_plan_notes
from simdist._src.frontend.commands.plan_header import format_plan_header
from simdist._src.runs.replay.bottleneck_search import BottleneckFinder
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.storage.imported_losses import describe_ending, describe_estimate


def import_command(points: Mapping[str, Scenario], out: Path | None, tokens: float | None) -> dict[str, Any]:
    """Join each scenario's plan with its loss curve, print the results, and return them as plain data.

    Args:
        tokens: a token budget for which the training time is shown too.

    Raises:
        InputError: see :func:`simdist._src.extras.planner.imported_run.write_imported_runs`.
    """
    folder, runs = write_imported_runs(points, out)
    plans, notes = {}, list[str]()
    planned = list_plan_notes([run.recorded for run in runs.values()])
    for (name, run), plan_notes in zip(runs.items(), planned, strict=True):
        title, plan = run.scenario.label or name, run.to_dict()
        days = None if tokens is None else tokens / run.recorded.global_batch * plan["step_seconds"] / SECONDS_PER_DAY
        finder = BottleneckFinder(run.recorded.recorded_steps, run.summary, None, run.recorded.largest_parameters)
        bottleneck = finder.find(run.scenario, run.times.replayed)
        plans[name] = {**plan, "days": days, "bottleneck": bottleneck.to_dict()}
        print(f"{title}: {_describe_result(run)}\n  {bottleneck.describe()}")
        if tokens is not None and days is not None:
            print(f"  {format_count(tokens)} {run.recorded.counted[1]} would take {format_days(days)}.")
        for sentence in run.summary["imported_losses"].get("reading", ()):
            print(f"  {sentence}")
        estimate = describe_estimate(run.summary["estimated_from_steps"], run.summary["estimated_error"])
        own = (*run.summary["notes"], *estimate)
        notes += [*(f"{title}: {note}" if len(runs) > 1 else note for note in own), *plan_notes]
    print(f"\n{format_plan_header([run.recorded for run in runs.values()], with_steps=False)}")
    for note in dict.fromkeys(notes):
        print(f"note: {note}")
    print(f"Run folder: {folder}\nNext: {format_command('report', folder)}")
    return {"plans": plans, "notes": list(dict.fromkeys(notes)), "folder": str(folder)}


def _describe_result(run: ImportedRun) -> str:
    summary, counted = run.summary, run.recorded.counted
    seconds, steps = summary["simulated_seconds"], summary["steps"]
    end = describe_ending(summary)
    return (
        f"{format_days(seconds / SECONDS_PER_DAY)} {end} (imported from {summary['imported_losses']['file']}).\n"
        f"  {steps:,} steps of {format_time(seconds / steps)}, "
        f"{format_count(steps * run.recorded.global_batch)} {counted[1]} in all.\n"
        f"  The curve must come from {describe_batch(run.scenario, counted)}."
    )
