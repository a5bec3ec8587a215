"""Detection of training, validation and test splits from file names.

Datasets mark a split with a keyword in a file name (``ptb.valid.txt``, ``wikiTrain.txt``, ``val.bin``) or folder name
(``train/0.txt``), often next to unmarked files such as a README or a vocabulary. One keyword alone is not enough, since
``night_train.txt`` may be a novel. Either all data files must be marked, or names must differ only in the keyword.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Sequence
from functools import lru_cache
from posixpath import basename, splitext
from typing import Literal, NamedTuple, TypeAlias

SplitName: TypeAlias = Literal["training", "validation", "test"]

_PARTS: tuple[SplitName, SplitName, SplitName] = ("training", "validation", "test")
_WORDS: dict[str, frozenset[SplitName]] = {
    **dict.fromkeys(("train", "training", "trn"), frozenset[SplitName]({"training"})),
    **dict.fromkeys(
        ("val", "valid", "validation", "dev", "devel", "development", "eval", "evaluation", "heldout", "holdout"),
        frozenset[SplitName]({"validation"}),
    ),
    **dict.fromkeys(("test", "testing", "tst"), frozenset[SplitName]({"test"})),
    "trainval": frozenset[SplitName]({"training", "validation"}),
}
#: Matches the words in names such as ``wikiTrain``, ``TinyStoriesV2-GPT4-train`` and ``WIKI_TRAIN``.
_WORD = re.compile(r"[A-Z]+(?![a-z])|[A-Z]?[a-z]+")

#: Words that mark a metadata file, regardless of its extension.
_METADATA_WORD = re.compile(
    r"readme|licen[sc]e|copying|notice|changelog|citation|authors|vocab(ulary)?|merges|tokenizer|config|meta(data)?|"
    r"labels|classes|requirements",
    re.IGNORECASE,
)
#: Extensions of code, configuration and documentation. Files such as ``train.py`` and ``usage.md`` are not data.
_METADATA_EXTENSION = re.compile(
    r"\.(md|rst|html|py|ipynb|sh|bat|[jt]s|[ch]|cc|cpp|hpp|cu|java|go|rs|rb|lua|jl|r|m|pl|ya?ml|toml|cfg|ini|lock|log)",
    re.IGNORECASE,
)


class DetectedSplits(NamedTuple):
    """File names grouped by split.

    Attributes:
        training: Training files.
        validation: Validation files, possibly none.
        test: Test files, which are used for neither training nor validation.
        auxiliary: Files with no split keyword in their name and of another type than the data, such as documentation
            and vocabularies.
        unclear: Files with no split keyword but with the same extension as the data, so they may be data too.
    """

    training: tuple[str, ...]
    validation: tuple[str, ...]
    test: tuple[str, ...]
    auxiliary: tuple[str, ...]
    unclear: tuple[str, ...]


class _SplitMarker(NamedTuple):
    parts: frozenset[SplitName]
    #: The name without split keywords and digits, which is the same for all splits of one dataset.
    rest: str


def detect_splits(names: Sequence[str]) -> DetectedSplits | None:
    """Group file names by split, or return None if the names do not define a training split and a held-out split.

    >>> detect_splits(["ptb.train.txt", "ptb.valid.txt", "ptb.test.txt", "README"])[:4]
    (('ptb.train.txt',), ('ptb.valid.txt',), ('ptb.test.txt',), ('README',))
    >>> detect_splits(["night_train.txt", "valid_reasons.txt", "emma.txt"])
    """
    markers = {name: _path_markers(name) for name in names}
    data = [name for name in names if any(markers[name]) or not is_metadata_file(name)]
    deepest = max((len(marker) for marker in markers.values()), default=0)
    # The outermost path level that distinguishes splits wins: ``train/test_case.txt`` is training data.
    for depth in range(deepest):
        at_depth = {name: markers[name][depth] if depth < len(markers[name]) else None for name in data}
        parts = {marker.parts for marker in at_depth.values() if marker is not None}
        assigned = {
            name: marker or next((inner for inner in reversed(markers[name]) if inner), None)
            for name, marker in at_depth.items()
        }
        if None in assigned.values():
            splits_by_stem: defaultdict[str, set[frozenset[SplitName]]] = defaultdict(set)
            for marker in at_depth.values():
                if marker is not None:
                    splits_by_stem[marker.rest].add(marker.parts)
            assigned = {
                name: marker if marker and len(splits_by_stem[marker.rest]) > 1 else None
                for name, marker in at_depth.items()
            }
        if len(parts) > 1 and any(assigned.values()):
            return _group_by_split(
                names, {name: marker.parts for name, marker in assigned.items() if marker is not None}
            )
    # Handle ``val.txt`` next to an unmarked ``input.txt``.
    validation_files = [name for name in data if splitext(basename(name))[0].lower() in ("val", "valid", "validation")]
    return _group_by_split(names, dict.fromkeys(validation_files, _WORDS["val"])) if validation_files else None


def split_of(name: str) -> SplitName | None:
    """Return the dataset split that a path names, as in ``val.bin``, or None if it names none or several."""
    parts = frozenset[SplitName]().union(*(marker.parts for marker in _path_markers(name) if marker))
    return next(iter(parts)) if len(parts) == 1 else None


def remove_split_words(name: str) -> str:
    """Return a name without words such as ``train`` and ``val``."""
    return _WORD.sub(lambda match: "" if match[0].lower() in _WORDS else match[0], name)


def _path_markers(name: str) -> list[_SplitMarker | None]:
    """Parse the split keyword, such as ``train``, of each path component; None if absent or for a metadata file."""
    *folders, filename = name.split("/")
    return [*map(_parse_marker, folders), None if is_metadata_file(filename) else _parse_marker(filename)]


@lru_cache(maxsize=1000)  # all files in a folder repeat the folder's name
def _parse_marker(name: str) -> _SplitMarker | None:
    words = [word for word in _WORD.findall(name) if word.lower() in _WORDS]
    parts = frozenset[SplitName]().union(*(_WORDS[word.lower()] for word in words))
    if not parts or ("test" in parts and len(parts) > 1):
        return None
    rest = re.sub(r"[\W_\d]+", " ", remove_split_words(name))
    return _SplitMarker(parts, rest.strip())


def is_metadata_file(name: str) -> bool:
    """Return whether a file name indicates code, documentation or configuration instead of data."""
    return bool(_METADATA_EXTENSION.fullmatch(splitext(name)[1]) or has_metadata_word(name))


def has_metadata_word(name: str) -> bool:
    """Return whether a file name has a word such as ``README``, ``config`` or ``tokenizer``."""
    return any(map(_METADATA_WORD.fullmatch, _WORD.findall(splitext(basename(name))[0])))


def _group_by_split(names: Sequence[str], parts: dict[str, frozenset[SplitName]]) -> DetectedSplits | None:
    training, extensions = frozenset[SplitName]({"training"}), {splitext(name)[1].lower() for name in parts}
    if training not in parts.values():
        # Use ``trainval`` for training if there is no separate training split.
        parts = {name: training if "training" in splits else splits for name, splits in parts.items()}
    unmarked = tuple(
        name
        for name in names
        if name not in parts and splitext(name)[1].lower() in extensions and not has_metadata_word(name)
    )
    if training not in parts.values():
        # Use the unmarked files for training, as with ``wiki.txt`` next to ``wiki.valid.txt`` and ``wiki.test.txt``.
        parts, unmarked = parts | dict.fromkeys(unmarked, training), ()
    if training not in parts.values():
        return None
    train, validation, test = (tuple(name for name in names if parts.get(name) == frozenset({part})) for part in _PARTS)
    assigned = {*train, *validation, *test, *unmarked}
    beside = tuple(name for name in names if name not in assigned)
    return DetectedSplits(train, validation, test, beside, unmarked)
