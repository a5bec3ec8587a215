"""Reading of the corpus files in a folder or glob pattern, with a recorded reason for each skipped file."""

from __future__ import annotations

import re
from fnmatch import fnmatch
from typing import NamedTuple

from simdist.errors import InputError
from simdist.files.record_readers import RowIndex
from simdist.machine.limits import check_memory
from simdist.settings.units import format_size
from simdist.workloads.data.corpus_formats import has_rows, read_corpus_text, suggest_remedy
from simdist.workloads.data.file_lists import FileEntry, FileListing, SkippedFiles, shuffle_key
from simdist.workloads.data.raw_tokens import RAW_FORMATS, read_raw_tokens
from simdist.workloads.data.split_detection import is_metadata_file, split_of
from simdist.workloads.data.text_files import POSSIBLE_DATA_REASONS, NotTextError
from simdist.workloads.data.token_files import Tokens, is_token_file, read_tokens

#: Suffixes of raw token files in a folder.
_RAW_SUFFIXES = (".bin", ".npy")
#: Shard names of Hugging Face ``datasets``, such as ``train-00000-of-00004``.
_SHARD = re.compile(r"(.*)-\d{5}-of-(\d{5})")


class LoadedFile(NamedTuple):
    """A listed file and its contents, as bytes or tokens."""

    member: FileEntry
    data: Tokens


def read_listing(
    listing: FileListing, spec: str, format: str, field: str, index: RowIndex | None = None
) -> tuple[list[LoadedFile], list[LoadedFile]]:
    """Read all files in ``listing`` and return (text files, token files).

    Text files are ordered by the hash of their names, and token files by name. Unusable files are added to
    ``listing.skipped``, and rows to ``index``.
    """
    texts: list[LoadedFile] = []
    rows: list[LoadedFile] = []
    tokens: list[LoadedFile] = []
    #: Non-text files that may be the intended data, grouped by rejection reason.
    possible_data = SkippedFiles()
    total_bytes = 0
    for member in listing.members:
        try:
            if format in RAW_FORMATS:
                if listing.is_folder and member.path.suffix.lower() not in _RAW_SUFFIXES:
                    listing.skipped.add("not named .bin or .npy", member.name)
                else:
                    tokens.append(LoadedFile(member, read_raw_tokens(member.path, format)))
            elif format in ("auto", "tokens") and is_token_file(member.path):
                tokens.append(LoadedFile(member, read_tokens(member.path)))
            elif format == "tokens":
                listing.skipped.add("without a token header", member.name)
            elif has_rows(member.path, format, field, listing.is_folder):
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
        _check_skipped_data(listing, spec, possible_data, sum(len(entry.data) for entry in texts), rows=bool(rows))
    return sorted(texts, key=lambda entry: shuffle_key(entry.member)), tokens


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


def _check_skipped_data(listing: FileListing, spec: str, possible_data: SkippedFiles, read: int, rows: bool) -> None:
    """Avoid training on a README when the real data in the folder is compressed or consists of raw tokens.

    Raises:
        InputError: If the skipped files are at least as large as the text that was read (``read`` bytes), or one of
            them is named like a split (``train.bin``).
    """
    sizes = {member.name: member.path.stat().st_size for member in listing.members}
    names = [name for names in possible_data.names.values() for name in names]
    split_files = [name for name in names if name.lower().endswith(_RAW_SUFFIXES) and split_of(name)]
    if split_files or sum(sizes[name] for name in names) >= read:
        reason = max(possible_data.names, key=lambda reason: sum(sizes[name] for name in possible_data.names[reason]))
        text_format = "rows" if rows else "text"
        raise InputError(
            f"got corpus {spec!r} with {read:,} bytes of text next to non-text files that may be the data "
            f"({possible_data}); expected {suggest_remedy(reason)}; "
            f"or workload.format: {text_format} to use only the text"
        )
