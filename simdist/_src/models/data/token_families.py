"""The check that each split of a corpus is one family of token files, such as a numbered series.

Tokenizing scripts also write document lengths, offsets, masks and byte counts, often in the format of the tokens.
Neither the contents nor the names tell those from another source of tokens, so the user has to choose.
"""

from __future__ import annotations

import glob
import re
import shlex
from collections.abc import Collection, Iterable, Sequence
from pathlib import Path
from typing import Literal, TypeAlias

from simdist._src.base.errors import InputError, join_first
from simdist._src.base.settings.units import format_size
from simdist._src.models.data.file_lists import FileEntry
from simdist._src.models.data.raw_tokens import RAW_FORMATS
from simdist._src.models.data.split_detection import remove_split_words, split_of

#: Whether a split of token files must be one family, or consists of all files.
Families: TypeAlias = Literal["one", "all"]

_MAX_LISTED = 20
_NUMBER = re.compile(r"\d+")


def group_families(members: Iterable[FileEntry]) -> list[list[FileEntry]]:
    """Group the files of each folder whose names differ only in numbers and in words such as ``train``.

    >>> names = ["web_val_0.bin", "web_val_1.bin", "web_val_bytes_0.bin", "old/web_val_0.bin"]
    >>> [len(family) for family in group_families(FileEntry(Path(name), name) for name in names)]
    [2, 1, 1]
    """
    families: dict[tuple[str, ...], list[FileEntry]] = {}
    for member in members:
        *folders, name = map(remove_split_words, member.name.split("/"))
        families.setdefault((*folders, *re.findall(r"[^\W\d_]+", name)), []).append(member)
    return list(families.values())


def check_families(spec: str, training: Sequence[FileEntry], validation: Sequence[FileEntry]) -> None:
    """Raise InputError if a split of the corpus ``spec`` has several families, with the setting that selects each."""
    if len(group_families(training)) > 1 or len(group_families(validation)) > 1:
        lines = [
            f"got corpus {spec!r} with several families of token files; expected one for each split.",
            *_list_choices(training, validation),
            "If all of them hold tokens, as with one file for each source: --set workload.families=all",
        ]
        raise InputError("\n".join(lines))


def create_kinds_error(
    spec: str, with_header: Sequence[FileEntry], without: Sequence[FileEntry], format: str
) -> InputError:
    """Return the error for a corpus with files that have a token header, and binary files that have none."""
    training: list[FileEntry] = []
    validation: list[FileEntry] = []
    for member in (*without, *with_header):
        (validation if split_of(member.name) == "validation" else training).append(member)
    lines = [
        f"got corpus {spec!r} with and without token headers; expected one family of files for each split.",
        *_list_choices(training, validation, set(without), format if format in RAW_FORMATS else "uint16"),
        f"The format of raw tokens is their dtype: {', '.join(RAW_FORMATS)}",
    ]
    return InputError("\n".join(lines))


def _list_choices(
    training: Sequence[FileEntry], validation: Sequence[FileEntry], raw: Collection[FileEntry] = (), dtype: str = ""
) -> list[str]:
    """Return a line for each family, with its size and the options that select it. ``raw`` files need a format."""
    lines = []
    for key, verb, members in (("corpus", "train", training), ("validation", "validate", validation)):
        families = group_families(members)
        lines += [f"To {verb} on"] * bool(families)
        for family in families[:_MAX_LISTED]:
            names = join_first([member.name for member in family], 1)
            size = format_size(sum(member.path.stat().st_size for member in family), 3)
            options = [f"workload.{key}=file:{_to_pattern(family)}"]
            if raw and key == "corpus":
                options.append(f"workload.format={dtype if family[0] in raw else 'tokens'}")
            lines.append(f"  {names} ({size}): {' '.join(f'--set {shlex.quote(option)}' for option in options)}")
        lines += [f"  and {len(families) - _MAX_LISTED:,} more"] * (len(families) > _MAX_LISTED)
    return lines


def _to_pattern(family: Sequence[FileEntry]) -> str:
    """Return the path of a single file, or a glob pattern for a series."""
    if len(family) == 1:
        return str(family[0].path)
    columns = zip(*(member.path.parts for member in family), strict=True)
    return str(Path(*map(_generalize, columns)))


def _generalize(names: Sequence[str]) -> str:
    """Return a glob pattern for the same component of several paths."""
    if len(set(names)) == 1:
        return glob.escape(names[0])
    # Unlike *, a class for each digit cannot match a sidecar such as web_000_mask.bin.
    exact = {re.sub(r"\d", "[0-9]", glob.escape(name)) for name in names}
    loose = {_NUMBER.sub("[0-9]*", glob.escape(name)) for name in names}
    for patterns in (exact, loose):
        if len(patterns) == 1:
            return patterns.pop()
    return f"*{Path(names[0]).suffix}"
