"""Which files of a folder are to train on, to validate on and to test with, as their names say.

Data sets say it by a word in the file's name (``ptb.valid.txt``, ``wikiTrain.txt``, ``val.bin``) or in a folder's
(``train/0.txt``). Beside them lie files that say nothing, such as a README or a vocabulary. A single word proves
nothing (``night_train.txt`` is a book), so either all data say their part, or names are alike but for the word.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Sequence
from functools import lru_cache
from posixpath import basename, splitext
from typing import Literal, NamedTuple, TypeAlias

Part: TypeAlias = Literal["training", "validation", "test"]

_PARTS: tuple[Part, Part, Part] = ("training", "validation", "test")
_WORDS: dict[str, frozenset[Part]] = {
    **dict.fromkeys(("train", "training", "trn"), frozenset[Part]({"training"})),
    **dict.fromkeys(
        ("val", "valid", "validation", "dev", "devel", "development", "eval", "evaluation", "heldout", "holdout"),
        frozenset[Part]({"validation"}),
    ),
    **dict.fromkeys(("test", "testing", "tst"), frozenset[Part]({"test"})),
    "trainval": frozenset[Part]({"training", "validation"}),
}
#: ``wikiTrain``, ``TinyStoriesV2-GPT4-train``, ``WIKI_TRAIN``
_WORD = re.compile(r"[A-Z]+(?![a-z])|[A-Z]?[a-z]+")

#: words in the names of what lies beside data, whatever it ends in
_BESIDE = re.compile(
    r"readme|licen[sc]e|copying|notice|changelog|citation|authors|vocab(ulary)?|merges|tokenizer|config|meta(data)?|"
    r"labels|classes|requirements",
    re.IGNORECASE,
)
#: programs, settings and documents: ``train.py`` is no data to train on, nor does ``usage.md`` lack a part
_ABOUT = re.compile(
    r"\.(md|rst|html|py|ipynb|sh|bat|[jt]s|[ch]|cc|cpp|hpp|cu|java|go|rs|rb|lua|jl|r|m|pl|ya?ml|toml|cfg|ini|lock|log)",
    re.IGNORECASE,
)


class ByName(NamedTuple):
    """The names of files, by what they say; all that says nothing is in one of the last two.

    Attributes:
        training: to train on.
        validation: to validate on; there may be none.
        test: neither.
        beside: of another kind, such as documents and vocabularies.
        unclear: of the same kind as the parts, so that they may well be data.
    """

    training: tuple[str, ...]
    validation: tuple[str, ...]
    test: tuple[str, ...]
    beside: tuple[str, ...]
    unclear: tuple[str, ...]


class _Said(NamedTuple):
    parts: frozenset[Part]
    #: the name without the word and numbers: alike for the parts of one data set
    rest: str


def by_name(names: Sequence[str]) -> ByName | None:
    """Sort files by the parts that their names say; None where they do not say what is to train on and what is not.

    >>> by_name(["ptb.train.txt", "ptb.valid.txt", "ptb.test.txt", "README"])[:4]
    (('ptb.train.txt',), ('ptb.valid.txt',), ('ptb.test.txt',), ('README',))
    >>> by_name(["night_train.txt", "valid_reasons.txt", "emma.txt"])
    """
    said = {name: _spoken(name) for name in names}
    data = [name for name in names if any(said[name]) or not is_about(name)]
    deepest = max((len(one) for one in said.values()), default=0)
    # the outermost folders that tell parts apart do: ``train/test_case.txt`` is to train on
    for depth in range(deepest):
        here = {name: said[name][depth] if depth < len(said[name]) else None for name in data}
        parts = {one.parts for one in here.values() if one is not None}
        found = {
            name: one or next((inner for inner in reversed(said[name]) if inner), None) for name, one in here.items()
        }
        if None in found.values():
            alike: defaultdict[str, set[frozenset[Part]]] = defaultdict(set)
            for one in here.values():
                if one is not None:
                    alike[one.rest].add(one.parts)
            found = {name: one if one and len(alike[one.rest]) > 1 else None for name, one in here.items()}
        if len(parts) > 1 and any(found.values()):
            return _sorted(names, {name: one.parts for name, one in found.items() if one is not None})
    # ``val.txt`` beside ``input.txt``
    alone = [name for name in data if splitext(basename(name))[0].lower() in ("val", "valid", "validation")]
    return _sorted(names, dict.fromkeys(alone, _WORDS["val"])) if alone else None


def part_of(name: str) -> Part | None:
    """Return the one part that a name says, by itself."""
    parts = frozenset[Part]().union(*(one.parts for one in _spoken(name) if one))
    return next(iter(parts)) if len(parts) == 1 else None


def _spoken(name: str) -> list[_Said | None]:
    """Return what each folder on the way says, and the file's own name, unless it is that of a program or document."""
    *folders, own = name.split("/")
    return [*map(_said, folders), None if is_about(own) else _said(own)]


@lru_cache(maxsize=1000)  # files of one folder share its name
def _said(name: str) -> _Said | None:
    words = [word for word in _WORD.findall(name) if word.lower() in _WORDS]
    parts = frozenset[Part]().union(*(_WORDS[word.lower()] for word in words))
    if not parts or ("test" in parts and len(parts) > 1):
        return None
    rest = re.sub(r"[\W_\d]+", " ", _WORD.sub(lambda found: "" if found[0] in words else found[0], name))
    return _Said(parts, rest.strip())


def is_about(name: str) -> bool:
    """Whether a file is a program, a document or settings by its name, so that it tells of data at most."""
    return bool(_ABOUT.fullmatch(splitext(name)[1]) or _is_beside(name))


def _is_beside(name: str) -> bool:
    return any(map(_BESIDE.fullmatch, _WORD.findall(splitext(basename(name))[0])))


def _sorted(names: Sequence[str], parts: dict[str, frozenset[Part]]) -> ByName | None:
    training, kinds = frozenset[Part]({"training"}), {splitext(name)[1].lower() for name in parts}
    if training not in parts.values():
        # ``trainval`` is both, where the two are not there by themselves
        parts = {name: training if "training" in one else one for name, one in parts.items()}
    silent = tuple(
        name for name in names if name not in parts and splitext(name)[1].lower() in kinds and not _is_beside(name)
    )
    if training not in parts.values():
        # ``wiki.txt`` beside ``wiki.valid.txt`` and ``wiki.test.txt``
        parts, silent = parts | dict.fromkeys(silent, training), ()
    if training not in parts.values():
        return None
    one, other, third = (tuple(name for name in names if parts.get(name) == frozenset({part})) for part in _PARTS)
    told = {*one, *other, *third, *silent}
    beside = tuple(name for name in names if name not in told)
    return ByName(one, other, third, beside, silent)
