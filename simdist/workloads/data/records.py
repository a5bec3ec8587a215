"""Reading of fine-tuning records: conversations, prompts with completions, and tokenized examples."""

from __future__ import annotations

import json
from collections.abc import Collection, Iterator
from contextlib import nullcontext, suppress
from fnmatch import fnmatch
from itertools import compress, groupby
from pathlib import Path
from typing import Any, NamedTuple

from simdist.errors import InputError
from simdist.files.key_matching import find_key
from simdist.files.record_readers import is_columnar_file, iter_json_rows, list_columns
from simdist.files.remote import download_temporary_copy, is_url
from simdist.files.table_reader import DELIMITERS, iter_table_rows
from simdist.workloads.data.corpus_files import SplitMode, select_splits
from simdist.workloads.data.corpus_folders import check_saved_once
from simdist.workloads.data.corpus_formats import DEFAULT_TEXT_FIELD, has_rows
from simdist.workloads.data.file_lists import FileEntry, list_files
from simdist.workloads.data.padding import IGNORED_LABEL
from simdist.workloads.data.text_files import NotTextError, read_text_bytes

#: The fields that make a row a record, in order of preference.
_LAYOUTS = (
    ("input_ids",),
    ("messages",),
    ("conversations",),
    ("prompt", "completion"),
    ("prompt", "response"),
    ("instruction", "output"),
)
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


def load_records(spec: str, format: str, parts: SplitMode, field: str) -> Records | None:
    """Return the records of a corpus, or None if it holds something else. The arguments are those of ``load_corpus``.

    Raises:
        InputError: If a record is malformed. The message gives its file and line.
    """
    local = spec.startswith("file:")
    if not (local or is_url(spec)):
        return None
    with nullcontext(Path(spec.removeprefix("file:")).expanduser()) if local else download_temporary_copy(spec) as path:
        if (listing := list_files(path)) is None:
            return None
        files = []
        for member in listing.members:
            whole = listing.is_folder and format == "rows"
            if has_rows(member.path, format, field, whole) and not fnmatch(member.path.name, "cache-*.arrow"):
                files.append(member)
            else:
                listing.skipped.add("without records", member.name)
        if not any(_starts_with_record(member.path, format, field) for member in files):
            return None
        check_saved_once([member.name for member in files], spec)
        named = select_splits([member.name for member in files], spec, parts, listing.skipped)
        training, validation = list[Record](), list[Record]()
        for member in files:
            if named is None or member.name in named.training:
                training += _iter_records(member, format, field)
            elif member.name in named.validation:
                validation += _iter_records(member, format, field)
    return Records(training, validation, (f"corpus {spec!r}: left out: {listing.skipped}",) if listing.skipped else ())


def holds_records(spec: str, format: str, field: str) -> bool:
    """Return whether the first row of a local corpus is a record and not text, for plans, which load no data."""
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


def list_unused_fields(record: Record) -> list[str]:
    """Return the fields of a record that hold text or lists, and do not reach the model."""
    used = ["file", "folder", "id", "uuid"]
    if isinstance(record.example, Tokenized):
        used += ["labels", "position_ids", "seq_lengths"]
    else:
        used += ["system", "tools", *(["input"] if record.example.first_response else [])]
        used += ["input", "history"] if record.without_history else []
    return [key for key, x in record.fields.items() if key not in used and isinstance(x, str | list | dict) and x]


def _iter_rows(path: Path, format: str, field: str) -> Iterator[tuple[str, Any]]:
    try:
        if path.suffix.lower() in DELIMITERS or is_columnar_file(path):
            return iter_table_rows(path)
        data = read_text_bytes(path, "text" if format in ("auto", "rows") else format)
    except (NotTextError, OSError) as error:
        raise InputError(f"got {str(path)!r}, which cannot be read ({error}); expected a file of records") from error
    return iter_json_rows(data.tobytes(), path, field)


def _find_layout(names: Collection[str], field: str) -> list[str]:
    for layout in _LAYOUTS if field == DEFAULT_TEXT_FIELD else ((field,),):
        if len(keys := [key for name in layout if (key := find_key(name, names))]) == len(layout):
            return keys
    return []


def _starts_with_record(path: Path, format: str, field: str) -> bool:
    with suppress(InputError, OSError):  # the reader of text has the message for a broken file
        if is_columnar_file(path):
            return bool(_find_layout(list_columns(path), field))
        _, row = next(_iter_rows(path, format, field), ("", None))
        if isinstance(row, dict):
            keys = _find_layout(row, field)
            return len(keys) > 1 or any(isinstance(row[key], list) for key in keys)
    return False


def _iter_records(file: FileEntry, format: str, field: str) -> Iterator[Record]:
    for where, row in _iter_rows(file.path, format, field):
        present = {key: x for key, x in row.items() if x is not None} if isinstance(row, dict) else {}
        if not (keys := _find_layout(present, field)):
            expected = "messages, prompt with completion, or input_ids" if field == DEFAULT_TEXT_FIELD else field
            raise InputError(f"{where}: got {row!r:.80}; expected an object with {expected}")
        others = {key: x for key, x in present.items() if key not in keys}
        example = _parse_example([present[key] for key in keys], others, where)
        record = Record(example, where, {"file": file.name, "folder": file.name.split("/")[0]} | others)
        if isinstance(example, Tokenized):
            record = record._replace(positions=_parse_positions(example, others, where))
        elif history := _parse_history(others.get("history") or [], where):
            start = int(bool(example.messages) and example.messages[0]["role"] == "system")
            messages = [*example.messages[:start], *history, *example.messages[start:]]
            record = record._replace(example=Conversation(messages, tools=example.tools), without_history=example)
        yield record


def _parse_history(history: Any, where: str) -> list[dict[str, Any]]:
    """Return the messages of Alpaca's earlier turns, which are pairs of a prompt and a response."""
    if isinstance(history, str):  # as in a CSV file
        with suppress(ValueError):
            history = json.loads(history)
    messages = []
    for entry in history if isinstance(history, list) else [history]:
        if isinstance(entry, list) and len(entry) == 2:
            messages += _parse_messages(entry[0], "user", where) + _parse_messages(entry[1], "assistant", where)
        elif isinstance(entry, dict) and entry.keys() & {"role", "from"}:
            messages += _parse_messages(entry, None, where)
        else:  # another kind of history, which is reported as unused
            return []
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


def _parse_example(values: list[Any], others: dict[str, Any], where: str) -> Conversation | Tokenized:
    first, tools = values[0], others.get("tools")
    if isinstance(tools, str):  # tables store them as JSON, because their schemas differ
        with suppress(ValueError):
            tools = json.loads(tools)
    if len(values) == 1 and isinstance(first, list) and all(isinstance(x, int) for x in first):
        return _parse_tokens(first, others, where)
    system = _parse_messages(others["system"], "system", where) if others.get("system") else []
    if len(values) == 1:
        return Conversation(system + _parse_messages(first, None, where), tools=tools)
    if isinstance(first, str) and others.get("input"):  # Alpaca's context for an instruction
        first = f"{first}\n\n{others['input']}"
    prompt, plain = (
        system + _parse_messages(first, "user", where),
        not system and all(isinstance(x, str) for x in values),
    )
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
    for key in ("completion_mask", "assistant_masks", "attention_mask"):
        if (mask := others.pop(key, None)) is None:
            continue
        if not isinstance(mask, list) or len(mask) != len(tokens):
            raise InputError(f"{where}: got {key} {mask!r:.80}; expected a 0 or 1 for each of {len(tokens)} tokens")
        if key == "attention_mask":
            return Tokenized(tokens, labels, mask)
        labels = [label if keep else IGNORED_LABEL for label, keep in zip(labels, mask, strict=False)]
    return Tokenized(tokens, labels)
