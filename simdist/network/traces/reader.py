"""Reads the file of a recorded trace, in whichever of its formats it is."""

from __future__ import annotations

import math
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field, replace
from decimal import Decimal
from functools import lru_cache
from pathlib import Path
from typing import TYPE_CHECKING, Literal, NamedTuple, TypeAlias

import numpy as np

from simdist.errors import InputError
from simdist.files.csv_reader import Row, Sheet, parse_sheet, read_table_text
from simdist.network.array_types import Floats
from simdist.network.traces import mahimahi
from simdist.network.traces.columns import Column, column, explain_heading, is_plain, rate_unit, time_scale

if TYPE_CHECKING:
    from simdist.network.traces.config import Trace

Format: TypeAlias = Literal["csv", "columns", "mahimahi"]

_EXPECTED = "expected the columns seconds and bandwidth (or factor), and optionally link"
#: seconds from which on the first row's time is a date and no time of a run: 1973 on Unix clocks
_DATES = Decimal(10) ** 8
#: seconds that no clock shows: the year 5138
_NO_DATES = Decimal(10) ** 11
#: a factor beyond it is a percentage
_MOST_SHARE = 10


@dataclass
class Series:
    """What the rows for one name or pattern of links say: from each time (s) on, the value.

    Attributes:
        link: the name or pattern.
        absolute: values are bit/s, and no shares of the links' own bandwidths.
        assumed: the highest of those of which nobody said that they are bit/s: plain numbers without a declared unit.
        times: when the values begin to hold, growing.
        values: one for each time.
        last: where the last row is, for messages.
    """

    link: str
    absolute: bool
    assumed: float = 0.0
    times: list[float] = field(default_factory=list)
    values: list[float] = field(default_factory=list)
    last: str = ""


class Recording(NamedTuple):
    """A parsed trace, its period in seconds (None if it does not repeat), and notes on ignored parts of the file."""

    series: list[Series]
    period: float | None
    notes: tuple[str, ...] = ()


def read_recording(trace: Trace) -> Recording:
    """Read a trace file.

    Raises:
        InputError: for a file that cannot be read, is no such table, leaves a gap or a link down for ever, or does not
            fit what the settings say about it.
    """
    return _parse(trace, read_table_text(Path(trace.path), "network.trace"))


@lru_cache(maxsize=1)
def _parse(trace: Trace, text: str) -> Recording:
    """Parse a trace once, although validation, the run and every retiming build the network again."""
    times = mahimahi.parse_bare_times(text) if trace.format in ("auto", "mahimahi") else None
    if times is None:
        is_header = _is_header if trace.format in ("auto", "csv") else None
        sheet = parse_sheet(text, Path(trace.path), "network.trace", trace.decimal, is_header)
        format = _format_of(sheet) if trace.format == "auto" else trace.format
        if format != "mahimahi":
            return _parse_table(trace, sheet, format)
        times = mahimahi.parse_times(sheet)
    _check_settings(trace, "mahimahi")
    rates = mahimahi.rates_of(times, trace.path, mahimahi.BIN if trace.bin is None else trace.bin)
    return Recording([Series("*", True, 0.0, rates.times, rates.rates)], rates.period)


def _parse_table(trace: Trace, sheet: Sheet, format: Format) -> Recording:
    _check_settings(trace, format)
    columns = _headed(sheet) if format == "csv" else dict(enumerate(_headless(trace, sheet)))
    time, value, *link = (_scaled(trace, sheet, one) for one in columns.values())
    sheet = sheet.select(list(columns), _EXPECTED, None if format == "csv" else (time.heading, value.heading))
    series = _series(trace, sheet, time, value, by_link=bool(link))
    for one in series:
        comes_up = any(one.values) if trace.period is not None else one.values[-1] > 0
        if not comes_up:
            raise InputError(
                f"{one.last}: got a trace that leaves {one.link!r} down for ever; expected a last row above zero, or "
                "network.trace.period and some row above zero"
            )
    return Recording(series, trace.period, sheet.notes)


def _format_of(sheet: Sheet) -> Format:
    """Numbers alone are mahimahi's, one in each line, or columns without headings; words are headings."""
    if not sheet.headings or not all(cell[:1] in "+-.0123456789" for cell in sheet.headings):
        return "csv"
    return "mahimahi" if len(sheet.headings) == 1 else "columns"


def _check_settings(trace: Trace, format: Format) -> None:
    of_tables = ("unit", "time_unit", "from_first_row", "period")
    given = next((key for key in of_tables if getattr(trace, key) not in (None, False)), None)
    if format == "mahimahi" and given is not None:
        raise InputError(
            f"got network.trace.{given} {getattr(trace, given)} with {trace.path}, a mahimahi trace: milliseconds at "
            f"which 1,500 bytes may pass, again from its last one on; expected no {given}"
        )
    if format != "mahimahi" and trace.bin is not None:
        raise InputError(
            f"got network.trace.bin {trace.bin:g} with {trace.path}, whose rows are rates already; expected bin only "
            "with a mahimahi trace (a number of milliseconds in each line)"
        )


def _is_header(row: Row) -> bool:
    kinds = {one.kind for one in map(column, row) if one is not None}
    return "time" in kinds and not kinds.isdisjoint(("bandwidth", "factor"))


def _headed(sheet: Sheet) -> dict[int, Column]:
    """Return the time, value and optional link columns, in this order, by their index."""
    columns = {index: one for index, one in enumerate(map(column, sheet.headings)) if one is not None}
    roles = ("time", "bandwidth or factor", "link")
    role_of = {index: one.kind if one.kind in roles else roles[1] for index, one in columns.items()}
    counts = Counter(role_of.values())
    for role in roles:
        if counts[role] > 1 or (not counts[role] and role != "link"):
            hints = "".join(f". {hint}" for hint in map(explain_heading, sheet.headings) if hint and not counts[role])
            cause = f"{counts[role] or 'no'} {role} column{'s' * bool(counts[role])}" if sheet.rows else "an empty file"
            raise InputError(
                f"{sheet.where(0)}: got the columns {', '.join(sheet.headings) or 'none'} ({cause}); {_EXPECTED}, or "
                f"other names for them that docs/data.md lists, such as time_ms and throughput_mbps{hints}"
            )
    return {index: columns[index] for role in roles for index in columns if role_of[index] == role}


def _headless(trace: Trace, sheet: Sheet) -> list[Column]:
    """Return what the columns of a table of mere numbers are."""
    if len(sheet.headings) != 2:
        raise InputError(
            f"{sheet.where(0)}: got {len(sheet.headings)} columns without headings; expected two, times and "
            "bandwidths, or a line of headings before them"
        )
    if trace.unit is None and is_plain(sheet.number(sheet.headings[1], sheet.where(0))):
        raise InputError(
            f"{sheet.where(0)}: got numbers without headings; expected network.trace.unit, which says what the "
            "bandwidths count (Mbit/s in Pensieve's traces), or a line of headings before them"
        )
    return [Column("time", "time"), Column("bandwidth", "bandwidth")]


def _series(trace: Trace, sheet: Sheet, time: Column, value: Column, by_link: bool) -> list[Series]:
    """Group rows of (time, value) or (time, value, link) by link."""
    if not sheet.rows:
        raise InputError(f"got {sheet.path} without a row; {_EXPECTED}, and a row at 0 seconds")
    time_cells, value_cells = sheet.numbers(0), sheet.numbers(1)
    zero = _zero(trace, _number(time, time_cells[0], sheet.where(0)), sheet.where(0))
    times, values = _parse_column(sheet, time, time_cells, zero), _parse_column(sheet, value, value_cells, Decimal(0))
    assumed = np.zeros_like(values)
    if value.kind == "bandwidth" and value.scale is None:
        assumed = np.where([cell[-1].isalpha() for cell in value_cells], 0.0, values)
    groups: dict[str, list[int]] = {}
    for index, row in enumerate(sheet.rows):
        groups.setdefault(row[2] if by_link else "*", []).append(index)
    series = []
    for link, indices in groups.items():
        rows = np.array(indices)
        _check_times(sheet, link, indices, times[rows], trace.period)
        absolute, highest, last = value.kind == "bandwidth", float(assumed[rows].max()), sheet.where(indices[-1])
        series.append(Series(link, absolute, highest, times[rows].tolist(), values[rows].tolist(), last))
    for key, one, cells in (("unit", value, value_cells), ("time_unit", time, time_cells)):
        if getattr(trace, key) is not None and not any(map(is_plain, cells)):
            raise InputError(
                f"got network.trace.{key} {getattr(trace, key)!r} with {sheet.path}, where all values under "
                f"{one.heading!r} carry their units; expected no {key}"
            )
    return series


def _parse_column(sheet: Sheet, one: Column, cells: list[str], origin: Decimal) -> Floats:
    """Return a column in bit/s, seconds or factors, minus ``origin``."""
    with suppress(ValueError, ArithmeticError):
        values = np.array(one.values(cells, origin))
        if values.min() >= 0 and values.max() < math.inf and (one.kind != "factor" or values.max() <= _MOST_SHARE):
            return values
    # Convert cell by cell to name the invalid one.
    return np.array([float(_number(one, cell, sheet.where(row)) - origin) for row, cell in enumerate(cells)])


def _scaled(trace: Trace, sheet: Sheet, one: Column) -> Column:
    """Return a column with the unit that the settings give to its plain numbers, if they give one."""
    key, unit = ("time_unit", trace.time_unit) if one.kind == "time" else ("unit", trace.unit)
    if unit is None or one.kind == "link":
        return one
    if one.kind == "factor" or one.scale is not None:
        why = "are shares of the links' bandwidths" if one.kind == "factor" else "have their unit from the heading"
        raise InputError(
            f"got network.trace.{key} {unit!r} with {sheet.path}, whose values under {one.heading!r} {why}; "
            f"expected no {key}"
        )
    return replace(one, scale=time_scale(unit) if one.kind == "time" else rate_unit(unit))


def _zero(trace: Trace, first: Decimal, where: str) -> Decimal:
    """Return the time in the file at which the run starts, given that of the first row."""
    if first >= _NO_DATES:
        raise InputError(
            f"{where}: got {first:g} seconds, which no clock shows; expected network.trace.time_unit: ms (or us, ns), "
            "if these are dates in smaller units"
        )
    return first if trace.from_first_row or first >= _DATES else Decimal(0)


def _check_times(sheet: Sheet, link: str, rows: list[int], times: Floats, period: float | None) -> None:
    """Check that the times of one link start at zero, increase and stay within the period."""
    if times[0] != 0:
        raise InputError(
            f"{sheet.where(rows[0])}: got {times[0]:g} seconds in the first row for {link!r}, which leaves a gap "
            "before it; expected 0, or network.trace.from_first_row: true to count from the first row of the file"
        )
    if (unordered := times[1:] <= times[:-1]).any():
        at = int(unordered.argmax()) + 1
        raise InputError(
            f"{sheet.where(rows[at])}: got {times[at]:g} seconds after {times[at - 1]:g} for {link!r}; expected times "
            "that grow"
        )
    if period is not None and times[-1] >= period:
        at = int(times.searchsorted(period))
        raise InputError(
            f"{sheet.where(rows[at])}: got {times[at]:g} seconds; expected less than network.trace.period {period:g}"
        )


def _number(one: Column, cell: str, where: str) -> Decimal:
    try:
        value = one.value(cell)
    except ValueError as error:
        raise InputError(f"{where}: {one.heading}: {error}") from error
    if not value.is_finite() or not 0 <= float(value) < math.inf:
        raise InputError(f"{where}: {one.heading}: got {cell!r}; expected zero or more")
    if one.kind == "factor" and value > _MOST_SHARE:
        raise InputError(
            f"{where}: {one.heading}: got {cell!r}, which is {float(value):g} times the link's own bandwidth; "
            "expected a share of it, such as 0.8 for 80 %, or a larger network.bandwidth"
        )
    return value
