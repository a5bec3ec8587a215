"""Strict parsing and readable formatting of rates (bit/s), sizes (bytes) and times (seconds).

Plain numbers are in these base units; other strings must have a unit of the right kind. A rate in bytes (``100MB/s``)
is rejected with a message that gives the equivalent in bits, to prevent silent errors by a factor of eight.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable
from decimal import Decimal
from typing import Annotated, Any

from pydantic import BeforeValidator, PlainSerializer

from simdist._src.base.settings import Coerced, check_non_negative, check_positive

_PREFIXES = {
    "": 1.0,
    "k": 1e3,
    "m": 1e6,
    "g": 1e9,
    "t": 1e12,
    "ki": 2.0**10,
    "mi": 2.0**20,
    "gi": 2.0**30,
    "ti": 2.0**40,
}
SECONDS_PER_DAY = 86400
_COUNT_SUFFIXES = {"K": 1e3, "M": 1e6, "B": 1e9, "G": 1e9, "T": 1e12}
#: Seconds per unit, by lowercase name.
TIME_UNITS = {
    **dict.fromkeys(("s", "sec", "secs", "second", "seconds"), 1.0),
    **dict.fromkeys(("ms", "msec", "millis", "millisecond", "milliseconds"), 1e-3),
    **dict.fromkeys(("us", "µs", "usec", "microsecond", "microseconds"), 1e-6),
    **dict.fromkeys(("ns", "nsec", "nanosecond", "nanoseconds"), 1e-9),
    **dict.fromkeys(("min", "minute", "minutes"), 60.0),
    **dict.fromkeys(("h", "hour", "hours"), 3600.0),
}
#: Values outside these ranges are typos, and would exceed the precision of the simulated clock.
_RATE_RANGE = (1e-12, 1e30)
_TIME_RANGE = (0.0, 1e15)
_MAX_BYTES = 2**63 - 1
#: Advertised NVLink bandwidths of the V100, A100, H100 and B200 in B/s, summed over both directions.
_NVLINK_BIDIRECTIONAL = (300e9, 600e9, 900e9, 1800e9)
_NUMBER = r"\+?((?:[0-9]+(?:\.[0-9]*)?|\.[0-9]+)(?:[eE][+-]?[0-9]+)?)\s*"
# Units are case-insensitive, except for the abbreviations b (bits) and B (bytes).
_RATE = re.compile(_NUMBER + r"(?ai:([kmgt]?)(?:bits?|(?-i:b))(?:/s(?:ec)?|ps))$")
_BYTE_RATE = re.compile(_NUMBER + r"(?ai:((?:[kmgt]i?)?)(?:bytes?|(?-i:B))(?:/s(?:ec)?|ps))$")
_SIZE = re.compile(_NUMBER + r"(?ai:((?:[kmgt]i?)?)(?:bytes?|(?-i:B)))$")
_TIME = re.compile(_NUMBER + f"(?ai:({'|'.join(TIME_UNITS)}))$")

#: Unicode's space separators (category Zs) other than the ASCII space.
UNICODE_SPACES = "\xa0\u1680\u202f\u205f\u3000" + "".join(map(chr, range(0x2000, 0x200B)))
# Unicode's NFKC normalization is unsuitable: it turns 10 with a superscript 6 into 106.
_LOOKALIKES = str.maketrans(
    dict.fromkeys(UNICODE_SPACES, " ")
    | dict.fromkeys("\u200b\u200e\u200f\u2060\ufeff", "")
    | {chr(code + 0xFEE0): chr(code) for code in range(0x21, 0x7F)}
    | {"\u2212": "-", "\u2019": "'", "\u03bc": "µ", "\u039c": "µ"}
)
_DIGIT_GROUPS = re.compile(r"[-+]?[1-9][0-9]{0,2}(?:[ '][0-9]{3})+(?![0-9])")


def normalize_characters(text: str) -> str:
    """Replace Unicode spaces, full-width forms and typographic signs by plain ones, and drop invisible marks."""
    return text if text.isascii() else text.translate(_LOOKALIKES)


def normalize_number(text: str) -> str:
    """Convert full-width digits and Unicode signs and spaces to ASCII, and drop thousands separators (space, ``'``).

    >>> normalize_number("1 250.5 Mbit/s")
    '1250.5 Mbit/s'
    """
    text = normalize_characters(text).strip()
    groups = _DIGIT_GROUPS.match(text)
    return groups[0].replace(" ", "").replace("'", "") + text[groups.end() :] if groups else text


def _separator_hint(text: str) -> str:
    found = re.search(r"[0-9][,'_\s][0-9]", text)
    return ": use a decimal point and no thousands separators" if found else ""


def _parse_plain_number(value: Any, kind: str, example: str) -> float | None:
    """Return ``float(value)``, or None for a non-numeric string such as ``"5ms"``.

    Raises ValueError for NaN, infinity, bools and non-numeric types. ``kind`` and ``example`` appear in the message.
    """
    if isinstance(value, bool) or not isinstance(value, (int, float, str)):
        raise ValueError(f"got {value!r}; expected a {kind} such as {example}")
    try:
        number = float(value)
    except ValueError:
        return None
    except OverflowError:  # Python integers can exceed the float range.
        number = math.inf
    if not math.isfinite(number):
        raise ValueError(f"got {number!r}; expected a finite {kind} such as {example}")
    return number


def _check_range(number: float, limits: tuple[float, float], value: Any, kind: str, unit: str) -> float:
    """Return ``number`` if it is zero or its magnitude is within ``limits`` (min, max); otherwise raise ValueError.

    The message quotes the user's input ``value``, its ``kind`` (such as ``"rate"``) and the ``unit`` of the limits.
    """
    least, most = limits
    if number and not least <= abs(number) <= most:
        raise ValueError(f"got {value!r}; expected a {kind} from {least:g} to {most:g} {unit}")
    return number


def parse_rate(value: Any) -> float:
    """Parse a bandwidth into bits per second; plain numbers are bit/s.

    Raises:
        ValueError: if the unit is not a bit rate. For a byte rate, the message gives the value in bits.

    >>> parse_rate("100Mbit/s"), parse_rate("2.5Gbps"), parse_rate(1e6)
    (100000000.0, 2500000000.0, 1000000.0)
    """
    example = '"100Mbit/s" or "10Gbit/s" (a plain number means bit/s)'
    plain = _parse_plain_number(value, "rate", example)
    if plain is None and (match := _RATE.match(normalize_number(value))):
        plain = float(match[1]) * _PREFIXES[match[2].lower()]
    if plain is not None:
        return _check_range(plain, _RATE_RANGE, value, "rate", "bit/s")
    if match := _BYTE_RATE.match(normalize_number(value)):
        size = float(match[1]) * _PREFIXES[match[2].lower()]
        suggestion = f"{format_rate(size * 8)!r} if you meant bytes"
        if size in _NVLINK_BIDIRECTIONAL:  # Vendors quote both directions together; simdist's rates are per direction.
            suggestion = (
                f"{format_rate(size * 4)!r} for NVLink, whose {format_size(size)}/s is the sum of both directions"
            )
        raise ValueError(
            f"got {value!r}, which is in bytes; rates are in bits per direction: write {suggestion}, "
            f"'{match[1]}{match[2][:1]}bit/s' if you meant bits"
        )
    raise ValueError(f"got {value!r}; expected a rate in bits per second such as {example}{_separator_hint(value)}")


def parse_size(value: Any) -> int:
    """Parse a size into bytes; plain numbers are bytes.

    >>> parse_size("4MiB"), parse_size("10kB"), parse_size(12)
    (4194304, 10000, 12)
    """
    example = '"4MiB" or "64kB" (a plain number means bytes)'
    plain = _parse_plain_number(value, "size", example)
    if plain is None:
        match = _SIZE.match(normalize_number(value))
        if match is None:
            raise ValueError(f"got {value!r}; expected a size in bytes such as {example}{_separator_hint(value)}")
        plain = float(match[1]) * _PREFIXES[match[2].lower()]
    if abs(plain) > _MAX_BYTES:
        raise ValueError(f"got {value!r}; expected at most {_MAX_BYTES} bytes")
    if plain != int(plain):
        raise ValueError(f"got {value!r}; expected a whole number of bytes")
    return int(plain)


def parse_time(value: Any) -> float:
    """Parse a time into seconds; plain numbers are seconds.

    >>> parse_time("5ms"), parse_time(0.25)
    (0.005, 0.25)
    """
    example = '"5ms" or "1.5s" (a plain number means seconds)'
    plain = _parse_plain_number(value, "time", example)
    if plain is None:
        match = _TIME.match(normalize_number(value))
        if match is None:
            raise ValueError(f"got {value!r}; expected a time such as {example}{_separator_hint(value)}")
        plain = float(match[1]) * TIME_UNITS[match[2].lower()]
    return _check_range(plain, _TIME_RANGE, value, "time", "seconds")


def format_digits(value: float, digits: int = 3) -> str:
    """Format a number with significant digits, including trailing zeros but no trailing point.

    >>> [format_digits(value) for value in (1.2, 99.96, 150.2, 1502.0)]
    ['1.20', '100', '150', '1,500']
    """
    rounded = float(f"{value:.{digits}g}")
    return f"{rounded:,.0f}" if 10 ** (digits - 1) <= abs(rounded) < 1e6 else f"{value:#.{digits}g}"


def round_to_digits(value: float, digits: int, to_integer: Callable[[float], int]) -> float:
    """Round a positive value to significant digits, with a function such as ``math.ceil``.

    >>> round_to_digits(12.1, 2, math.ceil)
    13.0
    """
    exponent = Decimal(repr(float(value))).adjusted() + 1 - digits
    return float(f"{to_integer(value / 10.0**exponent)}e{exponent}")


def _format_with_prefix(value: float, steps: list[tuple[float, str]], unit: str) -> str:
    for scale, prefix in steps:
        if abs(value) >= scale:
            return f"{value / scale:.6g}{prefix}{unit}"
    return f"{value:.6g}{unit}"


def format_rate(bits_per_second: float) -> str:
    """Format a rate with a decimal prefix.

    >>> format_rate(1e8)
    '100Mbit/s'
    """
    return _format_with_prefix(bits_per_second, [(1e12, "T"), (1e9, "G"), (1e6, "M"), (1e3, "k")], "bit/s")


def format_size(size: float, digits: int | None = None) -> str:
    """Format a byte count with a decimal prefix (kB, MB, ...) and ``digits`` significant digits, at most six.

    >>> format_size(1_500_000), format_size(999_800, digits=3)
    ('1.5MB', '1MB')
    """
    size = float(size if digits is None else f"{size:.{digits}g}")
    return _format_with_prefix(size, [(1e15, "P"), (1e12, "T"), (1e9, "G"), (1e6, "M"), (1e3, "k")], "B")


def format_time(seconds: float) -> str:
    """Format a duration in h, s, ms, us or ns, depending on its magnitude.

    >>> format_time(0.0042), format_time(75), format_time(4.2e5), format_time(4.2e8)
    ('4.2ms', '75s', '116.7h', '116700h')
    """
    if seconds == 0:
        return "0s"
    if 9999.5 <= abs(seconds) < math.inf:  # four digits of seconds would need an exponent
        hours = float(f"{seconds / TIME_UNITS['h']:.4g}")
        return f"{hours:.12g}h"
    for scale, unit in [(1.0, "s"), (1e-3, "ms"), (1e-6, "us")]:
        if abs(seconds) >= scale:
            return f"{seconds / scale:.4g}{unit}"
    return f"{seconds / 1e-9:.4g}ns"


def format_error(fraction: float) -> str:
    """Format a relative uncertainty, which is never shown as zero.

    >>> format_error(0.0), format_error(0.0123), format_error(0.25)
    ('0.1%', '1.2%', '25%')
    """
    return f"{100 * max(fraction, 0.001):.{int(fraction < 0.0995)}f}%"


def format_days(days: float) -> str:
    """Format a training time in days, hours or minutes.

    >>> format_days(71.83), format_days(0.5), format_days(1234.5)
    ('71.8 days', '12 hours', '1,234 days')
    """
    for scale, unit in ((1, "days"), (24, "hours"), (24 * 60, "minutes")):
        if days * scale >= 2:
            return f"{days * scale:,.0f} {unit}" if days * scale >= 100 else f"{days * scale:.3g} {unit}"
    return format_time(days * SECONDS_PER_DAY)


def format_epochs(epochs: float) -> str:
    """Format a number of passes over the training data.

    >>> format_epochs(0.03214), format_epochs(1.0), format_epochs(19.2), format_epochs(1234.5)
    ('0.0321 epochs', '1 epoch', '19.2 epochs', '1,230 epochs')
    """
    number = f"{float(f'{epochs:.3g}'):,.12f}".rstrip("0").removesuffix(".")
    return f"{number} epoch{'s' * (number != '1')}"


def parse_count(value: Any) -> float:
    """Parse a positive number of tokens or parameters, with an optional suffix k, M, B (or G) or T.

    >>> parse_count("20B"), parse_count("1.5t"), parse_count("3e8"), parse_count("20_000")
    (20000000000.0, 1500000000000.0, 300000000.0, 20000.0)
    """
    text = normalize_number(str(value))
    scale = _COUNT_SUFFIXES.get(text[-1:].upper())
    try:
        count = float(text if scale is None else text[:-1]) * (scale or 1.0)
    except ValueError:
        count = math.nan
    if not 0 < count < math.inf:
        raise ValueError(f"got {value!r}; expected a positive number such as 300M, 20B or 1.5T{_separator_hint(text)}")
    return count


def format_count(count: float) -> str:
    """Format a number of tokens or parameters.

    >>> format_count(1_235_814_400), format_count(2e10)
    ('1.24B', '20B')
    """
    return _format_with_prefix(float(f"{count:.3g}"), [(1e12, "T"), (1e9, "B"), (1e6, "M"), (1e3, "k")], "")


# Field types that accept strings with units and store plain numbers in the resolved scenario.
Rate = Annotated[Coerced[float], BeforeValidator(lambda v: check_positive(parse_rate(v)))]
#: A rate that a scenario fills in if it is None. Like a ``Rate``, it is saved with its unit.
DerivedRate = Annotated[Rate | None, "derived rate"]
Seconds = Annotated[Coerced[float], BeforeValidator(lambda v: check_non_negative(parse_time(v)))]
Bytes = Annotated[Coerced[int], BeforeValidator(lambda v: int(check_positive(parse_size(v)))), PlainSerializer(int)]
