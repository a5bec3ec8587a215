"""The types of the names that users give to runs and methods."""

from __future__ import annotations

import unicodedata
from typing import Annotated

from pydantic import AfterValidator

from simdist._src.runs.scenario.validation_errors import truncated_repr


def _normalize_spaces(value: str) -> str:
    """Replace Unicode spaces, which pasted text often contains, with plain ones, and drop zero-width ones."""
    return "".join(" " if unicodedata.category(c) == "Zs" else c for c in value if c not in "\u200b\u2060\ufeff")


def _check_folder_name(value: str) -> str:
    if not value.strip(" .") or any(c in '/\\:*?"<>|' or not c.isprintable() for c in value):
        raise ValueError(f"got {value!r}; expected a name that is valid in a folder name, such as 'orth-dion'")
    return value


def _check_label(value: str) -> str:
    if hidden := next((c for c in value.replace("\u200d", "") if not c.isprintable()), None):  # U+200D joins emoji.
        raise ValueError(
            f"got {truncated_repr(value)} with the unprintable character U+{ord(hidden):04X}; expected a single-line "
            "name"
        )
    if not any(map(str.isalnum, value)) or len(value) > _LONGEST_LABEL:
        raise ValueError(
            f"got {truncated_repr(value)}; expected a single-line name of at most {_LONGEST_LABEL} characters, such "
            "as 'top-1 %'"
        )
    return value


_LONGEST_LABEL = 60
FolderName = Annotated[str, AfterValidator(_normalize_spaces), AfterValidator(_check_folder_name)]
Label = Annotated[str, AfterValidator(_normalize_spaces), AfterValidator(_check_label)]
