"""JSON that users bring, within bounds: how deep data may be and how long a number, for JSON and YAML alike."""

from __future__ import annotations

import json
import unicodedata
from collections import Counter
from typing import Any

from simdist.errors import InputError

#: levels of lists and sections within each other: scenarios have six, and no step on the way to a message or a saved
#: file may run out of stack
DEEPEST = 50
#: characters of a whole number: floating-point numbers end at 1.8e308
LONGEST_NUMBER = 308


def parse_json(text: str, where: str) -> Any:
    """Return the data of a JSON text; ``where`` names it in messages.

    Raises:
        InputError: for a text that is not JSON, is nested too deep, gives a key twice, or has too long a number.

    >>> parse_json('{"nodes": [1, 2]}', "a test")
    {'nodes': [1, 2]}
    """
    deep = InputError(f"{where}: got more than {DEEPEST} levels of lists and objects within each other; expected fewer")
    try:
        data = json.loads(text, parse_int=_whole, object_pairs_hook=_once)
    except RecursionError:
        raise deep from None
    except ValueError as error:
        raise InputError(
            f"{where}: got text that is not valid JSON ({explain_json_error(error)}); expected JSON"
        ) from None
    level = [data]
    for _ in range(DEEPEST):
        level = [one for item in level if isinstance(item, (list, dict)) for one in _inside(item)]
    if level:
        raise deep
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


def _inside(item: list[Any] | dict[str, Any]) -> Any:
    return item.values() if isinstance(item, dict) else item


def _once(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    """Return a JSON object, of whose equal keys the last one would win in silence."""
    found = dict(pairs)
    if len(found) < len(pairs):
        key = next(key for key, times in Counter(key for key, _ in pairs).items() if times > 1)
        raise ValueError(f"the key {key!r} is given twice in one object")
    return found


def _whole(digits: str) -> int:
    if len(digits) > LONGEST_NUMBER:
        raise ValueError(f"a number of {len(digits):,} digits, where at most {LONGEST_NUMBER} make sense")
    return int(digits)
