"""A corpus of the user's files: texts, or tokens, by what the files are or by what ``format`` says.

=================  ====================================================================================================
``format``         what is read
=================  ====================================================================================================
``auto``           texts, also those in rows (Parquet, Arrow, JSON); or files that say themselves that they hold
                   tokens (``.npy``, shards with llm.c's header)
``text``           texts only, as they are
``rows``           the texts in files of rows only
``tokens``         such token files only
``bytes``          every file, whatever bytes it holds
``uint16``, ...    raw little-endian ``uint16``, ``uint32``, ``int32`` or ``int64``; of a folder ``*.bin`` and ``*.npy``
``gzip``, ...      compressed texts: ``gzip``, ``bz2``, ``xz``
an encoding        texts in it, brought to UTF-8: ``utf-16``, ``latin-1``, any that Python knows
=================  ====================================================================================================

Texts of a folder are joined by the hash of their path, as those of ``stdlib`` are, and tokens by name. Where names say
which part files are (``train.bin`` and ``val.bin``, ``wiki.valid.tokens``), these are the parts.
"""

from __future__ import annotations

import lzma
import re
import zlib
from collections.abc import Iterable
from fnmatch import fnmatch
from pathlib import Path
from typing import Literal, NamedTuple, TypeAlias

import numpy as np

from simdist.errors import InputError, suggest
from simdist.files.record_readers import begins_with_rows, has_lines, is_table, texts_of_json, texts_of_table
from simdist.machine.limits import check_memory
from simdist.units import format_size
from simdist.workloads.data.file_lists import LeftOut, Listing, Member, files_at, mixing
from simdist.workloads.data.raw_tokens import RAW, read_raw
from simdist.workloads.data.split_detection import by_name, is_about, part_of
from simdist.workloads.data.text_files import (
    COMPRESSIONS,
    HIDING,
    NULS,
    UNMARKED,
    UTF8,
    UTF16,
    Bytes,
    NoText,
    read_bytes,
)
from simdist.workloads.data.token_files import Tokens, is_token_file, joined, read_tokens

#: how the parts of a corpus are told: by the files' names, where they say it clearly; by them, whatever else there is;
#: or not at all
Parts: TypeAlias = Literal["auto", "named", "joined"]

#: of a row, where its text is, unless the user says another
FIELD = "text"

_FORMATS = ("auto", "text", "rows", "tokens", "bytes", *RAW, *COMPRESSIONS)
#: suffixes of raw token files in a folder
_RAW_SUFFIXES = (".bin", ".npy")
_STRUCTURED = re.compile(r"\.(json|csv|tsv)(\.(gz|bz2|xz))?$", re.IGNORECASE)
#: one of several files, as Hugging Face's ``datasets`` calls them
_SHARD = re.compile(r"(.*)-\d{5}-of-(\d{5})")


class Files(NamedTuple):
    """What was read: one part, or two where the files say so; in which unit; and what the user should know of it."""

    training: Tokens
    validation: Tokens | None
    unit: str
    notes: tuple[str, ...]


class _Read(NamedTuple):
    member: Member
    data: Tokens


def check_format(format: str) -> str:
    """Return ``format`` if there is such a one.

    Raises:
        InputError: if not.
    """
    if format in _FORMATS:
        return format
    try:
        "".encode(format)
    except (LookupError, UnicodeError, ValueError):
        raise InputError(
            f"got the format {format!r}; expected one of {', '.join(_FORMATS)}, or an encoding such as utf-16."
            f"{suggest(format, _FORMATS)}"
        ) from None
    return format


def read_files(path: Path, spec: str, format: str, parts: Parts = "auto", field: str = FIELD) -> Files:
    """Read the files at a path.

    Args:
        path: a file, a folder, or a pattern with ``*``.
        spec: the corpus as the user wrote it, for messages.
        format: as above, checked.
        parts: whether names say what is to train on.
        field: of rows, where the text is.

    Raises:
        InputError: when there is nothing, nothing is left, a file is not what it should be, or names say the parts of
            some files and not of others.
    """
    listing = files_at(path)
    if listing is None:
        raise InputError(f"got corpus {spec!r}, but there is no such file or folder; expected file:PATH")
    if listing.alone and not listing.members:
        raise InputError(f"got corpus {spec!r}, which cannot be read ({listing.left_out}); expected a file of text")
    if field != FIELD and not any(_has_rows(one.path, format, field, listing.whole) for one in listing.members):
        raise InputError(
            f"got workload.field {field!r} with corpus {spec!r}, which has no rows; expected field: {FIELD}, or files "
            "of Parquet, Arrow or JSON rows (workload.format: rows, where names do not say it)"
        )
    if listing.alone:
        return _alone(listing.members[0], spec, format, field)
    texts, tokens = _sorted_out(listing, spec, format, field)
    if texts and tokens:
        other = "rows" if _has_rows(texts[0].member.path, format, field, listing.whole) else "text"
        raise InputError(
            f"got corpus {spec!r} with texts ({texts[0].member.name}, ...) and token files ({tokens[0].member.name}, "
            f"...); expected workload.format: tokens or {other}, whichever you mean"
        )
    # no text is lost for being empty, and none is left if all are
    if not any(len(one.data) for one in (*texts, *tokens)):
        raise _nothing_left(spec, format, listing.left_out)
    files = _joined(texts or tokens, "bytes" if texts else "tokens", spec, parts, listing.left_out)
    skipped = {name for names in listing.left_out.names.values() for name in names}
    used = (one.member for one in texts if one.member.name not in skipped)
    unparsed = (
        one for one in used if _STRUCTURED.search(one.name) and not _has_rows(one.path, format, field, listing.whole)
    )
    return files._replace(notes=files.notes + _note_unparsed(unparsed, spec, format))


def _note_unparsed(members: Iterable[Member], spec: str, format: str) -> tuple[str, ...]:
    """Warn about JSON or CSV files that are trained on verbatim, unless the format asks for that."""
    names = tuple(sorted(one.name for one in members if _STRUCTURED.search(one.name)))
    if not names or format in ("text", "bytes"):
        return ()
    note = (
        f"corpus {spec!r}: {_some(names)} read as plain text, including keys and punctuation; to train on one field, "
        "set workload.field and use a JSON array of rows, JSON Lines or Parquet"
    )
    return (note,)


def _alone(member: Member, spec: str, format: str, field: str) -> Files:
    try:
        called = format == "auto" and member.path.suffix.lower() == ".npy"
        if format in RAW or format == "tokens" or called or (format == "auto" and is_token_file(member.path)):
            tokens = read_raw(member.path, format) if format in RAW else read_tokens(member.path)
            return Files(tokens, None, "tokens", _beside(member, spec))
        rows = _has_rows(member.path, format, field, whole=False)
        notes = () if rows else _note_unparsed([member], spec, format)
        return Files(_text(member.path, format, field, rows), None, "bytes", notes)
    except NoText as error:
        raise InputError(
            f"got corpus {spec!r}, which is no text ({error}); expected {_way_out(error.reason)}"
        ) from error
    except OSError as error:
        raise InputError(f"got corpus {spec!r}, which cannot be read ({error.strerror}); expected a text") from error


def _has_rows(path: Path, format: str, field: str, whole: bool) -> bool:
    """Whether the texts of a file are in its rows; ``whole``: its folder was named, not the file or a pattern."""
    encoded = format not in _FORMATS
    if format == "rows" and not whole:
        return True
    if not encoded and format not in ("auto", "rows", *COMPRESSIONS):
        return False
    name, opening = (path.stem, COMPRESSIONS[format][0]) if format in COMPRESSIONS else (path.name, open)
    if has_lines(name):
        return True
    try:
        if name.lower().endswith(".json"):
            with opening(path, "rb") as file:
                return begins_with_rows(file, format if encoded else "utf-8", field if whole else None)
        return format in ("auto", "rows") and is_table(path)
    except (OSError, EOFError, ValueError, zlib.error, lzma.LZMAError):
        return False  # whoever reads it learns why


def _text(path: Path, format: str, field: str, rows: bool) -> Bytes:
    """Return a text as bytes; see :func:`simdist.workloads.data.text_files.read_bytes`."""
    if rows and format not in COMPRESSIONS and is_table(path):
        return np.frombuffer(texts_of_table(path, field), np.uint8)
    data = read_bytes(path, "text" if format in ("auto", "rows") else format)
    return np.frombuffer(texts_of_json(data.tobytes(), path, field), np.uint8) if rows else data


def _way_out(reason: str) -> str:
    """Return what to do about a file that is no text for some reason."""
    for format, (_, kind) in COMPRESSIONS.items():
        if reason == kind:
            return f"a text, or workload.format: {format}"
    for encoding, unmarked in UNMARKED.items():
        if reason == unmarked:
            return f"workload.format: {encoding}-le or {encoding}-be, whichever it is in, or text if it is in UTF-8"
    if reason == UTF8:
        return "workload.format: text"
    if reason in ("a Parquet file", "an Arrow file"):
        return "workload.format: rows, which reads its texts"
    as_it_is = "workload.format: bytes to train on its bytes as they are"
    if reason == UTF16:
        return f"a text made of bytes, such as UTF-8, or workload.format: utf-16 or utf-32, or {as_it_is}"
    if reason == NULS:
        tokens = "workload.format: uint16 if it holds tokens as nanoGPT's train.bin does (or uint32, int32, int64)"
        text = "utf-16-le or another encoding if it is a text"
        return f"{tokens}, {text}, or {as_it_is}"
    return f"a text, or {as_it_is}"


def _beside(member: Member, spec: str) -> tuple[str, ...]:
    """Say so where tokens to validate on lie beside tokens to train on and are not read."""
    if part_of(member.name) != "training":
        return ()
    others = sorted(path.name for path in member.path.parent.glob(f"*{member.path.suffix}"))
    beside = next((name for name in others if part_of(name) == "validation"), None)
    if beside is None:
        return ()
    return (f"corpus {spec!r}: {beside} beside it is not read: name the folder to validate on it",)


def _sorted_out(listing: Listing, spec: str, format: str, field: str) -> tuple[list[_Read], list[_Read]]:
    """Read what there is as texts, in an order that mixes folders, or as tokens, by name; note what is left out."""
    texts: list[_Read] = []
    rows: list[_Read] = []
    tokens: list[_Read] = []
    #: files that may well be the data, though they are no texts as they are, by the reason why
    hiding = LeftOut()
    held = 0
    for member in listing.members:
        try:
            if format in RAW:
                if listing.whole and member.path.suffix.lower() not in _RAW_SUFFIXES:
                    listing.left_out.add("not called .bin or .npy", member.name)
                else:
                    tokens.append(_Read(member, read_raw(member.path, format)))
            elif format in ("auto", "tokens") and is_token_file(member.path):
                tokens.append(_Read(member, read_tokens(member.path)))
            elif format == "tokens":
                listing.left_out.add("without a header of tokens", member.name)
            elif _has_rows(member.path, format, field, listing.whole):
                if fnmatch(member.path.name, "cache-*.arrow"):  # what `map` and its like made of the data beside it
                    listing.left_out.add("caches of Hugging Face's datasets", member.name)
                    continue
                rows.append(_Read(member, _text(member.path, format, field, rows=True)))
                held += len(rows[-1].data)
                check_memory(2 * held, f"corpus {spec!r} of more than {format_size(held)}", "fewer files")
            elif format == "rows":
                listing.left_out.add("without rows", member.name)
            else:
                texts.append(_Read(member, _text(member.path, format, field, rows=False)))
                held += len(texts[-1].data)
                check_memory(2 * held, f"corpus {spec!r} of more than {format_size(held)}", "fewer files")
        except NoText as error:
            listing.left_out.add(error.reason, member.name)
            if error.reason in HIDING:
                hiding.add(error.reason, member.name)
        except OSError as error:
            listing.left_out.add(f"unreadable: {error.strerror}", member.name)
    _check_saved_once(rows, spec)
    if rows and format == "auto":
        texts = _beside_rows(texts, rows, spec, listing.left_out)
    texts += rows
    if format == "auto" and texts and hiding:
        _check_hiding(listing, spec, hiding, sum(len(one.data) for one in texts), rows=bool(rows))
    return sorted(texts, key=lambda one: mixing(one.member)), tokens


def _check_saved_once(rows: list[_Read], spec: str) -> None:
    """Refuse what was saved twice, in one number of files and in another: ``save_to_disk`` leaves the earlier ones.

    Raises:
        InputError: for them, as the same texts would be trained on and validate.
    """
    saved: dict[str, tuple[str, str]] = {}
    for one in rows:
        if shard := _SHARD.match(one.member.name):
            count, other = saved.setdefault(shard[1], (shard[2], one.member.name))
            if count != shard[2]:
                raise InputError(
                    f"got corpus {spec!r} with {other} and {one.member.name}, of which one was saved before the other; "
                    "expected one set of files: delete the earlier one"
                )


def _beside_rows(texts: list[_Read], rows: list[_Read], spec: str, left_out: LeftOut) -> list[_Read]:
    """Leave out texts that only tell of the rows, such as ``dataset_info.json`` and a README.

    Raises:
        InputError: where there are others, which may be data as well.
    """
    for one in texts:
        if not (is_about(one.member.name) or one.member.path.suffix.lower() == ".json"):
            raise InputError(
                f"got corpus {spec!r} with files of rows ({rows[0].member.name}, ...) and texts ({one.member.name}, "
                "...); expected workload.format: rows or text, whichever you mean"
            )
        left_out.add("beside rows", one.member.name)
    return []


def _check_hiding(listing: Listing, spec: str, hiding: LeftOut, read: int, rows: bool) -> None:
    """Refuse to train on a README because the data beside it are tokens, or compressed.

    Raises:
        InputError: where that has as many bytes as the texts (``read``), or is called as a part of raw tokens is.
    """
    sizes = {one.name: one.path.stat().st_size for one in listing.members}
    names = [name for names in hiding.names.values() for name in names]
    called = [name for name in names if name.lower().endswith(_RAW_SUFFIXES) and part_of(name)]
    if called or sum(sizes[name] for name in names) >= read:
        reason = max(hiding.names, key=lambda reason: sum(sizes[name] for name in hiding.names[reason]))
        there = "rows" if rows else "text"
        raise InputError(
            f"got corpus {spec!r} with texts of {read:,} bytes beside files that may be the data, but are no texts "
            f"({hiding}); expected {_way_out(reason)}; or workload.format: {there} for the texts there"
        )


def _joined(found: list[_Read], unit: str, spec: str, parts: Parts, left_out: LeftOut) -> Files:
    read = {one.member.name: one for one in found}
    named = None if parts == "joined" else by_name(list(read))
    if named is None and parts == "named":
        raise InputError(
            f"got workload.parts: named with corpus {spec!r}, whose files' names do not say what is to train on and "
            "what is not; expected names such as train.txt and valid.txt, or parts: auto"
        )
    if named is not None:
        if named.unclear and parts == "auto":
            raise InputError(
                f"got corpus {spec!r} with files to train on ({_some(named.training)}), files that are held out "
                f"({_some(named.validation or named.test)}), and files whose names say neither "
                f"({_some(named.unclear)}); expected workload.parts: named, which leaves the latter out, or parts: "
                "joined, which joins all and validates on the last tenth"
            )
        for reason, names in (("called test", named.test), ("beside the parts", named.beside + named.unclear)):
            for name in names:
                left_out.add(reason, name)
        meant = {*named.training, *named.validation}
        found = [one for one in found if one.member.name in meant]
    kinds = {one.data.dtype.name: one.member.name for one in found}
    if len(kinds) > 1:
        each = " and ".join(f"{kind} in {name}" for kind, name in list(kinds.items())[:2])
        raise InputError(f"got corpus {spec!r} with {each}; expected files of one kind of numbers")
    held_out = frozenset(() if named is None else named.validation)
    training = joined([one.data for one in found if one.member.name not in held_out])
    validation = joined([one.data for one in found if one.member.name in held_out]) if held_out else None
    many = "" if len(found) == 1 else "s"
    note = f"corpus {spec!r}: {len(found):,} file{many} read, {sum(len(one.data) for one in found):,} {unit}"
    if validation is not None:
        note += f", {len(training):,} to train on and {len(validation):,} to validate on, as their names say"
    if left_out:
        note += f"; left out: {left_out}"
    return Files(training, validation, unit, (note,))


def _some(names: tuple[str, ...]) -> str:
    return ", ".join(names[:2]) + (", ..." if len(names) > 2 else "")


def _nothing_left(spec: str, format: str, left_out: LeftOut) -> InputError:
    if not left_out:
        return InputError(f"got corpus {spec!r}, which is empty; expected a file or folder with text in it")
    return InputError(
        f"got corpus {spec!r} with workload.format {format}, of which nothing is left to read; left out: {left_out}; "
        f"expected {_way_out(next(iter(left_out.names)))}"
    )
