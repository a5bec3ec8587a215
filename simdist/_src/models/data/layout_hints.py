"""Messages that propose a value of ``workload.fields``. The guesses here never decide how a file is read."""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Collection, Iterator, Mapping
from typing import Any

from simdist._src.base.errors import InputError, join_first
from simdist._src.base.files.json_reader import parse_json_cell
from simdist._src.models.data.corpus_formats import DEFAULT_TEXT_FIELD
from simdist._src.models.data.record_layouts import LAYOUT_SUMMARY, holds_messages
from simdist._src.models.partition import METADATA_FIELDS

#: Fields that usually identify a record and are not part of its content.
IDENTIFYING_FIELDS = ("id", "uuid", "folder", *METADATA_FIELDS)
#: Common field names for each role, in order of preference. Earlier roles choose first.
_COMMON_NAMES = {
    "system": "system system_prompt system_message",
    "history": "history",
    "completion": "completion response output answer answers ground_truth ideal solution target targets reply "
    "assistant summary chosen a",
    "prompt": "prompt instruction question query problem input inputs q",
    "input": "input context passage",
}
_TEXT_NAMES = ("content", "contents", "body")
_TOKEN_NAMES = ("input_ids", "token_ids", "tokens")
_ALIASES = {"instruction": "prompt", "response": "completion", "output": "completion"}
_PAIR = ("prompt", "completion")
_ROLE_ORDER = ("system", "history", "prompt", "input", "completion")
_PLACEHOLDER = "FIELD"
_NEEDS_TRANSFORMERS = "Fine-tuning records need workload.name: transformers"


def create_layout_error(
    where: str, row: Mapping[str, Any], reads_records: bool, mapped: Mapping[str, str] | None = None
) -> InputError:
    """Return the error for a row that fits no layout.

    Args:
        reads_records: Whether the workload trains on fine-tuning records.
        mapped: The roles that the user has assigned, if the row was read as a record and not as text.
    """
    layouts = f"a layout such as {LAYOUT_SUMMARY}" if reads_records else DEFAULT_TEXT_FIELD
    if reads_records and mapped is None:
        layouts += " or text"
    problem = f"{where}: got the fields {join_first(list(row), 12) or 'none'}; expected {layouts}."
    cells = dict(_iter_cells(row))
    strings_first = sorted(cells, key=lambda name: not isinstance(cells[name], str))
    roles = _guess_structured(row) or _guess_by_name(strings_first, mapped or {})
    if not roles and mapped is None and (name := _guess_text(row, cells)):
        return InputError(f"{problem} If this is plain text, add {_format_option({DEFAULT_TEXT_FIELD: name})}")
    option = _format_option(_complete_pair(roles, cells))
    if not reads_records:
        problem += f" {_NEEDS_TRANSFORMERS}, and a layout such as {LAYOUT_SUMMARY}."
    if mapped is None and (not roles or len(row) == 1):
        problem += " For plain text, set workload.field."
    return InputError(f"{problem} workload.fields maps roles to other names, for example: {option}")


def note_records_read_as_text(spec: str, names: Collection[str], reads_records: bool) -> tuple[str, ...]:
    """Return a note if rows that were read as text, and have the fields ``names``, also look like records."""
    by_role = {_normalize(name): name for name in names}
    roles = _guess_by_name(names, {})
    if "completion" in roles:
        roles.setdefault("prompt", by_role.get(DEFAULT_TEXT_FIELD, _PLACEHOLDER))
    else:
        structured = (role for role in ("messages", "conversations", "input_ids") if role in by_role)
        roles = next(({role: by_role[role]} for role in structured), {})
    if not roles:
        return ()
    unread = ", ".join(name for name in roles.values() if _normalize(name) != DEFAULT_TEXT_FIELD)
    remedy = "To train on the records, add" if reads_records else f"{_NEEDS_TRANSFORMERS} and"
    note = (
        f"corpus {spec!r}: the loss covers all of the field text, and the model does not see {unread}. {remedy} "
        f"{_format_option(roles)}. To confirm plain text, set workload.fields.text=text"
    )
    return (note,)


def note_unused_fields(names: Collection[str], open_roles: Collection[str]) -> tuple[str, ...]:
    """Return a note about the fields of records that have no role, given the optional roles that have no field."""
    if not names:
        return ()
    note = f"the model does not see these fields of the records: {join_first(sorted(names), 20)}"
    closed = {role: "" for role in _COMMON_NAMES if role not in open_roles}
    roles = {role: name for role, name in _guess_by_name(sorted(names), closed).items() if name}
    options = " ".join(f"--set {shlex.quote(f'workload.fields.{role}={_quote(name)}')}" for role, name in roles.items())
    return (f"{note}. If they belong in the prompt, add {options}" if roles else note,)


def _iter_cells(row: Mapping[str, Any], prefix: str = "", depth: int = 3) -> Iterator[tuple[str, Any]]:
    """Yield the dotted name and the value of all that could have a role. Lists contribute their first element."""
    for key, value in row.items():
        inner = {"0": value[0]} if isinstance(value, list) and value else value
        if depth and isinstance(inner, dict) and _normalize(key) != "history" and not holds_messages(value):
            yield from _iter_cells(inner, f"{prefix}{key}.", depth - 1)
        else:
            yield f"{prefix}{key}", value


def _guess_by_name(names: Collection[str], assigned: Mapping[str, str]) -> dict[str, str]:
    """Add a field for each role that has a common name, or else one such as ``gpt_answer`` or ``answers.0``."""
    roles = {_ALIASES.get(role, role): name for role, name in assigned.items()}
    for role, common in _COMMON_NAMES.items():
        free = [name for name in names if name not in roles.values()]
        matches = [name for word in common.split() for name in free if _normalize(name) == word]
        for word in (word for word in common.split() if len(word) > 1):
            matches += [name for name in free if re.search(rf"^{word}\.|[_.]{word}$", _normalize(name))]
        if matches:
            roles.setdefault(role, matches[0])
    return roles


def _guess_structured(row: Mapping[str, Any]) -> dict[str, str]:
    """Return the role of a field that holds a whole conversation or its tokens."""
    for name, cell in row.items():
        if isinstance(value := parse_json_cell(cell), list) and len(value) > 1:
            # Messages beside a completion are its prompt or its history.
            others = _guess_by_name([other for other in row if other != name], {})
            if holds_messages(value) and ("completion" not in others or name == "chosen"):
                return {role: others[role] for role in ("system",) if role in others} | {"messages": name}
            if _normalize(name) in _TOKEN_NAMES and isinstance(value[0], int):
                return {"input_ids": name}
    return {}


def _guess_text(row: Mapping[str, Any], cells: Mapping[str, Any]) -> str | None:
    """Return the field of plain text, if no other string could be a prompt or a completion."""
    strings = [name for name, x in cells.items() if isinstance(x, str) and name not in IDENTIFYING_FIELDS]
    phrases = [name for name in strings if " " in cells[name] and _normalize(name) != "title"]
    for name in strings:
        is_named = _normalize(name) in _TEXT_NAMES and set(phrases) <= {name}
        if name in row and (is_named or len(strings) == 1):
            return name
    return None


def _complete_pair(roles: Mapping[str, str], cells: Mapping[str, Any]) -> dict[str, str]:
    """Give a missing prompt and completion the longest remaining strings, in the file's order."""
    completed = dict(roles)
    if completed.keys() & {"messages", "conversations", "input_ids"}:
        return completed
    if "prompt" not in completed and "input" in completed:
        completed["prompt"] = completed.pop("input")
    missing = [role for role in _PAIR if role not in completed]
    free = [name for name, x in cells.items() if isinstance(x, str) and name not in (*roles.values(), "id", "uuid")]
    longest = sorted(free, key=lambda name: -len(cells[name]))[: len(missing)]
    chosen = (name for name in free if name in longest)
    return completed | {role: next(chosen, _PLACEHOLDER) for role in missing}


def _normalize(name: str) -> str:
    """Return a name in lowercase, with underscores between its words."""
    return re.sub(r"[\s-]+|(?<=[a-z])(?=[A-Z])", "_", name.strip()).lower()


def _format_option(roles: Mapping[str, str]) -> str:
    """Return the command-line option that sets these roles, quoted for YAML and for a shell."""
    ordered = [*(role for role in _ROLE_ORDER if role in roles), *(role for role in roles if role not in _ROLE_ORDER)]
    entries = ", ".join(f"{role}: {_quote(roles[role])}" for role in ordered)
    return f"--set {shlex.quote(f'workload.fields={{{entries}}}')}"


def _quote(name: str) -> str:
    is_plain = re.fullmatch(r"[^\W\d][\w.]*", name) and name.lower() not in ("true", "false", "null")
    return name if is_plain else json.dumps(name, ensure_ascii=False)
