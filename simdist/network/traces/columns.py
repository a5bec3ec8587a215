"""What the columns of a recorded trace mean: their headings, and the units of plain numbers in them."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from decimal import Decimal
from typing import Annotated, Literal, TypeAlias

from pydantic import AfterValidator

from simdist.files.csv_reader import digit_patterns
from simdist.files.key_matching import fold
from simdist.units import TIME_UNITS, normalize_characters, parse_rate, parse_time

Kind: TypeAlias = Literal["time", "bandwidth", "factor", "link"]

#: what a heading may say before its unit; ``_``, ``-`` and blanks are alike, capitals too
_NAMES: dict[str, Kind] = {
    **dict.fromkeys(("time", "timestamp", "time stamp", "elapsed", "elapsed time", "t"), "time"),
    **dict.fromkeys(("bandwidth", "throughput", "bitrate", "data rate", "capacity", "bw"), "bandwidth"),
    "factor": "factor",
    **dict.fromkeys(("link", "links", "link name"), "link"),
}
#: each of these is a heading by itself, too, and so is a unit of rates
_TIMES = {unit: Decimal(f"{seconds:g}") for unit, seconds in TIME_UNITS.items()}
_BITS = re.compile(r"([kmgt]?)(?:(?:bits?|b)/s(?:ec)?|bps|bits?)", re.IGNORECASE)
#: what tells bytes from bits is the capital B, so these are taken as written
_BYTES = re.compile(r"([kKMGT]i?|)(?:(?:B|[Bb]ytes?)/s(?:ec)?|Bps)|(?i:([kmgt]i?|)bytes?/s(?:ec)?)")
_SCALES = {"": 1, "k": 10**3, "m": 10**6, "g": 10**9, "t": 10**12}
_BINARY = {"ki": 2**10, "mi": 2**20, "gi": 2**30, "ti": 2**40}
_NUMBER = re.compile(r"[-+]?(?:[0-9]+\.?[0-9]*|\.[0-9]+)(?:[eE][-+]?[0-9]+)?")
_PERCENT = Decimal("0.01")

UNITS = "bit/s, kbit/s, Mbit/s, Gbit/s, or of bytes: B/s, kB/s, MB/s, GB/s"


def rate_unit(unit: str) -> Decimal | None:
    """Return how many bit/s a unit is; None for what is none.

    ``mbps`` means megabits as everywhere, ``MBps`` megabytes; ``MBPS`` could be either and is none.

    >>> rate_unit("Mbit/s"), rate_unit("mbps"), rate_unit("MB/s"), rate_unit("MBPS")
    (Decimal('1000000'), Decimal('1000000'), Decimal('8000000'), None)
    """
    if found := _BYTES.fullmatch(unit):
        return Decimal(8 * (_SCALES | _BINARY)[(found[1] or found[2] or "").lower()])
    found = _BITS.fullmatch(unit)
    if found is None or re.search("B(?![iI][tT])", unit):
        return None
    return Decimal(_SCALES[found[1].lower()])


def _checked_rate(unit: str) -> str:
    if rate_unit(unit) is None:
        raise ValueError(f"got the unit {unit!r}; expected {UNITS}")
    return unit


def _checked_time(unit: str) -> str:
    if normalize_characters(unit).lower() not in _TIMES:
        raise ValueError(f"got the unit {unit!r}; expected s, ms, us, ns, min or h")
    return unit


#: the name of a unit of rates, kept as it is written
RateUnit = Annotated[str, AfterValidator(_checked_rate)]
#: the name of a unit of time, likewise
TimeUnit = Annotated[str, AfterValidator(_checked_time)]


@dataclass(frozen=True)
class Column:
    """What a column holds.

    Attributes:
        heading: as the file has it, for messages.
        kind: what its values are.
        scale: bit/s or seconds of a plain 1; None: nobody said.
    """

    heading: str
    kind: Kind
    scale: Decimal | None = None

    def value(self, cell: str) -> Decimal:
        """Return a cell's value in bit/s, seconds or one, exactly as it is written.

        Raises:
            ValueError: for what is no number, or carries a unit of another kind.
        """
        if self.kind == "factor" and cell.endswith("%") and is_plain(percent := cell[:-1].rstrip()):
            return Column(self.heading, self.kind, _PERCENT).value(percent)
        if not is_plain(cell):
            # Python reads more as numbers: 2_000, digits of other scripts
            if not cell[-1:].isalpha():
                raise ValueError(f"got {cell!r}; expected a number such as 20 or 0.5")
            return Decimal(_PARSE[self.kind](cell))
        try:
            return Decimal(cell) * (Decimal(1) if self.scale is None else self.scale)
        except ArithmeticError as error:  # an exponent of many digits
            raise ValueError(f"got {cell!r}; expected a number of this world") from error

    def values(self, cells: Sequence[str], origin: Decimal) -> list[float]:
        """Return :meth:`value` minus ``origin`` for each cell, converting a uniform column at once.

        Raises:
            ValueError, ArithmeticError: for an invalid cell.
        """
        patterns = digit_patterns(cells)
        if all(map(is_plain, patterns)):
            scale = self.scale or Decimal(1)
            if not origin and scale == 1:
                return list(map(float, cells))
            suffix = f"e{scale.adjusted()}"  # An exponent rounds once, where a product of floats would round twice.
            if not origin and scale == Decimal(f"1{suffix}") and "e" not in "".join(patterns).lower():
                return [float(cell + suffix) for cell in cells]
            return [float(Decimal(cell) * scale - origin) for cell in cells]
        unit = cells[0].lstrip("0123456789.")
        uniform = unit[-1:].isalpha() and not re.search("[0-9]", unit)
        if uniform and not origin and all(one.endswith(unit) and is_plain(one[: -len(unit)]) for one in patterns):
            numbers = [float(cell[: -len(unit)]) for cell in cells]
            for extreme in (max(numbers), min(filter(None, numbers), default=0)):
                self.value(f"{extreme}{unit}")  # Checks the range.
            factor = float(self.value(f"1{unit}"))
            return [number * factor for number in numbers]
        distinct = {cell: float(self.value(cell) - origin) for cell in set(cells)}
        return [distinct[cell] for cell in cells]


def is_plain(cell: str) -> bool:
    """Whether a cell is a number without unit."""
    return _NUMBER.fullmatch(cell) is not None


def _factor(text: str) -> float:
    try:
        return float(text)
    except ValueError as error:
        raise ValueError(f"got {text!r}; expected a number such as 0.5") from error


_PARSE: dict[Kind, Callable[[str], float]] = {"time": parse_time, "bandwidth": parse_rate, "factor": _factor}


def column(heading: str) -> Column | None:
    """Read a heading: a name, and for times and bandwidths a unit after it or in brackets; None for any other.

    >>> column("time_ms")
    Column(heading='time_ms', kind='time', scale=Decimal('0.001'))
    >>> column("Throughput (Mbps)").scale
    Decimal('1000000')
    """
    whole = re.sub(r"[ _-]+", " ", normalize_characters(heading)).strip()
    # iperf's ``bits_per_second``
    whole = re.sub(r" per sec(?:ond)?\b", "/s", whole, flags=re.IGNORECASE)
    if whole.lower() in _TIMES:
        return Column(heading, "time", _TIMES[whole.lower()])
    # ``Mbits`` alone is an amount
    if (scale := rate_unit(whole)) is not None and re.search(r"/s|ps", whole, re.IGNORECASE):
        return Column(heading, "bandwidth", scale)
    if whole.lower() in _NAMES:
        return Column(heading, _NAMES[whole.lower()])
    found = re.fullmatch(r"(.+?) ?[(\[](.+)[)\]]", whole) or re.fullmatch(r"(.+) (\S+)", whole)
    if found is None:
        return None
    kind, unit = _NAMES.get(found[1].lower()), found[2].strip()
    if (kind, unit) == ("factor", "%"):
        return Column(heading, "factor", _PERCENT)
    scale = {"time": _TIMES.get(unit.lower()), "bandwidth": rate_unit(unit)}.get(kind or "link")
    return None if kind is None or scale is None else Column(heading, kind, scale)


def explain_heading(heading: str) -> str | None:
    """Explain why a heading that starts with a known name is not recognized; None for any other heading."""
    parts = re.fullmatch(r"(.+?)[ _(\[]+([^ _(\[]+?)[)\]]?", normalize_characters(heading))
    kind = _NAMES.get(fold(parts[1])) if parts else None
    if parts is None or kind not in ("time", "bandwidth") or column(heading) is not None:
        return None
    problem = "could mean bits or bytes" if kind == "bandwidth" and _BITS.fullmatch(parts[2]) else "is unknown"
    return f"The unit {parts[2]!r} {problem}: write {UNITS if kind == 'bandwidth' else 's, ms, us, ns, min or h'}"


def time_scale(unit: str) -> Decimal:
    """Return how many seconds a checked unit of time is."""
    return _TIMES[normalize_characters(unit).lower()]
