"""Reading of a corpus from user files, with the format detected or given by the ``format`` setting.

=================  ====================================================================================================
``format``         Files that are read
=================  ====================================================================================================
``auto``           plain text, text in tabular files (Parquet, Arrow, JSON), or token files with a header (``.npy``,
                   llm.c shards)
``text``           plain text only, unparsed
``rows``           text in tabular files only
``tokens``         token files with a header only
``bytes``          every file, as raw bytes
``uint16``, ...    raw little-endian ``uint16``, ``uint32``, ``int32`` or ``int64``; in a folder, ``*.bin`` and
``*.npy``
``gzip``, ...      compressed text: ``gzip``, ``bz2``, ``xz``
an encoding        text in any encoding that Python supports (``utf-16``, ``latin-1``), converted to UTF-8
=================  ====================================================================================================

Text files are concatenated in the order of their path hashes, and token files in name order. File names such as
``train.bin``, ``val.bin`` or ``wiki.valid.tokens`` define the training and validation splits.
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
from simdist.files.record_readers import (
    extract_columnar_text,
    extract_json_text,
    is_columnar_file,
    is_json_lines_name,
    starts_with_json_rows,
)
from simdist.machine.limits import check_memory
from simdist.units import format_size
from simdist.workloads.data.file_lists import FileEntry, FileListing, SkippedFiles, list_files, shuffle_key
from simdist.workloads.data.raw_tokens import RAW_FORMATS, read_raw_tokens
from simdist.workloads.data.split_detection import detect_splits, is_metadata_file, split_of
from simdist.workloads.data.text_files import (
    COMPRESSIONS,
    MISSING_BOM_REASONS,
    NUL_BYTES_REASON,
    POSSIBLE_DATA_REASONS,
    UTF8_REASON,
    UTF16_REASON,
    Bytes,
    NotTextError,
    read_text_bytes,
)
from simdist.workloads.data.token_files import Tokens, concatenate_tokens, is_token_file, read_tokens

#: Whether file names define the splits: only if unambiguous (``auto``), always (``named``) or never (``joined``).
SplitMode: TypeAlias = Literal["auto", "named", "joined"]

#: Default name of the text column in tabular files.
DEFAULT_TEXT_FIELD = "text"

_FORMATS = ("auto", "text", "rows", "tokens", "bytes", *RAW_FORMATS, *COMPRESSIONS)
#: Suffixes of raw token files in a folder.
_RAW_SUFFIXES = (".bin", ".npy")
_STRUCTURED = re.compile(r"\.(json|csv|tsv)(\.(gz|bz2|xz))?$", re.IGNORECASE)
#: Shard names of Hugging Face ``datasets``, such as ``train-00000-of-00004``.
_SHARD = re.compile(r"(.*)-\d{5}-of-(\d{5})")


class CorpusData(NamedTuple):
    """Data read from corpus files. ``validation`` is None unless the file names define a validation split."""

    training: Tokens
    validation: Tokens | None
    unit: str
    notes: tuple[str, ...]


class _LoadedFile(NamedTuple):
    member: FileEntry
    data: Tokens


def check_format(format: str) -> str:
    """Return ``format`` if it is a known corpus format or text encoding.

    Raises:
        InputError: If the format is unknown.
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


def read_corpus_files(
    path: Path, spec: str, format: str, parts: SplitMode = "auto", field: str = DEFAULT_TEXT_FIELD
) -> CorpusData:
    """Read the corpus files at ``path``.

    Args:
        path: A file, folder or glob pattern.
        spec: The corpus as the user specified it, for messages.
        format: A format accepted by :func:`check_format`.
        parts: Whether file names define the splits.
        field: The column that holds the text in tabular files.

    Raises:
        InputError: If no usable file exists, a file does not match the format, or only some file names indicate a
            split.
    """
    listing = list_files(path)
    if listing is None:
        raise InputError(f"got corpus {spec!r}, but there is no such file or folder; expected file:PATH")
    if listing.is_single_file and not listing.members:
        raise InputError(f"got corpus {spec!r}, which cannot be read ({listing.skipped}); expected a text file")
    if field != DEFAULT_TEXT_FIELD and not any(
        _has_rows(entry.path, format, field, listing.is_folder) for entry in listing.members
    ):
        raise InputError(
            f"got workload.field {field!r} with corpus {spec!r}, which has no rows; expected field: "
            f"{DEFAULT_TEXT_FIELD}, or "
            "Parquet, Arrow or JSON files (set workload.format: rows if the file names do not indicate the format)"
        )
    if listing.is_single_file:
        return _read_single_file(listing.members[0], spec, format, field)
    texts, tokens = _read_listing(listing, spec, format, field)
    if texts and tokens:
        other = "rows" if _has_rows(texts[0].member.path, format, field, listing.is_folder) else "text"
        raise InputError(
            f"got corpus {spec!r} with both text files ({texts[0].member.name}, ...) and token files "
            f"({tokens[0].member.name}, ...); expected workload.format: tokens or {other} to choose between them"
        )
    # Empty files are allowed, unless all files are empty.
    if not any(len(entry.data) for entry in (*texts, *tokens)):
        raise _no_data_error(spec, format, listing.skipped)
    files = _concatenate_splits(texts or tokens, "bytes" if texts else "tokens", spec, parts, listing.skipped)
    skipped = {name for names in listing.skipped.names.values() for name in names}
    used = (entry.member for entry in texts if entry.member.name not in skipped)
    unparsed = (
        entry
        for entry in used
        if _STRUCTURED.search(entry.name) and not _has_rows(entry.path, format, field, listing.is_folder)
    )
    return files._replace(notes=files.notes + _note_unparsed(unparsed, spec, format))


def _note_unparsed(members: Iterable[FileEntry], spec: str, format: str) -> tuple[str, ...]:
    """Warn about JSON or CSV files that are trained on verbatim, unless the format asks for that."""
    names = tuple(sorted(member.name for member in members if _STRUCTURED.search(member.name)))
    if not names or format in ("text", "bytes"):
        return ()
    note = (
        f"corpus {spec!r}: {_abbreviate(names)} read as plain text, including keys and punctuation; to train on one "
        "field, set workload.field and use a JSON array of rows, JSON Lines or Parquet"
    )
    return (note,)


def _read_single_file(member: FileEntry, spec: str, format: str, field: str) -> CorpusData:
    try:
        has_npy_suffix = format == "auto" and member.path.suffix.lower() == ".npy"
        if (
            format in RAW_FORMATS
            or format == "tokens"
            or has_npy_suffix
            or (format == "auto" and is_token_file(member.path))
        ):
            tokens = read_raw_tokens(member.path, format) if format in RAW_FORMATS else read_tokens(member.path)
            return CorpusData(tokens, None, "tokens", _note_unused_validation(member, spec))
        rows = _has_rows(member.path, format, field, whole=False)
        notes = () if rows else _note_unparsed([member], spec, format)
        return CorpusData(_read_text(member.path, format, field, rows), None, "bytes", notes)
    except NotTextError as error:
        raise InputError(
            f"got corpus {spec!r}, which is not text ({error}); expected {_remedy(error.reason)}"
        ) from error
    except OSError as error:
        raise InputError(
            f"got corpus {spec!r}, which cannot be read ({error.strerror}); expected a text file"
        ) from error


def _has_rows(path: Path, format: str, field: str, whole: bool) -> bool:
    """Return whether to read a file as rows. ``whole`` is true if the user named its folder, not a file or pattern."""
    encoded = format not in _FORMATS
    if format == "rows" and not whole:
        return True
    if not encoded and format not in ("auto", "rows", *COMPRESSIONS):
        return False
    name, opening = (path.stem, COMPRESSIONS[format][0]) if format in COMPRESSIONS else (path.name, open)
    if is_json_lines_name(name):
        return True
    try:
        if name.lower().endswith(".json"):
            with opening(path, "rb") as file:
                return starts_with_json_rows(file, format if encoded else "utf-8", field if whole else None)
        return format in ("auto", "rows") and is_columnar_file(path)
    except (OSError, EOFError, ValueError, zlib.error, lzma.LZMAError):
        return False  # the error is reported when the file is read


def _read_text(path: Path, format: str, field: str, rows: bool) -> Bytes:
    """Return the text of a plain or tabular file as bytes."""
    if rows and format not in COMPRESSIONS and is_columnar_file(path):
        return np.frombuffer(extract_columnar_text(path, field), np.uint8)
    data = read_text_bytes(path, "text" if format in ("auto", "rows") else format)
    return np.frombuffer(extract_json_text(data.tobytes(), path, field), np.uint8) if rows else data


def _remedy(reason: str) -> str:
    """Return the remedy to suggest for a file that was rejected as text for ``reason``."""
    for format, (_, kind) in COMPRESSIONS.items():
        if reason == kind:
            return f"a text file, or workload.format: {format}"
    for encoding, unmarked in MISSING_BOM_REASONS.items():
        if reason == unmarked:
            return f"workload.format: {encoding}-le or {encoding}-be to match its byte order, or text if it is in UTF-8"
    if reason == UTF8_REASON:
        return "workload.format: text"
    if reason in ("a Parquet file", "an Arrow file"):
        return "workload.format: rows, which reads its text column"
    raw_bytes = "workload.format: bytes to train on its raw bytes"
    if reason == UTF16_REASON:
        return f"text in a byte-oriented encoding such as UTF-8, or workload.format: utf-16 or utf-32, or {raw_bytes}"
    if reason == NUL_BYTES_REASON:
        tokens = "workload.format: uint16 if it holds raw tokens like nanoGPT's train.bin (or uint32, int32, int64)"
        text = "utf-16-le or another encoding if it is text"
        return f"{tokens}, {text}, or {raw_bytes}"
    return f"a text file, or {raw_bytes}"


def _note_unused_validation(member: FileEntry, spec: str) -> tuple[str, ...]:
    """Return a note if a training token file has a sibling validation file, which is not read."""
    if split_of(member.name) != "training":
        return ()
    others = sorted(path.name for path in member.path.parent.glob(f"*{member.path.suffix}"))
    sibling = next((name for name in others if split_of(name) == "validation"), None)
    if sibling is None:
        return ()
    return (f"corpus {spec!r}: {sibling} in the same folder is not read: specify the folder to validate on it",)


def _read_listing(
    listing: FileListing, spec: str, format: str, field: str
) -> tuple[list[_LoadedFile], list[_LoadedFile]]:
    """Read all listed files and return (text files in hash order, token files in name order), recording skips."""
    texts: list[_LoadedFile] = []
    rows: list[_LoadedFile] = []
    tokens: list[_LoadedFile] = []
    #: Non-text files that may be the intended data, grouped by rejection reason.
    possible_data = SkippedFiles()
    total_bytes = 0
    for member in listing.members:
        try:
            if format in RAW_FORMATS:
                if listing.is_folder and member.path.suffix.lower() not in _RAW_SUFFIXES:
                    listing.skipped.add("not named .bin or .npy", member.name)
                else:
                    tokens.append(_LoadedFile(member, read_raw_tokens(member.path, format)))
            elif format in ("auto", "tokens") and is_token_file(member.path):
                tokens.append(_LoadedFile(member, read_tokens(member.path)))
            elif format == "tokens":
                listing.skipped.add("without a token header", member.name)
            elif _has_rows(member.path, format, field, listing.is_folder):
                if fnmatch(member.path.name, "cache-*.arrow"):  # derived data cached by Dataset.map and similar methods
                    listing.skipped.add("Hugging Face datasets cache files", member.name)
                    continue
                rows.append(_LoadedFile(member, _read_text(member.path, format, field, rows=True)))
                total_bytes += len(rows[-1].data)
                check_memory(2 * total_bytes, f"corpus {spec!r} of more than {format_size(total_bytes)}", "fewer files")
            elif format == "rows":
                listing.skipped.add("without rows", member.name)
            else:
                texts.append(_LoadedFile(member, _read_text(member.path, format, field, rows=False)))
                total_bytes += len(texts[-1].data)
                check_memory(2 * total_bytes, f"corpus {spec!r} of more than {format_size(total_bytes)}", "fewer files")
        except NotTextError as error:
            listing.skipped.add(error.reason, member.name)
            if error.reason in POSSIBLE_DATA_REASONS:
                possible_data.add(error.reason, member.name)
        except OSError as error:
            listing.skipped.add(f"unreadable: {error.strerror}", member.name)
    _check_saved_once(rows, spec)
    if rows and format == "auto":
        texts = _skip_metadata(texts, rows, spec, listing.skipped)
    texts += rows
    if format == "auto" and texts and possible_data:
        _check_skipped_data(listing, spec, possible_data, sum(len(entry.data) for entry in texts), rows=bool(rows))
    return sorted(texts, key=lambda entry: shuffle_key(entry.member)), tokens


def _check_saved_once(rows: list[_LoadedFile], spec: str) -> None:
    """Reject shard sets with different shard counts, which ``save_to_disk`` leaves behind when it overwrites data.

    Raises:
        InputError: If there are two sets, since duplicated text would leak into the validation split.
    """
    saved: dict[str, tuple[str, str]] = {}
    for entry in rows:
        if shard := _SHARD.match(entry.member.name):
            count, other = saved.setdefault(shard[1], (shard[2], entry.member.name))
            if count != shard[2]:
                raise InputError(
                    f"got corpus {spec!r} with {other} and {entry.member.name}, which come from different saves; "
                    "expected one set of shards: delete the older set"
                )


def _skip_metadata(
    texts: list[_LoadedFile], rows: list[_LoadedFile], spec: str, left_out: SkippedFiles
) -> list[_LoadedFile]:
    """Skip the metadata files that accompany tabular files, such as ``dataset_info.json`` and a README.

    Raises:
        InputError: If there are other text files, which may be data too.
    """
    for entry in texts:
        if not (is_metadata_file(entry.member.name) or entry.member.path.suffix.lower() == ".json"):
            raise InputError(
                f"got corpus {spec!r} with both tabular files ({rows[0].member.name}, ...) and text files "
                f"({entry.member.name}, ...); expected workload.format: rows or text to choose between them"
            )
        left_out.add("metadata of tabular files", entry.member.name)
    return []


def _check_skipped_data(listing: FileListing, spec: str, possible_data: SkippedFiles, read: int, rows: bool) -> None:
    """Avoid training on a README when the real data in the folder is compressed or consists of raw tokens.

    Raises:
        InputError: If the skipped files have at least ``read`` bytes, or one is named like a split (``train.bin``).
    """
    sizes = {member.name: member.path.stat().st_size for member in listing.members}
    names = [name for names in possible_data.names.values() for name in names]
    split_files = [name for name in names if name.lower().endswith(_RAW_SUFFIXES) and split_of(name)]
    if split_files or sum(sizes[name] for name in names) >= read:
        reason = max(possible_data.names, key=lambda reason: sum(sizes[name] for name in possible_data.names[reason]))
        text_format = "rows" if rows else "text"
        raise InputError(
            f"got corpus {spec!r} with {read:,} bytes of text next to non-text files that may be the data "
            f"({possible_data}); expected {_remedy(reason)}; or workload.format: {text_format} to use only the text"
        )


def _concatenate_splits(
    found: list[_LoadedFile], unit: str, spec: str, parts: SplitMode, left_out: SkippedFiles
) -> CorpusData:
    read = {entry.member.name: entry for entry in found}
    named = None if parts == "joined" else detect_splits(list(read))
    if named is None and parts == "named":
        raise InputError(
            f"got workload.parts: named with corpus {spec!r}, whose file names do not define training and held-out "
            "splits; expected names such as train.txt and valid.txt, or parts: auto"
        )
    if named is not None:
        if named.unclear and parts == "auto":
            raise InputError(
                f"got corpus {spec!r} with training files ({_abbreviate(named.training)}), held-out files "
                f"({_abbreviate(named.validation or named.test)}), and files whose names indicate no split "
                f"({_abbreviate(named.unclear)}); expected workload.parts: named, which skips the last group, or "
                "parts: joined, which concatenates all files and validates on the last tenth"
            )
        for reason, names in (("test split", named.test), ("not in any split", named.auxiliary + named.unclear)):
            for name in names:
                left_out.add(reason, name)
        selected = {*named.training, *named.validation}
        found = [entry for entry in found if entry.member.name in selected]
    dtypes = {entry.data.dtype.name: entry.member.name for entry in found}
    if len(dtypes) > 1:
        each = " and ".join(f"{kind} in {name}" for kind, name in list(dtypes.items())[:2])
        raise InputError(f"got corpus {spec!r} with {each}; expected token files of a single dtype")
    held_out = frozenset(() if named is None else named.validation)
    training = concatenate_tokens([entry.data for entry in found if entry.member.name not in held_out])
    validation = (
        concatenate_tokens([entry.data for entry in found if entry.member.name in held_out]) if held_out else None
    )
    plural = "" if len(found) == 1 else "s"
    note = f"corpus {spec!r}: {len(found):,} file{plural} read, {sum(len(entry.data) for entry in found):,} {unit}"
    if validation is not None:
        note += f", {len(training):,} for training and {len(validation):,} for validation, split by file name"
    if left_out:
        note += f"; left out: {left_out}"
    return CorpusData(training, validation, unit, (note,))


def _abbreviate(names: tuple[str, ...]) -> str:
    return ", ".join(names[:2]) + (", ..." if len(names) > 2 else "")


def _no_data_error(spec: str, format: str, left_out: SkippedFiles) -> InputError:
    if not left_out:
        return InputError(f"got corpus {spec!r}, which is empty; expected a file or folder with text in it")
    return InputError(
        f"got corpus {spec!r} with workload.format {format}, which leaves no files to read; left out: {left_out}; "
        f"expected {_remedy(next(iter(left_out.names)))}"
    )
