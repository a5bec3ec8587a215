"""The tables of ``simdist plan``: estimated time, FLOPs, bytes and memory, with one column per configuration."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, TypeAlias

from simdist._src.base.settings.units import format_size, format_time
from simdist._src.extras.planner.memory import PEAK_COMPONENT_LABELS

if TYPE_CHECKING:
    from rich.table import Table

    from simdist._src.extras.planner.core import RunEstimate

NamedPlans: TypeAlias = "Sequence[tuple[str, RunEstimate]]"

#: Widths of the title column and of each plan's column. Plans that do not fit go into further tables.
_TITLE_WIDTH, _COLUMN_WIDTH = 34, 13


def build_plan_tables(plans: NamedPlans, width: int = 120) -> list[Table]:
    """Build the tables for (name, estimate) pairs, split to fit a terminal that is ``width`` characters wide."""
    from rich.table import Column, Table
    from rich.text import Text

    per_table = max(1, (width - _TITLE_WIDTH) // _COLUMN_WIDTH)
    columns, result = [list(_cells(plan, plans)) for _, plan in plans], []
    for first in range(0, len(plans), per_table):
        span = slice(first, first + per_table)
        # Names may wrap, but numbers must not.
        headers = [Column(Text(name), justify="right", overflow="fold", min_width=9) for name, _ in plans[span]]
        table = Table(Column("per step", no_wrap=True), *headers)
        section = ""
        for cells in zip(*columns[span], strict=True):
            name, title, _ = cells[0]
            if name != section:
                if section:
                    table.add_section()
                table.add_row(f"[bold]{name}[/bold]")
                section = name
            table.add_row(f"  {title}", *(text for _, _, text in cells))
        result.append(table)
    return result


def _cells(plan: RunEstimate, plans: NamedPlans) -> Iterator[tuple[str, str, str]]:
    """Yield (section, row title, text) for the table column of one estimate, with every row that ``plans`` need."""
    all_plans = [entry for _, entry in plans]
    time, memory = "simulated time", plan.memory
    total, slow = math.fsum(plan.sent.values()), plan.bottleneck_bytes_per_step
    if any(entry.bottleneck_bytes_per_step is not None for entry in all_plans):
        yield "traffic of all workers", "slow-link bytes", "-" if slow is None else _size(slow, format_size(0))
    yield "traffic of all workers", "total bytes", _size(total * plan.scenario.workers, format_size(0))

    yield time, "step", format_time(plan.step_seconds)
    for title, bound in zip(("low", "high"), plan.step_range, strict=True):
        yield time, f"  {title} estimate at this MFU", format_time(bound)
    for other in dict.fromkeys(entry.otherwise[0] for entry in all_plans if entry.otherwise):
        seconds = dict([plan.otherwise] if plan.otherwise else []).get(other)
        yield time, f"step, gradients in {other}", "within 5 %" if seconds is None else format_time(seconds)
    staged = any(entry.scenario.mesh.stages > 1 for entry in all_plans)
    for title, key in (
        ("compute", "compute"),
        ("bubbles, exposed communication" if staged else "exposed communication", "exposed_comm"),
        ("hidden communication", "hidden_comm"),
    ):
        yield time, title, format_time(plan.split[f"{key}_seconds"])
    if any(entry.compressing or entry.scenario.compute.compresses_free for entry in all_plans):
        yield time, "encoding and compression", _format_compression_time(plan)
    for title, key in (("forward phase", "forward"), ("backward phase", "backward"), ("optimizer phase", "optimizer")):
        yield time, title, format_time(plan.phases[key])
    yield time, "compute utilization", f"{plan.utilisation:.1%}"
    units = {entry.counted[1] for entry in all_plans}
    batch, unit = plan.counted if len(units) == 1 else (plan.samples, "examples")
    trained = plan.global_batch * batch / plan.counted[0]
    yield time, f"{unit} per second, all workers", f"{trained / plan.step_seconds:,.0f}" if plan.step_seconds else "-"

    for purpose in dict.fromkeys(purpose for entry in all_plans for purpose in entry.flops):
        yield "FLOPs per worker", _PURPOSES.get(purpose, purpose), format_flops(plan.flops.get(purpose, 0.0))

    for axis in dict.fromkeys(axis for entry in all_plans for axis in entry.collectives):
        yield "collectives after fusion", f"over {axis}", f"{plan.collectives.get(axis, 0.0):.4g}"
    for sent in dict.fromkeys(key for entry in all_plans for key in entry.sent):
        yield "bytes sent per worker", ", ".join(filter(None, sent)), _size(plan.sent.get(sent))
    yield "bytes sent per worker", "all purposes", _size(total)

    for kind in dict.fromkeys(kind for entry in all_plans for kind, size in entry.memory.held.items() if size):
        yield "memory", kind.replace("_", " "), _size(memory.held.get(kind))
    peak = memory.peak()
    yield "memory", "peak occurs at", f"{peak.what} {peak.unit}".strip()
    for kind in dict.fromkeys(kind for entry in all_plans for kind, size in entry.memory.peak().parts.items() if size):
        known = memory.known or kind != "activations"
        yield "memory", f"  {PEAK_COMPONENT_LABELS[kind]}", _size(peak.parts[kind]) if known else "unknown"
    yield "memory", "in use at peak", _size(memory.in_use())
    if any(entry.memory.communicators for entry in all_plans):
        yield "memory", "communicators of buckets", _size(memory.communicators)
    for mode in dict.fromkeys(mode for entry in all_plans for mode in entry.memory.moments):
        available = mode in memory.moments
        yield "memory", f"reserved, checkpointing {mode}", _size(memory.reserved(mode)) if available else "unknown"
    yield "memory", "device", f"{plan.scenario.compute.find_device(memory.device)} {_size(memory.device, '')}".strip()
    yield "memory", "verdict", memory.verdict


def _format_compression_time(plan: RunEstimate) -> str:
    if plan.scenario.compute.compresses_free:
        return "assumed free"
    return format_time(plan.compressing) if plan.compressing else "-"


_PURPOSES = {"optimizer": "optimizer", "grad_reduce": "gradient compression", "outer_sync": "outer compression"}


def _size(size: float | None, nothing: str = "-") -> str:
    """Format bytes with four significant digits."""
    return nothing if not size else format_size(size, digits=4)


def format_flops(flops: float) -> str:
    """Format a FLOP count with a decimal prefix.

    >>> format_flops(1.5e12)
    '1.5T'
    """
    for scale, prefix in ((1e18, "E"), (1e15, "P"), (1e12, "T"), (1e9, "G"), (1e6, "M"), (1e3, "k")):
        if flops >= scale:
            return f"{flops / scale:.4g}{prefix}"
    return f"{flops:.4g}" if flops else "-"
