"""JSON parsing for user files, with limits on nesting depth and integer length that also apply to YAML."""

from __future__ import annotations

import json
import unicodedata
from collections import Counter
from contextlib import suppress
from typing import Any

from simdist._src.base.errors import InputError

#: Maximum nesting depth. Scenarios need six levels; the limit keeps recursive processing from overflowing the stack.
MAX_NESTING_DEPTH = 50
#: Maximum number of characters in an integer, since floats end at 1.8e308.
MAX_INTEGER_DIGITS = 308


def parse_json(text: str, where: str) -> Any:
    """Parse a JSON string; ``where`` identifies its source in error messages.

    Raises:
        InputError: for invalid JSON, excessive nesting, a duplicate key or an overlong integer.

    >>> parse_json('{"nodes": [1, 2]}', "a test")
    {'nodes': [1, 2]}
    """
    too_deep = InputError(
        f"{where}: got more than {MAX_NESTING_DEPTH} levels of nested lists and objects; expected fewer"
    )
    try:
        data = json.loads(text, parse_int=_parse_int, object_pairs_hook=_reject_duplicates)
    except RecursionError:
        raise too_deep from None
    except ValueError as error:
        raise InputError(
            f"{where}: got text that is not valid JSON ({explain_json_error(error)}); expected JSON"
        ) from None
    level = [data]
    for _ in range(MAX_NESTING_DEPTH):
        level = [child for item in level if isinstance(item, (list, dict)) for child in _children(item)]
    if level:
        raise too_deep
    return data


def explain_json_error(error: Exception) -> str:
    """Return the decoder's message, preceded by the cause if it is a common editing mistake."""
    if not isinstance(error, json.JSONDecodeError):
        return str(error)
    before, rest = error.doc[: error.pos].rstrip()[-1:], error.doc[error.pos : error.pos + 2]
    if not rest:
        cause = "it is cut off" if before else "it is empty"
    elif before == "," and rest[0] in "]}":
        cause = "remove the trailing comma"
    elif rest.startswith(("//", "/*", "#")):
        cause = "remove the comment"
    elif rest[0] == "'":
        cause = "use double quotes"
    elif not rest[0].isascii():
        cause = f"replace U+{ord(rest[0]):04X} {unicodedata.name(rest[0], '')}"
    else:
        return str(error)
    return f"{cause}: {error}"


def _children(item: list[Any] | dict[str, Any]) -> Any:
    return item.values() if isinstance(item, dict) else item


def _reject_duplicates(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    """Build a JSON object, rejecting duplicate keys instead of silently keeping the last value."""
    result = dict(pairs)
    if len(result) < len(pairs):
        key = next(key for key, count in Counter(key for key, _ in pairs).items() if count > 1)
        raise ValueError(f"the key {key!r} is given twice in one object")
    return result


def _parse_int(digits: str) -> int:
    if len(digits) > MAX_INTEGER_DIGITS:
        raise ValueError(f"a number of {len(digits):,} digits exceeds the limit of {MAX_INTEGER_DIGITS}")
    return int(digits)


def parse_json_cell(value: Any) -> Any:
    """Return what a string encodes as JSON, which is how tables store lists and objects, or else ``value`` itself."""
    if isinstance(value, str):
        with suppress(ValueError, RecursionError):
            return json.loads(value)
    return value
