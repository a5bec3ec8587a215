"""Reading of fine-tuning records: conversations, prompts with completions, and tokenized examples."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator
from contextlib import suppress
from fnmatch import fnmatch
from itertools import compress, groupby
from pathlib import Path
from typing import Any, NamedTuple

from simdist._src.base.errors import InputError
from simdist._src.base.files.json_reader import parse_json_cell
from simdist._src.base.files.key_matching import Location, find_key, format_location
from simdist._src.base.files.record_readers import is_columnar_file, iter_json_rows, list_columns
from simdist._src.base.files.table_reader import DELIMITERS, iter_table_rows
from simdist._src.models.data.corpus_files import Source, SplitMode, exclude_files, open_splits, select_splits
from simdist._src.models.data.corpus_folders import check_saved_once
from simdist._src.models.data.corpus_formats import DEFAULT_TEXT_FIELD, has_rows
from simdist._src.models.data.file_lists import FileEntry, list_files
from simdist._src.models.data.layout_hints import IDENTIFYING_FIELDS, create_layout_error, note_unused_fields
from simdist._src.models.data.padding import IGNORED_LABEL
from simdist._src.models.data.record_layouts import (
    MASK_ROLES,
    TOKEN_ROLES,
    FieldMapping,
    LayoutMatcher,
    RoleValues,
    holds_messages,
    maps_records,
)
from simdist._src.models.data.text_files import NotTextError, read_text_bytes

#: A string of this length in a field such as ``source`` or ``document`` is content, unless it is one ASCII word.
_MIN_PROSE_CHARS = 60
#: The roles whose value is a string, or else messages.
_TEXT_ROLES = ("system", "prompt", "instruction", "input", "completion", "response", "output")
#: ShareGPT's and Gemini's names for the roles.
_ROLES = {"human": "user", "gpt": "assistant", "model": "assistant"}


class Conversation(NamedTuple):
    """Messages with a ``role`` and a ``content``.

    Attributes:
        first_response: The index from which the assistant's messages are trained on.
        plain: Whether the record was two strings, which a tokenizer without a chat template simply joins.
        tools: The definitions of the functions that the assistant may call.
    """

    messages: list[dict[str, Any]]
    first_response: int = 0
    plain: bool = False
    tools: Any = None


class Tokenized(NamedTuple):
    """Input tokens and their labels, which are not shifted. ``mask`` is 0 for each token that is padding."""

    tokens: list[int]
    labels: list[int]
    mask: list[int] | None = None


class Record(NamedTuple):
    """An example, its location for messages, and its other fields and file for partitions.

    Attributes:
        positions: The position of each token in its example, if the record packs several.
        without_history: The conversation without Alpaca's ``history``, if it has one, as older runs hashed it.
    """

    example: Conversation | Tokenized
    where: str
    fields: dict[str, Any]
    positions: list[int] | None = None
    without_history: Conversation | None = None


class Records(NamedTuple):
    """The records of a corpus. ``validation`` is empty unless file names define that split."""

    training: list[Record]
    validation: list[Record]
    notes: tuple[str, ...]


def load_records(
    spec: str,
    format: str,
    parts: SplitMode,
    field: str,
    fields: FieldMapping | None = None,
    validation: str | None = None,
) -> Records | None:
    """Return the records of a corpus, or None if it holds something else. The arguments are those of ``load_corpus``.

    Raises:
        InputError: If a file is missing, a record is malformed, or ``fields`` does not fit it. The message gives its
            file and line.
    """
    if ":" not in spec:
        return None
    parser = _RecordParser(field, fields)

    def parse(members: list[FileEntry]) -> list[Record]:
        return [
            parser.parse(row, where, member)
            for member in members
            for where, row in _iter_rows(member.path, format, field)
        ]

    with open_splits(spec, validation) as (source, named):
        if not (candidates := _list_record_files(source, format, field, fields)):
            return None
        held_out = []
        if named is not None:
            own, marked = _select_files(named, _list_record_files(named, format, field, fields), "auto")
            if not (held_out := marked or own):
                raise InputError(f"got workload.validation {named.spec!r}, which has no records; expected some")
            kept = set(exclude_files(source, held_out).listing.members)
            candidates = [member for member in candidates if member in kept]
        training, marked = _select_files(source, candidates, parts)
        records = parse(training), parse(held_out or marked)
    skipped = source.listing.skipped
    return Records(*records, (*[f"corpus {spec!r}: left out: {skipped}"] * bool(skipped), *parser.review_fields(spec)))


def _list_record_files(source: Source, format: str, field: str, fields: FieldMapping | None) -> list[FileEntry]:
    """Return the files that may hold records, or none if no file starts with one."""
    files = []
    for member in source.listing.members:
        if _may_hold_records(member.path, format, field, source.listing.is_folder, is_mapped=bool(fields)):
            files.append(member)
        else:
            source.listing.skipped.add("without records", member.name)
    return files if any(fields or _starts_with_record(member.path, format, field) for member in files) else []


def _select_files(source: Source, files: list[FileEntry], parts: SplitMode) -> tuple[list[FileEntry], list[FileEntry]]:
    """Return the training files, and those that are named as validation data."""
    names = [member.name for member in files]
    check_saved_once(names, source.spec)
    if (named := select_splits(names, source.spec, parts, source.listing.skipped)) is None:
        return files, []
    training, validation = (
        [file for file in files if file.name in split] for split in (named.training, named.validation)
    )
    return training, validation


def holds_records(spec: str, format: str, field: str, fields: FieldMapping | None = None) -> bool:
    """Return whether the mapping, or else the first row of a local corpus, indicates records. Plans load no more."""
    if fields:
        return maps_records(fields)
    with suppress(InputError, OSError):
        listing = list_files(Path(spec.removeprefix("file:")).expanduser()) if spec.startswith("file:") else None
        for member in listing.members if listing else ():
            if has_rows(member.path, format, field, False):
                _, row = next(_iter_rows(member.path, format, field), ("", None))
                if isinstance(row, dict) and isinstance(row.get(find_key(field, row)), str):
                    return False
                if _starts_with_record(member.path, format, field):
                    return True
    return False


class _RecordParser:
    """Converts rows to records, and tracks which of their fields reach the model."""

    def __init__(self, field: str, fields: FieldMapping | None) -> None:
        self._field = field
        self._matcher = LayoutMatcher(field, fields)
        self._names: dict[str, None] = {}
        self._unmapped_rows: list[str] = []
        self._unused: set[str] = set()
        self._open_roles: set[str] = set()
        self._filled_roles = set(fields or ())

    def parse(self, row: Any, where: str, file: FileEntry) -> Record:
        """Return the record in a row, or raise InputError."""
        roles = self._match(row, where)
        mapped = self._matcher.mapped
        for role, (_, value) in (roles.required | roles.optional).items():
            if role in mapped and role in _TEXT_ROLES:
                _check_text_role(role, mapped[role], value, where)
        optional = {role: located.value for role, located in roles.optional.items()}
        if "input" in mapped and "input" in optional:
            optional["input"] = str(optional["input"])  # otherwise, the number 0 would count as no input
        record = _parse_record([field.value for field in roles.required.values()], optional, where)
        if rejected := next((role for role in optional if role in mapped), None):
            raise InputError(
                f"{where}: got {optional[rejected]!r:.80} for workload.fields.{rejected}, which the record cannot use; "
                "expected an input only with a prompt that is a string, and a history of messages or of [prompt, "
                "response] pairs"
            )
        self._track_fields(row, roles, optional, where)
        required = [field.location for field in roles.required.values()]
        others = {key: x for key, x in row.items() if x is not None and (key,) not in required}
        return record._replace(fields={"file": file.name, "folder": file.name.split("/")[0]} | others)

    def review_fields(self, spec: str) -> tuple[str, ...]:
        """Return notes about the fields that were not used. Raise InputError if no row had a mapped field."""
        for role in self._matcher.mapped:
            if self._names and role not in self._matcher.seen:
                raise self._matcher.create_missing_error(role, list(self._names), f"corpus {spec!r}")
        notes = note_unused_fields(self._unused, self._open_roles - self._filled_roles)
        if rows := self._unmapped_rows:
            note = f"{len(rows):,} records lack the fields in workload.fields, and are read by their standard names"
            notes += (f"{note} (first: {rows[0]})",)
        return notes

    def _track_fields(self, row: dict[str, Any], roles: RoleValues, unused_roles: Collection[str], where: str) -> None:
        used = [
            located.location for role, located in (roles.required | roles.optional).items() if role not in unused_roles
        ]
        for key, value in row.items():
            if (key,) not in used:
                self._unused.update(_iter_unused(value, used, (key,)))
        self._names |= dict.fromkeys(row)
        self._filled_roles.update(roles.optional)
        if len(roles.required) > 1:
            self._open_roles.add("input")
        if "input_ids" not in roles.required and self._field == DEFAULT_TEXT_FIELD:
            self._open_roles.update(("system", "history"))
        if roles.ignores_mapping:
            self._unmapped_rows.append(where)

    def _match(self, row: Any, where: str) -> RoleValues:
        if not isinstance(row, dict):
            raise InputError(f"{where}: got {row!r:.80}; expected an object in each row")
        if roles := self._matcher.match(row, where):
            return roles
        if self._field != DEFAULT_TEXT_FIELD:
            raise InputError(f"{where}: got {row!r:.80}; expected an object with {self._field}")
        if roles := self._matcher.match(_fill_nulls(row), where):
            names = (format_location(field.location) for field in roles.required.values())
            raise InputError(f"{where}: got null in {' or '.join(names)}; expected a value in every record")
        raise create_layout_error(where, row, reads_records=True, mapped=self._matcher.mapped)


def _fill_nulls(row: dict[str, Any]) -> dict[str, Any]:
    return {key: "" if x is None else _fill_nulls(x) if isinstance(x, dict) else x for key, x in row.items()}


def _iter_unused(value: Any, used: Collection[Location], location: Location) -> Iterator[str]:
    """Yield the dotted names of the parts of a field that hold text or lists, outside the ``used`` locations."""
    if location in used:
        return
    entered = {keys[len(location)] for keys in used if keys[: len(location)] == location}
    if entered and isinstance(value, dict):
        for key, inner in value.items():
            yield from _iter_unused(inner, used, (*location, key))
    elif entered:
        for index in entered:
            yield from _iter_unused(value[index], used, (*location, index))
        if len(value) > len(entered):
            yield f"{format_location(location)} (other elements)"
    elif isinstance(value, str | list | dict) and value:
        is_prose = isinstance(value, str) and len(value) >= _MIN_PROSE_CHARS and not re.fullmatch(r"[!-~]+", value)
        if is_prose or location[-1] not in IDENTIFYING_FIELDS:
            yield format_location(location)


def _check_text_role(role: str, name: str, value: Any, where: str) -> None:
    """Reject a list or object that a role would read as its Python representation, or as malformed messages."""
    if isinstance(value, list | dict) and (role == "input" or not holds_messages(value)):
        inner = next(iter(value), 0) if isinstance(value, dict) else 0
        raise InputError(
            f"{where}: got {value!r:.80} for workload.fields.{role}; expected a string: select a part of the field, "
            f"such as {name}.{inner}"
        )


def _may_hold_records(path: Path, format: str, field: str, is_in_folder: bool, is_mapped: bool) -> bool:
    if fnmatch(path.name, "cache-*.arrow"):
        return False
    if is_mapped and format in ("auto", "rows"):  # a mapping leaves no doubt that a table or an array is data
        is_table = path.suffix.lower() in DELIMITERS
        return is_table or has_rows(path, "auto" if is_in_folder else format, field, whole=False)
    return has_rows(path, format, field, whole=is_in_folder and format == "rows")


def _iter_rows(path: Path, format: str, field: str) -> Iterator[tuple[str, Any]]:
    try:
        if path.suffix.lower() in DELIMITERS or is_columnar_file(path):
            return iter_table_rows(path)
        data = read_text_bytes(path, "text" if format in ("auto", "rows") else format)
    except (NotTextError, OSError) as error:
        raise InputError(f"got {str(path)!r}, which cannot be read ({error}); expected a file of records") from error
    return iter_json_rows(data.tobytes(), path, field)


def _starts_with_record(path: Path, format: str, field: str) -> bool:
    matcher = LayoutMatcher(field)
    with suppress(InputError, OSError):  # the reader of text has the message for a broken file
        if is_columnar_file(path):
            return matcher.match(dict.fromkeys(list_columns(path), ""), "") is not None
        _, row = next(_iter_rows(path, format, field), ("", None))
        # A null counts here, so that the error names its line.
        if isinstance(row, dict) and (roles := matcher.match(_fill_nulls(row), "")):
            values = [parse_json_cell(field.value) for field in roles.required.values()]
            return len(values) > 1 or isinstance(values[0], list)
    return False


def _parse_record(values: list[Any], optional: dict[str, Any], where: str) -> Record:
    """Return a record from the values of its layout, and remove those that it uses from ``optional``."""
    first = parse_json_cell(values[0]) if len(values) == 1 else None
    if isinstance(first, list) and all(isinstance(x, int) for x in first):
        lists = {role: parse_json_cell(optional.pop(role)) for role in TOKEN_ROLES if role in optional}
        tokens = _parse_tokens(first, lists, where)
        return Record(tokens, where, {}, _parse_positions(tokens, lists, where))
    example = _parse_conversation(values if len(values) > 1 else [first], optional, where)
    history = _parse_history(optional.get("history") or [], where)
    if history is not None:
        optional.pop("history", None)
    if not history:
        return Record(example, where, {})
    start = int(bool(example.messages) and example.messages[0]["role"] == "system")
    messages = [*example.messages[:start], *history, *example.messages[start:]]
    return Record(Conversation(messages, tools=example.tools), where, {}, without_history=example)


def _parse_history(history: Any, where: str) -> list[dict[str, Any]] | None:
    """Return the messages of Alpaca's earlier turns, which are pairs of a prompt and a response, or else None."""
    history = parse_json_cell(history)
    messages = []
    for entry in history if isinstance(history, list) else [history]:
        if isinstance(entry, list) and len(entry) == 2:
            messages += _parse_messages(entry[0], "user", where) + _parse_messages(entry[1], "assistant", where)
        elif isinstance(entry, dict) and holds_messages(entry):
            messages += _parse_messages(entry, None, where)
        else:
            return None
    return messages


def _parse_positions(example: Tokenized, others: dict[str, Any], where: str) -> list[int] | None:
    """Return the positions in a packed record, from ``position_ids``, ``seq_lengths`` or a mask of example numbers."""
    count = len(example.tokens)
    mask = example.mask or [1] * count
    owners = mask
    for key, measure in (("seq_lengths", sum), ("position_ids", len)):
        if (values := others.get(key)) is None:
            continue
        is_valid = isinstance(values, list) and all(isinstance(x, int) and x >= 0 for x in values)
        if not is_valid or measure(values) != count:
            raise InputError(f"{where}: got {key} {values!r:.80}; expected integers that cover its {count} tokens")
        if key == "seq_lengths":
            owners = [number for number, length in enumerate(values) for _ in range(length)]
        else:
            owners = [index - position for index, position in enumerate(values)]
    if len(set(compress(owners, mask))) < 2:
        return None
    return [position for _, run in groupby(zip(owners, mask, strict=True)) for position, _ in enumerate(run)]


def _parse_conversation(values: list[Any], optional: dict[str, Any], where: str) -> Conversation:
    first = values[0]
    tools = parse_json_cell(optional.pop("tools", None))
    system = _parse_messages(given, "system", where) if (given := optional.pop("system", None)) else []
    if len(values) == 1:
        return Conversation(system + _parse_messages(first, None, where), tools=tools)
    if not optional.get("input"):
        optional.pop("input", None)
    elif isinstance(first, str):  # Alpaca's context for an instruction
        first = f"{first}\n\n{optional.pop('input')}"
    prompt = system + _parse_messages(first, "user", where)
    plain = not system and all(isinstance(x, str) for x in values)
    return Conversation(prompt + _parse_messages(values[1], "assistant", where), len(prompt), plain, tools)


def _parse_messages(value: Any, role_of_text: str | None, where: str) -> list[dict[str, Any]]:
    if role_of_text and isinstance(value, str | int | float):
        return [{"role": role_of_text, "content": str(value)}]
    messages = []
    for message in value if isinstance(value, list) else [value]:
        given = message if isinstance(message, dict) else {}
        role, content = given.get("role", given.get("from")), given.get("content", given.get("value"))
        if isinstance(content, list) and all(isinstance(x, dict) and isinstance(x.get("text"), str) for x in content):
            content = "".join(part["text"] for part in content)
        if content is None and (given.get("tool_calls") or given.get("function_call")):
            content = ""
        if not (isinstance(role, str) and isinstance(content, str)):
            raise InputError(f"{where}: got the message {message!r:.80}; expected a role and a content, both text")
        extra = {key: x for key, x in given.items() if x is not None}
        messages.append(extra | {"role": _ROLES.get(role.lower(), role.lower()), "content": content})
    return messages


def _parse_tokens(tokens: list[int], others: dict[str, Any], where: str) -> Tokenized:
    labels = others.get("labels", tokens)
    if not (isinstance(labels, list) and all(isinstance(x, int) for x in labels)):
        raise InputError(
            f"{where}: got labels {labels!r:.80}; expected a list of token IDs (use workload.name: module for classes)"
        )
    for key in MASK_ROLES:
        if (mask := others.get(key)) is None:
            continue
        if not isinstance(mask, list) or len(mask) != len(tokens):
            raise InputError(f"{where}: got {key} {mask!r:.80}; expected a 0 or 1 for each of {len(tokens)} tokens")
        if key == "attention_mask":
            return Tokenized(tokens, labels, mask)
        labels = [label if keep else IGNORED_LABEL for label, keep in zip(labels, mask, strict=False)]
    return Tokenized(tokens, labels)
