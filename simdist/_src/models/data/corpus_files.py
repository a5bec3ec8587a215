"""Reading of a corpus from user files, and its division into training and validation splits.

Text files are concatenated in the order of their path hashes, and token files in name order. File names such as
``train.bin``, ``val.bin`` or ``wiki.valid.tokens`` define the training and validation splits. See
:mod:`simdist._src.models.data.corpus_formats` for the supported formats.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Literal, NamedTuple, TypeAlias

from simdist._src.base.errors import InputError
from simdist._src.base.files.record_readers import RowIndex
from simdist._src.base.files.remote import download_temporary_copy
from simdist._src.models.data.corpus_folders import LoadedFile, read_text_files, read_token_files
from simdist._src.models.data.corpus_formats import DEFAULT_TEXT_FIELD, has_rows, read_corpus_text, suggest_remedy
from simdist._src.models.data.file_lists import FileEntry, FileListing, SkippedFiles, list_files
from simdist._src.models.data.raw_tokens import RAW_FORMATS, read_raw_tokens
from simdist._src.models.data.split_detection import DetectedSplits, detect_splits, split_of
from simdist._src.models.data.text_files import NotTextError
from simdist._src.models.data.token_families import Families, check_families
from simdist._src.models.data.token_files import is_token_file, read_tokens

#: Whether file names define the splits: only if unambiguous (``auto``), always (``named``) or never (``joined``).
SplitMode: TypeAlias = Literal["auto", "named", "joined"]

_STRUCTURED = re.compile(r"\.(json|csv|tsv)(\.(gz|bz2|xz))?$", re.IGNORECASE)


class Source(NamedTuple):
    """The files that ``spec``, the value of ``workload.corpus`` or ``workload.validation``, names."""

    spec: str
    listing: FileListing


class CorpusData(NamedTuple):
    """The files of a corpus with their contents. ``validation`` is empty unless some files are named for it."""

    training: list[LoadedFile]
    validation: list[LoadedFile]
    unit: str
    notes: tuple[str, ...] = ()


@contextmanager
def open_splits(spec: str, validation: str | None) -> Iterator[tuple[Source, Source | None]]:
    """List the files of a corpus, and its validation files if the user names them. Those at URLs are downloaded.

    Raises:
        InputError: If there is no such file.
    """

    def open_source(spec: str) -> Source:
        if spec.startswith("file:"):
            path = Path(spec.removeprefix("file:")).expanduser()
        else:
            path = downloads.enter_context(download_temporary_copy(spec))
        if (listing := list_files(path)) is None:
            raise InputError(f"got corpus {spec!r}, but there is no such file or folder; expected file:PATH")
        return Source(spec, listing)

    with ExitStack() as downloads:
        yield open_source(spec), None if validation is None else open_source(validation)


def exclude_files(source: Source, validation: Iterable[FileEntry]) -> Source:
    """Return ``source`` without the ``validation`` files, so that no run trains on them.

    Raises:
        InputError: If no other file is left.
    """
    excluded = {member.path.resolve() for member in validation}
    members = tuple(member for member in source.listing.members if member.path.resolve() not in excluded)
    if source.listing.members and not members:
        raise InputError(
            f"got corpus {source.spec!r}, whose files are all in workload.validation; expected other files for "
            "training, or validation: null to hold out a tenth"
        )
    return Source(source.spec, replace(source.listing, members=members))


def read_corpus_files(
    sources: tuple[Source, Source | None],
    format: str,
    parts: SplitMode,
    field: str,
    index: RowIndex,
    families: Families,
) -> CorpusData:
    """Read the files that :func:`open_splits` has listed.

    Args:
        format: A format accepted by :func:`simdist._src.models.data.corpus_formats.check_format`.
        parts: Whether file names such as ``val.txt`` define the training and validation splits.
        field: The column that holds the text in tabular files.
        index: Receives the boundaries and labels of the rows.
        families: Whether the token files of a split must be one family.

    Raises:
        InputError: If no usable file exists, a file does not match the format, only some file names indicate a split,
            or it is unclear which files hold tokens.
    """
    source, named = sources
    if named is None:
        data = _read_source(source, format, parts, field, index, families)
    else:
        held_out = _read_source(named, format, "auto", field, index, families)
        validation = held_out.validation or held_out.training
        source = exclude_files(source, (file.member for file in validation))
        data = _read_source(source, format, parts, field, index, families)
        if data.unit != held_out.unit:
            raise InputError(
                f"got corpus {source.spec!r} of {data.unit} with workload.validation {named.spec!r} of "
                f"{held_out.unit}; expected files of one kind"
            )
        for file in data.validation:
            source.listing.skipped.add("replaced by workload.validation", file.member.name)
        data = data._replace(validation=validation, notes=data.notes + held_out.notes)
    if data.unit == "tokens" and families == "one":
        splits = ([file.member for file in files] for files in (data.training, data.validation))
        check_families(source.spec, *splits)
    dtypes = {file.data.dtype.name: file.member.name for file in (*data.training, *data.validation)}
    if len(dtypes) > 1:
        each = " and ".join(f"{kind} in {name}" for kind, name in list(dtypes.items())[:2])
        raise InputError(f"got corpus {source.spec!r} with {each}; expected token files of a single dtype")
    if not source.listing.is_single_file:
        return data._replace(notes=(_describe_files(source, data, named is None), *data.notes))
    if named is None and data.unit == "tokens":
        return data._replace(notes=_note_unused_validation(data.training[0].member, source.spec))
    return data


def _read_source(
    source: Source, format: str, parts: SplitMode, field: str, index: RowIndex, families: Families
) -> CorpusData:
    spec, listing = source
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
        return _read_single_file(listing.members[0], spec, format, field, index)
    tokens = read_token_files(listing, spec, format, families)
    found = read_text_files(listing, spec, format, field, index, families) if tokens is None else tokens
    # Empty files are allowed, unless all files are empty.
    if not any(len(file.data) for file in found):
        raise _no_data_error(spec, format, listing)
    training = found
    validation = []
    if (named := select_splits([file.member.name for file in found], spec, parts, listing.skipped)) is not None:
        splits = frozenset(named.training), frozenset(named.validation)
        training, validation = ([file for file in found if file.member.name in names] for names in splits)
    if tokens is not None:
        return CorpusData(training, validation, "tokens")
    structured = (file.member for file in (*training, *validation) if _STRUCTURED.search(file.member.name))
    unparsed = (member for member in structured if not has_rows(member.path, format, field, listing.is_folder))
    return CorpusData(training, validation, "bytes", _note_unparsed(unparsed, spec, format))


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


def _read_single_file(member: FileEntry, spec: str, format: str, field: str, index: RowIndex) -> CorpusData:
    try:
        detects_tokens = format == "auto" and (member.path.suffix.lower() == ".npy" or is_token_file(member.path))
        if format in RAW_FORMATS or format == "tokens" or detects_tokens:
            tokens = read_raw_tokens(member.path, format) if format in RAW_FORMATS else read_tokens(member.path)
            return CorpusData([LoadedFile(member, tokens)], [], "tokens")
        rows = has_rows(member.path, format, field, whole=False)
        notes = () if rows else _note_unparsed([member], spec, format)
        text = read_corpus_text(member.path, format, field, rows, index)
        return CorpusData([LoadedFile(member, text)], [], "bytes", notes)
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
                "parts: joined, which concatenates all files and holds out a tenth"
            )
        for reason, names in (("test split", named.test), ("not in any split", named.auxiliary + named.unclear)):
            for name in names:
                left_out.add(reason, name)
    return named


def _describe_files(source: Source, data: CorpusData, is_split_by_name: bool) -> str:
    count = len(data.training) + len(data.validation)
    training, validation = (sum(len(file.data) for file in files) for files in (data.training, data.validation))
    note = f"corpus {source.spec!r}: {count:,} file{'s' * (count != 1)} read, {training + validation:,} {data.unit}"
    if data.validation:
        note += f", {training:,} for training and {validation:,} for validation"
        note += ", split by file name" * is_split_by_name
    return note + (f"; left out: {source.listing.skipped}" if source.listing.skipped else "")


def _abbreviate(names: tuple[str, ...]) -> str:
    return ", ".join(names[:2]) + (", ..." if len(names) > 2 else "")


def _no_data_error(spec: str, format: str, listing: FileListing) -> InputError:
    if not (left_out := listing.skipped):
        return InputError(f"got corpus {spec!r}, which is empty; expected a file or folder with text in it")
    return InputError(
        f"got corpus {spec!r} with workload.format {format}, which leaves no files to read; left out: {left_out}; "
        f"expected {suggest_remedy(listing.find_main_reason(left_out))}"
    )
