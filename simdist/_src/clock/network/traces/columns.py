"""Parsing of column headings, units and values in bandwidth traces."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from decimal import Decimal
from typing import Annotated, Literal, TypeAlias

from pydantic import AfterValidator

from simdist._src.base.files.csv_reader import digit_patterns
from simdist._src.base.files.key_matching import normalize_key
from simdist._src.base.settings.units import TIME_UNITS, normalize_characters, parse_rate, parse_time

ColumnKind: TypeAlias = Literal["time", "bandwidth", "factor", "link"]

#: Accepted column names, without units. Matching ignores case and treats ``_``, ``-`` and spaces alike.
_NAMES: dict[str, ColumnKind] = {
    **dict.fromkeys(("time", "timestamp", "time stamp", "elapsed", "elapsed time", "t"), "time"),
    **dict.fromkeys(("bandwidth", "throughput", "bitrate", "data rate", "capacity", "bw"), "bandwidth"),
    "factor": "factor",
    **dict.fromkeys(("link", "links", "link name"), "link"),
}
#: A time unit or rate unit is also a valid heading by itself.
_TIMES = {unit: Decimal(f"{seconds:g}") for unit, seconds in TIME_UNITS.items()}
_BITS = re.compile(r"([kmgt]?)(?:(?:bits?|b)/s(?:ec)?|bps|bits?)", re.IGNORECASE)
#: Case-sensitive, because a capital B distinguishes bytes from bits.
_BYTES = re.compile(r"([kKMGT]i?|)(?:(?:B|[Bb]ytes?)/s(?:ec)?|Bps)|(?i:([kmgt]i?|)bytes?/s(?:ec)?)")
_SCALES = {"": 1, "k": 10**3, "m": 10**6, "g": 10**9, "t": 10**12}
_BINARY = {"ki": 2**10, "mi": 2**20, "gi": 2**30, "ti": 2**40}
_NUMBER = re.compile(r"[-+]?(?:[0-9]+\.?[0-9]*|\.[0-9]+)(?:[eE][-+]?[0-9]+)?")
_PERCENT = Decimal("0.01")

RATE_UNITS_HELP = "bit/s, kbit/s, Mbit/s, Gbit/s, or in bytes: B/s, kB/s, MB/s, GB/s"


def parse_rate_unit(unit: str) -> Decimal | None:
    """Return the number of bit/s in a rate unit, or None if the unit is unknown or ambiguous.

    ``mbps`` means megabits per second and ``MBps`` megabytes per second; ``MBPS`` is ambiguous.

    >>> parse_rate_unit("Mbit/s"), parse_rate_unit("mbps"), parse_rate_unit("MB/s"), parse_rate_unit("MBPS")
    (Decimal('1000000'), Decimal('1000000'), Decimal('8000000'), None)
    """
    if match := _BYTES.fullmatch(unit):
        return Decimal(8 * (_SCALES | _BINARY)[(match[1] or match[2] or "").lower()])
    match = _BITS.fullmatch(unit)
    if match is None or re.search("B(?![iI][tT])", unit):
        return None
    return Decimal(_SCALES[match[1].lower()])


def _check_rate_unit(unit: str) -> str:
    if parse_rate_unit(unit) is None:
        raise ValueError(f"got the unit {unit!r}; expected {RATE_UNITS_HELP}")
    return unit


def _check_time_unit(unit: str) -> str:
    if normalize_characters(unit).lower() not in _TIMES:
        raise ValueError(f"got the unit {unit!r}; expected s, ms, us, ns, min or h")
    return unit


#: A validated rate unit, in its original spelling.
RateUnit = Annotated[str, AfterValidator(_check_rate_unit)]
#: A validated time unit, in its original spelling.
TimeUnit = Annotated[str, AfterValidator(_check_time_unit)]


@dataclass(frozen=True)
class TraceColumn:
    """The meaning and unit of one column of a bandwidth trace.

    Attributes:
        heading: the heading as written in the file, for error messages.
        kind: the quantity in the column.
        scale: factor that converts unitless values to bit/s or seconds; None if no unit was specified.
    """

    heading: str
    kind: ColumnKind
    scale: Decimal | None = None

    def parse_cell(self, cell: str) -> Decimal:
        """Parse a cell into an exact decimal in bit/s, in seconds or as a dimensionless factor.

        Raises:
            ValueError: if the cell is not a number or has a unit of the wrong kind.
        """
        if self.kind == "factor" and cell.endswith("%") and is_unitless_number(percent := cell[:-1].rstrip()):
            return TraceColumn(self.heading, self.kind, _PERCENT).parse_cell(percent)
        if not is_unitless_number(cell):
            # Reject forms that Python would accept, such as 2_000 and non-ASCII digits.
            if not cell[-1:].isalpha():
                raise ValueError(f"got {cell!r}; expected a number such as 20 or 0.5")
            return Decimal(_PARSE[self.kind](cell))
        try:
            return Decimal(cell) * (Decimal(1) if self.scale is None else self.scale)
        except ArithmeticError as error:  # The exponent is out of range.
            raise ValueError(f"got {cell!r}; expected a number with a smaller exponent") from error

    def parse_cells(self, cells: Sequence[str], origin: Decimal) -> list[float]:
        """Parse a column's cells like :meth:`parse_cell` and return them as floats, with ``origin`` subtracted.

        Cells that all have the same unit are converted in bulk.

        Raises:
            ValueError, ArithmeticError: for an invalid cell.
        """
        patterns = digit_patterns(cells)
        if all(map(is_unitless_number, patterns)):
            scale = self.scale or Decimal(1)
            if not origin and scale == 1:
                return list(map(float, cells))
            suffix = f"e{scale.adjusted()}"  # An exponent rounds once, where a product of floats would round twice.
            if not origin and scale == Decimal(f"1{suffix}") and "e" not in "".join(patterns).lower():
                return [float(cell + suffix) for cell in cells]
            return [float(Decimal(cell) * scale - origin) for cell in cells]
        unit = cells[0].lstrip("0123456789.")
        uniform = unit[-1:].isalpha() and not re.search("[0-9]", unit)
        if (
            uniform
            and not origin
            and all(pattern.endswith(unit) and is_unitless_number(pattern[: -len(unit)]) for pattern in patterns)
        ):
            numbers = [float(cell[: -len(unit)]) for cell in cells]
            for extreme in (max(numbers), min(filter(None, numbers), default=0)):
                self.parse_cell(f"{extreme}{unit}")  # Checks the range.
            factor = float(self.parse_cell(f"1{unit}"))
            return [number * factor for number in numbers]
        distinct = {cell: float(self.parse_cell(cell) - origin) for cell in set(cells)}
        return [distinct[cell] for cell in cells]


def is_unitless_number(cell: str) -> bool:
    """Return whether a cell is a number without a unit."""
    return _NUMBER.fullmatch(cell) is not None


def _parse_factor(text: str) -> float:
    try:
        return float(text)
    except ValueError as error:
        raise ValueError(f"got {text!r}; expected a number such as 0.5") from error


_PARSE: dict[ColumnKind, Callable[[str], float]] = {
    "time": parse_time,
    "bandwidth": parse_rate,
    "factor": _parse_factor,
}


def parse_heading(heading: str) -> TraceColumn | None:
    """Parse a column heading made of a known name and an optional unit; return None if it is not recognized.

    >>> parse_heading("time_ms")
    TraceColumn(heading='time_ms', kind='time', scale=Decimal('0.001'))
    >>> parse_heading("Throughput (Mbps)").scale
    Decimal('1000000')
    """
    normalized = re.sub(r"[ _-]+", " ", normalize_characters(heading)).strip()
    if normalized.isupper():  # Here the capital B of MBPS does not indicate bytes. MB/S usually does, and is rejected.
        normalized = normalized.replace("BPS", "bps")
    # iperf's ``bits_per_second``
    normalized = re.sub(r" per sec(?:ond)?\b", "/s", normalized, flags=re.IGNORECASE)
    if normalized.lower() in _TIMES:
        return TraceColumn(heading, "time", _TIMES[normalized.lower()])
    # ``Mbits`` alone is an amount of data, not a rate.
    if (scale := parse_rate_unit(normalized)) is not None and re.search(r"/s|ps", normalized, re.IGNORECASE):
        return TraceColumn(heading, "bandwidth", scale)
    if normalized.lower() in _NAMES:
        return TraceColumn(heading, _NAMES[normalized.lower()])
    match = re.fullmatch(r"(.+?) ?[(\[](.+)[)\]]", normalized) or re.fullmatch(r"(.+) (\S+)", normalized)
    if match is None:
        return None
    kind, unit = _NAMES.get(match[1].lower()), match[2].strip()
    if (kind, unit) == ("factor", "%"):
        return TraceColumn(heading, "factor", _PERCENT)
    scale = {"time": _TIMES.get(unit.lower()), "bandwidth": parse_rate_unit(unit)}.get(kind or "link")
    return None if kind is None or scale is None else TraceColumn(heading, kind, scale)


def explain_heading(heading: str) -> str | None:
    """Explain why a heading that starts with a known name is not recognized; None for any other heading."""
    parts = re.fullmatch(r"(.+?)[ _(\[]+([^ _(\[]+?)[)\]]?", normalize_characters(heading))
    kind = _NAMES.get(normalize_key(parts[1])) if parts else None
    if parts is None or kind not in ("time", "bandwidth") or parse_heading(heading) is not None:
        return None
    problem = "could mean bits or bytes" if kind == "bandwidth" and _BITS.fullmatch(parts[2]) else "is unknown"
    return (
        f"The unit {parts[2]!r} {problem}: write "
        f"{RATE_UNITS_HELP if kind == 'bandwidth' else 's, ms, us, ns, min or h'}"
    )


def parse_time_unit(unit: str) -> Decimal:
    """Return the number of seconds in a validated time unit."""
    return _TIMES[normalize_characters(unit).lower()]
