"""Reading of the corpus files in a folder or glob pattern, with a recorded reason for each skipped file."""

from __future__ import annotations

import re
from fnmatch import fnmatch
from typing import NamedTuple

from simdist._src.base.errors import InputError
from simdist._src.base.files.record_readers import RowIndex
from simdist._src.base.machine.limits import check_memory
from simdist._src.base.settings.units import format_size
from simdist._src.models.data.corpus_formats import UNUSUAL_SUFFIX_REASON, has_rows, read_corpus_text, suggest_remedy
from simdist._src.models.data.file_lists import FileEntry, FileListing, SkippedFiles, shuffle_key
from simdist._src.models.data.raw_tokens import RAW_FORMATS, read_raw_tokens
from simdist._src.models.data.split_detection import has_metadata_word, is_metadata_file, split_of
from simdist._src.models.data.text_files import POSSIBLE_DATA_REASONS, NotTextError, is_text
from simdist._src.models.data.token_families import Families, create_kinds_error
from simdist._src.models.data.token_files import Tokens, is_token_file, read_tokens

#: Suffixes of raw token files in a folder.
_RAW_SUFFIXES = (".bin", ".npy", ".ds")
#: Binary files of this share of a text's size may be its tokens. It is low, since the text may include metadata.
_MIN_TOKENIZED_SHARE = 0.05
#: Number of leading bytes that tell text from binary data.
_HEAD_BYTES = 1 << 16
#: Shard names of Hugging Face ``datasets``, such as ``train-00000-of-00004``.
_SHARD = re.compile(r"(.*)-\d{5}-of-(\d{5})")


class LoadedFile(NamedTuple):
    """A listed file and its contents, as bytes or tokens."""

    member: FileEntry
    data: Tokens


def read_token_files(listing: FileListing, spec: str, format: str, families: Families) -> list[LoadedFile] | None:
    """Map the token files in ``listing`` in name order, or return None if its files are to be read as text.

    The other files are added to ``listing.skipped``.

    Raises:
        InputError: If another file could be the data as well.
    """
    if format not in ("auto", "tokens", *RAW_FORMATS):
        return None
    with_header: list[FileEntry] = []
    others: list[FileEntry] = []
    unreadable = SkippedFiles()
    for member in listing.members:
        if format in RAW_FORMATS and listing.is_folder and not _has_raw_suffix(member):
            listing.skipped.add(UNUSUAL_SUFFIX_REASON, member.name)
            continue
        try:
            (with_header if is_token_file(member.path) else others).append(member)
        except OSError as error:
            unreadable.add(f"unreadable: {error.strerror}", member.name)
    if format == "auto" and not with_header:
        return None
    listing.skipped.names |= unreadable.names
    if with_header:
        _check_one_kind(with_header, others, spec, format, families)
    if format in RAW_FORMATS:
        return [LoadedFile(member, read_raw_tokens(member.path, format)) for member in (*with_header, *others)]
    for member in others:
        listing.skipped.add("without a token header", member.name)
    return [LoadedFile(member, read_tokens(member.path)) for member in with_header]


def _has_raw_suffix(member: FileEntry) -> bool:
    return member.path.suffix.lower() in _RAW_SUFFIXES


def _check_one_kind(
    with_header: list[FileEntry], others: list[FileEntry], spec: str, format: str, families: Families
) -> None:
    """Raise InputError if files with a token header may only accompany the data, which is among ``others``."""
    size = sum(member.path.stat().st_size for member in with_header)
    texts: list[FileEntry] = []
    binary: list[FileEntry] = []
    for member in others:
        own_size = member.path.stat().st_size
        is_metadata = own_size < size and has_metadata_word(member.name)
        if own_size and not is_metadata:
            with member.path.open("rb") as file:
                (texts if is_text(file.read(_HEAD_BYTES)) else binary).append(member)
    rivals = [member for member in binary if format != "tokens" or _has_raw_suffix(member)]
    if rivals and families == "one":
        raise create_kinds_error(spec, with_header, rivals, format)
    if texts and format == "auto":
        raise InputError(
            f"got corpus {spec!r} with both text files ({texts[0].name}, ...) and token files "
            f"({with_header[0].name}, ...); expected workload.format: tokens, text or rows to choose between them"
        )


def read_text_files(
    listing: FileListing, spec: str, format: str, field: str, index: RowIndex, families: Families
) -> list[LoadedFile]:
    """Read the text and tabular files in ``listing``, ordered by the hash of their names.

    Unusable files are added to ``listing.skipped``, and rows to ``index``.
    """
    texts: list[LoadedFile] = []
    rows: list[LoadedFile] = []
    #: Non-text files that may be the intended data, grouped by rejection reason.
    possible_data = SkippedFiles()
    total_bytes = 0
    for member in listing.members:
        try:
            if has_rows(member.path, format, field, listing.is_folder):
                if fnmatch(member.path.name, "cache-*.arrow"):  # derived data cached by Dataset.map and similar methods
                    listing.skipped.add("Hugging Face datasets cache files", member.name)
                    continue
                rows.append(LoadedFile(member, read_corpus_text(member.path, format, field, rows=True, index=index)))
                total_bytes += len(rows[-1].data)
                check_memory(2 * total_bytes, f"corpus {spec!r} of more than {format_size(total_bytes)}", "fewer files")
            elif format == "rows":
                listing.skipped.add("without rows", member.name)
            else:
                texts.append(LoadedFile(member, read_corpus_text(member.path, format, field, rows=False)))
                total_bytes += len(texts[-1].data)
                check_memory(2 * total_bytes, f"corpus {spec!r} of more than {format_size(total_bytes)}", "fewer files")
        except NotTextError as error:
            listing.skipped.add(error.reason, member.name)
            if error.reason in POSSIBLE_DATA_REASONS:
                possible_data.add(error.reason, member.name)
        except OSError as error:
            listing.skipped.add(f"unreadable: {error.strerror}", member.name)
    check_saved_once([entry.member.name for entry in rows], spec)
    if rows and format == "auto":
        _skip_metadata(texts, rows, spec, listing.skipped)
        texts = []
    texts += rows
    if format == "auto" and texts and possible_data:
        read = sum(len(entry.data) for entry in texts)
        _check_skipped_data(listing, spec, possible_data, read, bool(rows), families)
    return sorted(texts, key=lambda entry: shuffle_key(entry.member))


def check_saved_once(names: list[str], spec: str) -> None:
    """Reject a mix of old and new dataset shards, which Hugging Face's ``save_to_disk`` leaves when it overwrites.

    Raises:
        InputError: If file names disagree on the shard count (``-of-00002``, ``-of-00003``). The duplicated text would
            leak into the validation split.
    """
    saved: dict[str, tuple[str, str]] = {}
    for name in names:
        if shard := _SHARD.match(name):
            count, other = saved.setdefault(shard[1], (shard[2], name))
            if count != shard[2]:
                raise InputError(
                    f"got corpus {spec!r} with {other} and {name}, which come from different saves; "
                    "expected one set of shards: delete the older set"
                )


def _skip_metadata(texts: list[LoadedFile], rows: list[LoadedFile], spec: str, left_out: SkippedFiles) -> None:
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


def _check_skipped_data(
    listing: FileListing, spec: str, possible_data: SkippedFiles, read: int, rows: bool, families: Families
) -> None:
    """Avoid training on a README when the real data in the folder is compressed or consists of raw tokens.

    Raises:
        InputError: If the skipped files are at least as large as the text that was read (``read`` bytes), one of
            them is named like a split (``train.bin``), or they may be the tokens of that text.
    """
    sizes = {member.name: member.path.stat().st_size for member in listing.members}
    names = [name for names in possible_data.names.values() for name in names]
    raw = [name for name in names if name.lower().endswith(_RAW_SUFFIXES)]
    may_be_tokenized = families == "one" and sum(sizes[name] for name in raw) >= _MIN_TOKENIZED_SHARE * read
    if may_be_tokenized or any(map(split_of, raw)) or sum(sizes[name] for name in names) >= read:
        reason = listing.find_main_reason(possible_data)
        text_format = "rows" if rows else "text"
        raise InputError(
            f"got corpus {spec!r} with {read:,} bytes of text next to non-text files that may be the data "
            f"({possible_data}); expected {suggest_remedy(reason)}; "
            f"or workload.format: {text_format} to use only the text"
        )
