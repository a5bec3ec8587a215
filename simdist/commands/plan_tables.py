"""What ``simdist plan`` prints: time, FLOPs, bytes and memory, a column per plan."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, TypeAlias

from simdist.runs.estimate.memory import AT_PEAK
from simdist.units import format_size, format_time

if TYPE_CHECKING:
    from rich.table import Table

    from simdist.runs.estimate.core import Planned

Named: TypeAlias = "Sequence[tuple[str, Planned]]"

#: widths of the quantities' column and of the others: a narrow terminal gets several tables beneath each other
_TITLES, _COLUMN = 34, 13


def tables(plans: Named, width: int = 120) -> list[Table]:
    """Return tables of some plans, each with its name, for a terminal of this many columns."""
    from rich.table import Column, Table
    from rich.text import Text

    each = max(1, (width - _TITLES) // _COLUMN)
    columns, found = [list(_cells(plan, plans)) for _, plan in plans], []
    for first in range(0, len(plans), each):
        here = slice(first, first + each)
        # names may fold, numbers may not
        shown = [Column(Text(name), justify="right", overflow="fold", min_width=9) for name, _ in plans[here]]
        table = Table(Column("per step", no_wrap=True), *shown)
        section = ""
        for cells in zip(*columns[here], strict=True):
            name, title, _ = cells[0]
            if name != section:
                if section:
                    table.add_section()
                table.add_row(f"[bold]{name}[/bold]")
                section = name
            table.add_row(f"  {title}", *(text for _, _, text in cells))
        found.append(table)
    return found


def _cells(plan: Planned, plans: Named) -> Iterator[tuple[str, str, str]]:
    """Yield (section, quantity, text) of a plan: everything that any of the plans has."""
    every = [each for _, each in plans]
    time, memory = "simulated time", plan.memory
    total, slow = math.fsum(plan.sent.values()), plan.bottleneck_bytes_per_step
    if any(each.bottleneck_bytes_per_step is not None for each in every):
        yield "traffic of all workers", "slow-link bytes", "-" if slow is None else _size(slow, format_size(0))
    yield "traffic of all workers", "total bytes", _size(total * plan.scenario.workers, format_size(0))

    yield time, "step", format_time(plan.step_seconds)
    for other in dict.fromkeys(each.otherwise[0] for each in every if each.otherwise):
        seconds = dict([plan.otherwise] if plan.otherwise else []).get(other)
        yield time, f"step, gradients in {other}", "within 5 %" if seconds is None else format_time(seconds)
    for title, key in (("computing", "compute"), ("exposed communication", "exposed_comm"), ("hidden", "hidden_comm")):
        yield time, title, format_time(plan.split[f"{key}_seconds"])
    if any(each.compressing or each.scenario.compute.compresses_free for each in every):
        yield time, "encoding, decoding, compressing", _compressing(plan)
    for title, key in (("forward, from start to end", "forward"), ("backward", "backward"), ("update", "optimizer")):
        yield time, title, format_time(plan.phases[key])
    yield time, "compute utilisation", f"{plan.utilisation:.1%}"
    units = {each.counted[1] for each in every}
    batch, unit = plan.counted if len(units) == 1 else (plan.samples, "examples")
    trained = batch * plan.scenario.accumulate * plan.scenario.workers
    yield time, f"{unit} a second, all workers", f"{trained / plan.step_seconds:,.0f}" if plan.step_seconds else "-"

    for purpose in dict.fromkeys(purpose for each in every for purpose in each.flops):
        yield "FLOPs per worker", _PURPOSES.get(purpose, purpose), format_flops(plan.flops.get(purpose, 0.0))

    for axis in dict.fromkeys(axis for each in every for axis in each.collectives):
        yield "collectives after fusion", f"over {axis}", f"{plan.collectives.get(axis, 0.0):.4g}"
    for sent in dict.fromkeys(key for each in every for key in each.sent):
        yield "bytes sent per worker", ", ".join(filter(None, sent)), _size(plan.sent.get(sent))
    yield "bytes sent per worker", "all purposes", _size(total)

    for kind in dict.fromkeys(kind for each in every for kind, size in each.memory.held.items() if size):
        yield "memory", kind.replace("_", " "), _size(memory.held.get(kind))
    peak = memory.peak()
    yield "memory", "fullest moment of a step", f"{peak.what} {peak.unit}".strip()
    for kind in dict.fromkeys(kind for each in every for kind, size in each.memory.peak().parts.items() if size):
        known = memory.known or kind != "activations"
        yield "memory", f"  {AT_PEAK[kind]}", _size(peak.parts[kind]) if known else "not known"
    yield "memory", "in use then", _size(memory.in_use())
    for way in dict.fromkeys(way for each in every for way in each.memory.moments):
        there = way in memory.moments
        yield "memory", f"reserved, checkpointing {way}", _size(memory.reserved(way)) if there else "not known"
    yield "memory", "device", f"{plan.scenario.compute.device} {_size(memory.device, '')}".strip()
    yield "memory", "verdict", memory.verdict


def _compressing(plan: Planned) -> str:
    return (
        "taken as free"
        if plan.scenario.compute.compresses_free
        else format_time(plan.compressing)
        if plan.compressing
        else "-"
    )


_PURPOSES = {"optimizer": "update", "grad_reduce": "gradient compression", "outer_sync": "outer compression"}


def _size(size: float | None, nothing: str = "-") -> str:
    """Show bytes with four digits."""
    return nothing if not size else format_size(float(f"{size:.4g}"))


def format_flops(flops: float) -> str:
    """Write a number of operations with a decimal prefix.

    >>> format_flops(1.5e12)
    '1.5T'
    """
    for scale, prefix in ((1e18, "E"), (1e15, "P"), (1e12, "T"), (1e9, "G"), (1e6, "M"), (1e3, "k")):
        if flops >= scale:
            return f"{flops / scale:.4g}{prefix}"
    return f"{flops:.4g}" if flops else "-"
