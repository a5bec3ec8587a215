"""What the recordings and tables of earlier formats lack, and what is known in its place."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Any

from simdist._src.clock.communication.descriptors import ComputeOp, StepOps
from simdist._src.clock.communication.ledger import LedgerEntry
from simdist._src.clock.timing.compute.roofline import OPTIMIZER

MISSING_COSTS_NOTE = (
    "recorded before simdist modeled the cost of compression, so compression takes almost no time and optimizer "
    "updates run at the matmul rate; rerun it to include these costs (docs/costs.md)"
)

#: Up to format 5, ``steps.parquet`` has no ``scored_drift``, so only the schedule tells which model was scored.
_ONE_MODEL = ("every_step", "lookahead", "adadagrad", "pipeline", "async_pipeline", "sentinel", "subspace", "upm")
_PARTIAL_EXCHANGES = ("gossip", "dfedsam", "dadao", "monna", "noloco", "sparta", "streaming_diloco", "async_mesh")


def note_missing_operators(gaps: dict[str, Any]) -> None:
    """Note that passes do not list their operators, which ``compute.software`` needs to time them."""
    gaps["operators"] = "an earlier release recorded no operators"


def note_missing_scopes(gaps: dict[str, Any]) -> None:
    """Note that operations do not name the parameters that they work on, which ``dataflow`` needs."""
    gaps["scopes"] = "an earlier release recorded no dependencies, so it overlaps only as under fsdp"


def note_missing_traffic(gaps: dict[str, Any]) -> None:
    """Note that a launch did not record all memory traffic."""
    gaps["traffic"] = (
        "the saved launch left out most elementwise work and all copies to the host, so the new one's times differ; "
        "`simdist retime` keeps the saved work"
    )


def lacks_costs(program: Iterable[StepOps]) -> bool:
    """Return whether recorded steps predate the cost model for compression and optimizers, and hold only FLOPs.

    Such recordings are recognized by optimizer updates that do not name their optimizer.
    """
    ops = [op for step in set(program) for wave in step for op in wave if isinstance(op, ComputeOp)]
    updates = [op for op in ops if op.purpose == OPTIMIZER]
    return bool(updates) and not any(op.method for op in updates)


def fill_padding(entries: list[tuple[LedgerEntry, int]]) -> list[tuple[LedgerEntry, int]]:
    """Return a ledger's counted ``entries`` with the padding that steps from before release 0.7.0 did not record.

    They take it from the equal entries of the steps with which a later release has resumed the run.
    """
    shares = {entry: entry.padding for entry, _ in entries if entry.padding}
    if not shares:
        return entries
    return [(x if x.padding else replace(x, padding=shares.get(x, 0.0)), rows) for x, rows in entries]


def may_score_averages(scenario: Mapping[str, Any]) -> bool:
    """Return False if a stored scenario's replicas are known to be equal after every step."""
    return _get_schedule_name(scenario) not in _ONE_MODEL


def keeps_replicas_apart(scenario: Mapping[str, Any]) -> bool:
    """Return whether a stored scenario's replicas are known to differ even after they have communicated."""
    return _get_schedule_name(scenario) in _PARTIAL_EXCHANGES


def has_custom_schedule(scenario: Mapping[str, Any]) -> bool:
    """Return whether a stored scenario gives its schedule as an import path, so that nothing is known about it."""
    return ":" in str(_get_schedule_name(scenario))


def _get_schedule_name(scenario: Mapping[str, Any]) -> object:
    schedule = scenario.get("schedule") or "every_step"
    return schedule.get("name") if isinstance(schedule, Mapping) else schedule
