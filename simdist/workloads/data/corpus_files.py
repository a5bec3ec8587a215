"""Reading of a corpus from user files, and its division into training and validation splits.

Text files are concatenated in the order of their path hashes, and token files in name order. File names such as
``train.bin``, ``val.bin`` or ``wiki.valid.tokens`` define the training and validation splits. See
:mod:`simdist.workloads.data.corpus_formats` for the supported formats.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from pathlib import Path
from typing import Literal, NamedTuple, TypeAlias

from simdist.errors import InputError
from simdist.files.record_readers import RowIndex
from simdist.workloads.data.corpus_folders import LoadedFile, read_listing
from simdist.workloads.data.corpus_formats import DEFAULT_TEXT_FIELD, has_rows, read_corpus_text, suggest_remedy
from simdist.workloads.data.file_lists import FileEntry, SkippedFiles, list_files
from simdist.workloads.data.raw_tokens import RAW_FORMATS, read_raw_tokens
from simdist.workloads.data.split_detection import DetectedSplits, detect_splits, split_of
from simdist.workloads.data.text_files import NotTextError
from simdist.workloads.data.token_files import Tokens, concatenate_tokens, is_token_file, read_tokens

#: Whether file names define the splits: only if unambiguous (``auto``), always (``named``) or never (``joined``).
SplitMode: TypeAlias = Literal["auto", "named", "joined"]

_STRUCTURED = re.compile(r"\.(json|csv|tsv)(\.(gz|bz2|xz))?$", re.IGNORECASE)


class CorpusFile(NamedTuple):
    """A file of a corpus, with its length in bytes or tokens. Files of built-in corpora have no path."""

    name: str
    length: int
    path: Path | None = None


class CorpusData(NamedTuple):
    """Data read from corpus files. ``validation`` is None unless the file names define a validation split.

    ``files`` lists the files that were concatenated to ``training``.
    """

    training: Tokens
    validation: Tokens | None
    unit: str
    notes: tuple[str, ...]
    files: tuple[CorpusFile, ...] = ()


def read_corpus_files(
    path: Path,
    spec: str,
    format: str,
    parts: SplitMode = "auto",
    field: str = DEFAULT_TEXT_FIELD,
    index: RowIndex | None = None,
) -> CorpusData:
    """Read the corpus files at ``path``.

    Args:
        path: A file, folder or glob pattern.
        spec: The corpus as the user specified it, for messages.
        format: A format accepted by :func:`simdist.workloads.data.corpus_formats.check_format`.
        parts: Whether file names such as ``val.txt`` define the training and validation splits.
        field: The column that holds the text in tabular files.
        index: Receives the boundaries and labels of the rows.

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
        has_rows(entry.path, format, field, listing.is_folder) for entry in listing.members
    ):
        raise InputError(
            f"got workload.field {field!r} with corpus {spec!r}, which has no rows; expected field: "
            f"{DEFAULT_TEXT_FIELD}, or "
            "Parquet, Arrow or JSON files (set workload.format: rows if the file names do not indicate the format)"
        )
    if listing.is_single_file:
        member = listing.members[0]
        data = _read_single_file(member, spec, format, field, index)
        return data._replace(files=(CorpusFile(member.name, len(data.training), member.path),))
    texts, tokens = read_listing(listing, spec, format, field, index)
    if texts and tokens:
        other = "rows" if has_rows(texts[0].member.path, format, field, listing.is_folder) else "text"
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
        if _STRUCTURED.search(entry.name) and not has_rows(entry.path, format, field, listing.is_folder)
    )
    return files._replace(notes=files.notes + _note_unparsed(unparsed, spec, format))


def _note_unparsed(members: Iterable[FileEntry], spec: str, format: str) -> tuple[str, ...]:
    """Warn about JSON or CSV files that are trained on verbatim, unless the format asks for that."""
    names = tuple(sorted(member.name for member in members if _STRUCTURED.search(member.name)))
    if not names or format in ("text", "bytes"):
        return ()
    note = (
        f"corpus {spec!r}: {_abbreviate(names)} read as plain text, including keys and punctuation; to read rows, "
        "set workload.fields, such as {prompt: question, completion: answer} or {text: body}, and for a CSV file "
        "workload.format: rows"
    )
    return (note,)


def _read_single_file(member: FileEntry, spec: str, format: str, field: str, index: RowIndex | None) -> CorpusData:
    try:
        detects_tokens = format == "auto" and (member.path.suffix.lower() == ".npy" or is_token_file(member.path))
        if format in RAW_FORMATS or format == "tokens" or detects_tokens:
            tokens = read_raw_tokens(member.path, format) if format in RAW_FORMATS else read_tokens(member.path)
            return CorpusData(tokens, None, "tokens", _note_unused_validation(member, spec))
        rows = has_rows(member.path, format, field, whole=False)
        notes = () if rows else _note_unparsed([member], spec, format)
        return CorpusData(read_corpus_text(member.path, format, field, rows, index), None, "bytes", notes)
    except NotTextError as error:
        raise InputError(
            f"got corpus {spec!r}, which is not text ({error}); expected {suggest_remedy(error.reason)}"
        ) from error
    except OSError as error:
        raise InputError(
            f"got corpus {spec!r}, which cannot be read ({error.strerror}); expected a text file"
        ) from error


def _note_unused_validation(member: FileEntry, spec: str) -> tuple[str, ...]:
    """Return a message for the user if a training token file has a validation file next to it that is not read."""
    if split_of(member.name) != "training":
        return ()
    others = sorted(path.name for path in member.path.parent.glob(f"*{member.path.suffix}"))
    sibling = next((name for name in others if split_of(name) == "validation"), None)
    if sibling is None:
        return ()
    return (f"corpus {spec!r}: {sibling} in the same folder is not read: specify the folder to validate on it",)


def select_splits(files: list[str], spec: str, parts: SplitMode, left_out: SkippedFiles) -> DetectedSplits | None:
    """Return the splits that the file names define under ``parts``, if any, and add unused files to ``left_out``."""
    named = None if parts == "joined" else detect_splits(files)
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
    return named


def _concatenate_splits(
    found: list[LoadedFile], unit: str, spec: str, parts: SplitMode, left_out: SkippedFiles
) -> CorpusData:
    named = select_splits([entry.member.name for entry in found], spec, parts, left_out)
    if named is not None:
        selected = {*named.training, *named.validation}
        found = [entry for entry in found if entry.member.name in selected]
    dtypes = {entry.data.dtype.name: entry.member.name for entry in found}
    if len(dtypes) > 1:
        each = " and ".join(f"{kind} in {name}" for kind, name in list(dtypes.items())[:2])
        raise InputError(f"got corpus {spec!r} with {each}; expected token files of a single dtype")
    held_out = frozenset(() if named is None else named.validation)
    trained = [entry for entry in found if entry.member.name not in held_out]
    training = concatenate_tokens([entry.data for entry in trained])
    validation = (
        concatenate_tokens([entry.data for entry in found if entry.member.name in held_out]) if held_out else None
    )
    plural = "" if len(found) == 1 else "s"
    note = f"corpus {spec!r}: {len(found):,} file{plural} read, {sum(len(entry.data) for entry in found):,} {unit}"
    if validation is not None:
        note += f", {len(training):,} for training and {len(validation):,} for validation, split by file name"
    if left_out:
        note += f"; left out: {left_out}"
    files = tuple(CorpusFile(entry.member.name, len(entry.data), entry.member.path) for entry in trained)
    return CorpusData(training, validation, unit, (note,), files)


def _abbreviate(names: tuple[str, ...]) -> str:
    return ", ".join(names[:2]) + (", ..." if len(names) > 2 else "")


def _no_data_error(spec: str, format: str, left_out: SkippedFiles) -> InputError:
    if not left_out:
        return InputError(f"got corpus {spec!r}, which is empty; expected a file or folder with text in it")
    return InputError(
        f"got corpus {spec!r} with workload.format {format}, which leaves no files to read; left out: {left_out}; "
        f"expected {suggest_remedy(next(iter(left_out.names)))}"
    )
