"""Timestamps, process labels and JSON objects in the logs of other programs, found in linear time."""

from __future__ import annotations

import calendar
import json
import re
from collections.abc import Callable
from email.utils import parsedate
from typing import Any

from simdist._src.base.errors import InputError
from simdist._src.base.files.json_reader import explain_json_error

_TIMESTAMP = re.compile(
    r"(?<!\d)(?:(?:(2\d{3})[-/]?(0[1-9]|1[0-2])[-/]?(\d\d)[T _]?|(?=\d\d:\d\d:))(\d\d):?(\d\d):?(\d\d)"
    r"|(?P<epoch>1\d{9}))(?:[.,]\d{1,9})?(?:Z|[+-]\d\d:?\d\d)?(?!\d)"
    r"|(?P<named>[A-Z][a-z]{2},? (?:\w{3}  ?\d\d? [\d:]{8} \d{4}|\d\d \w{3} \d{4} [\d:]{8}))"
)
_LABEL = re.compile(r"\[pod/[^\]]*\]|[^:|]*[:|]")
_MAX_PREFIX = 300
_OBJECT = re.compile(r'\{\s*"')
_JSON_PREFIX = re.compile(r'^ *[^\s"{}]{1,100}[:Z](?=[ \t]*["{}\]])', re.MULTILINE)
#: What follows the position of a JSON error if the input merely ends too early.
_PARTIAL_VALUE = re.compile(r"[\w.+-]*\s*")


def parse_timestamp(text: str) -> float | None:
    """Return the first timestamp in whole seconds, ignoring its time zone, or None."""
    if (match := _TIMESTAMP.search(text)) is None:
        return None
    if match["epoch"]:
        return float(match["epoch"])
    fields = parsedate(match["named"]) if match["named"] else tuple(int(part or 1) for part in match.groups()[:6])
    return calendar.timegm(fields) if fields else None


def parse_label(line: str) -> str:
    """Return the process label that starts a line, as printed by ``srun -l``, pdsh or ``iperf3 -T``; else ``""``."""
    match = _LABEL.match(_TIMESTAMP.sub("", line[:_MAX_PREFIX]).lstrip())
    return match[0] if match else ""


def separate_processes(text: str, start: re.Pattern[str]) -> str:
    """Make each label's lines contiguous if several labeled processes print ``start``."""
    if len(start.findall(text)) < 2:
        return text
    lines = text.split("\n")
    labels = {parse_label(line[: match.start()]) for line in lines if (match := start.search(line))} - {""}
    if len(labels) < 2:
        return text
    groups: dict[str, list[str]] = {}
    current = ""
    for line in lines:
        if (label := parse_label(line)) in labels or start.search(line):
            current = label
        groups.setdefault(current, []).append(line)
    return "".join(f"{line}\n" for group in groups.values() for line in group)


def split_json(
    text: str, marker: re.Pattern[str], accept: Callable[[dict[str, Any]], bool], where: str
) -> tuple[list[dict[str, Any]], str]:
    """Return the JSON objects that ``accept`` selects, at any depth, and the text outside of all objects.

    Raises:
        InputError: if an invalid object contains ``marker``. Other invalid ones count as text.
    """
    if not marker.search(text):
        return [], text
    text = _JSON_PREFIX.sub("", text)
    documents, plain, position = [], [], 0
    while match := _OBJECT.search(text, position):
        value, end = _decode(text, match.start(), marker, where)
        plain.append(text[position : end if value is None else match.start()])
        position, pending = end, [value]
        while pending:
            if isinstance(value := pending.pop(), dict) and accept(value):
                documents.append(value)
            elif isinstance(value, dict | list):
                pending += reversed(list(value.values()) if isinstance(value, dict) else value)
    return documents, "".join([*plain, text[position:]])


def _decode(text: str, start: int, marker: re.Pattern[str], where: str) -> tuple[Any, int]:
    """Return the object at ``start``, or None if it is invalid, and the position at which to continue."""
    size = 1024  # An error counts the lines before it, so failing on the whole text would take quadratic time.
    while True:
        part = text[start : start + size]
        try:
            value, length = json.JSONDecoder().raw_decode(part)  # ``parse_json`` would reject iperf3's repeated keys.
            return value, start + length
        except (ValueError, RecursionError) as error:
            length = getattr(error, "pos", len(part))
            is_short = isinstance(error, json.JSONDecodeError) and bool(
                error.msg.startswith("Unterminated") or _PARTIAL_VALUE.fullmatch(part, length)
            )
            if is_short and start + size < len(text):
                size *= 8
                continue
            if not marker.search(part, 0, length):
                return None, start + length
            located = json.JSONDecodeError(error.msg, text, start + length) if hasattr(error, "msg") else error
            cause = "it is cut off" if is_short else explain_json_error(located)
            raise InputError(f"{where}: got invalid JSON ({cause}); expected the complete, unedited output") from None
