"""A byte-level BPE tokenizer (arXiv 1508.07909) that is trained on the corpus itself, so nothing is downloaded."""

from __future__ import annotations

import heapq
import re
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from functools import cache, lru_cache
from itertools import chain, pairwise

import numpy as np
import numpy.typing as npt

from simdist._src.base.errors import InputError
from simdist._src.models.data.corpus import Corpus, tokenize_corpus

Pair = tuple[int, int]

_BYTES = 256
#: No token spans two of these words. Their length is limited, because a merge takes time in proportion to it.
_WORD = re.compile(rb" ?[A-Za-z\x80-\xff]{1,32}| ?[0-9]{1,3}| ?[^\sA-Za-z0-9\x80-\xff]{1,32}|\s{1,32}(?!\S)|\s")


class BytePairTokenizer:
    """Maps text to token IDs. The first 256 are bytes, and token ``256 + i`` joins the pair ``merges[i]``."""

    def __init__(self, merges: Sequence[Pair]) -> None:
        self._tokens = {pair: _BYTES + index for index, pair in enumerate(merges)}

    def __call__(self, text: str) -> npt.NDArray[np.int32]:
        words = map(cache(self._encode_word), _iter_words(text.encode()))
        return np.fromiter(chain.from_iterable(words), np.int32)

    def _encode_word(self, word: bytes) -> list[int]:
        tokens = list(word)
        while known := self._tokens.keys() & pairwise(tokens):
            first = min(known, key=self._tokens.__getitem__)
            tokens = _merge(tokens, first, self._tokens[first])
        return tokens


def learn_merges(text: bytes, count: int) -> list[Pair]:
    """Merge the most frequent pair of adjacent tokens up to ``count`` times. Ties go to the smallest IDs.

    >>> learn_merges(b"abab abc", 2)
    [(97, 98), (32, 256)]
    """
    frequencies = Counter(_iter_words(text))
    words = {word: list(word) for word in frequencies}
    counts: dict[Pair, int] = defaultdict(int)
    occurrences: dict[Pair, set[bytes]] = defaultdict(set)
    for word, frequency in frequencies.items():
        for pair in pairwise(word):
            counts[pair] += frequency
            occurrences[pair].add(word)
    # Entries whose count is out of date are skipped when they reach the top.
    heap = sorted((-total, pair) for pair, total in counts.items())
    merges: list[Pair] = []
    while heap and len(merges) < count:
        negated, best = heapq.heappop(heap)
        if not negated or counts[best] != -negated:
            continue
        changes: dict[Pair, int] = defaultdict(int)
        for word in occurrences.pop(best):
            for pair in pairwise(words[word]):
                changes[pair] -= frequencies[word]
            words[word] = _merge(words[word], best, _BYTES + len(merges))
            for pair in pairwise(words[word]):
                changes[pair] += frequencies[word]
                occurrences[pair].add(word)
        for pair, change in changes.items():
            if change:
                counts[pair] += change
                heapq.heappush(heap, (-counts[pair], pair))
        merges.append(best)
    return merges


def _iter_words(text: bytes) -> Iterator[bytes]:
    return (match[0] for match in _WORD.finditer(text))


def _merge(tokens: list[int], pair: Pair, joined: int) -> list[int]:
    merged: list[int] = []
    for token in tokens:
        if merged and (merged[-1], token) == pair:
            merged[-1] = joined
        else:
            merged.append(token)
    return merged


@lru_cache(maxsize=1)  # the runs of a sweep share a corpus of Python sources
def tokenize_with_own_merges(corpus: Corpus, vocabulary: int) -> Corpus:
    """Return the corpus in ``vocabulary`` tokens, which are learned from its training split only.

    Raises:
        InputError: If the corpus is not text, or cannot fill the vocabulary.
    """
    if corpus.unit != "bytes":
        raise InputError(f"workload.tokenizer: got 'bpe' for {corpus.name!r}, which holds tokens; expected null")
    merges = learn_merges(corpus.training.tokens.numpy().tobytes(), vocabulary - _BYTES)
    if _BYTES + len(merges) != vocabulary:
        limit = f"at least {_BYTES}" if vocabulary < _BYTES else f"at most {_BYTES + len(merges)}, or more text"
        raise InputError(f"workload.vocabulary: got {vocabulary} for a tokenizer of {corpus.name!r}; expected {limit}")
    tokenizer = BytePairTokenizer(merges)
    return tokenize_corpus(corpus, lambda texts: tokenizer("".join(texts)))
