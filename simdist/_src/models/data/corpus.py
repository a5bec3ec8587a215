"""A corpus of bytes or tokens with its training and validation splits, and the tokenization of text."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import NamedTuple, TypeAlias

import numpy as np

from simdist._src.base.errors import InputError
from simdist._src.base.files.record_readers import RowIndex
from simdist._src.models.data.corpus_digest import CorpusDigest, compute_digest
from simdist._src.models.data.holdout import VALIDATION_FRACTION
from simdist._src.models.data.index_sampler import Indices
from simdist._src.models.data.token_files import Tokens
from simdist._src.models.data.token_sequence import TokenSequence, locate_in_ranges

#: Maps consecutive documents to one array of token IDs.
Tokenize: TypeAlias = Callable[[Sequence[str]], Tokens]

#: Maximum fraction of undecodable characters in a UTF-8 corpus.
_MAX_INVALID_FRACTION = 0.001
#: Suggested vocabulary sizes are multiples of this value, since such embeddings are faster.
_VOCABULARY_MULTIPLE = 64


class CorpusFile(NamedTuple):
    """A file of a corpus, with its length in bytes or tokens. Files of built-in corpora have no path."""

    name: str
    length: int
    path: Path | None = None


class Split(NamedTuple):
    """The training or validation data, which is a selection from the concatenation of some files.

    Attributes:
        tokens: The selected bytes or tokens. Token files are memory-mapped, not copied.
        files: The files in order.
        ranges: The (start, stop) of each selected part in their concatenation, [parts, 2].
    """

    tokens: TokenSequence
    files: tuple[CorpusFile, ...]
    ranges: Indices

    @classmethod
    def of_files(cls, tokens: TokenSequence, files: Sequence[CorpusFile] = ()) -> Split:
        """Return the split that has all of ``tokens``."""
        return cls(tokens, tuple(files), np.array([[0, len(tokens)]]))

    def find_documents(self, rows: RowIndex) -> Indices:
        """Return the (start, stop) in :attr:`tokens` of the text of each record, or file without any, [documents, 2].

        The line break that was added to a record follows its text. Documents outside the split are empty.
        """
        start = 0
        spans = []
        for file in self.files:
            ends = np.minimum(rows.ends.get(file.path, [file.length]), file.length)
            text_ends = np.minimum(rows.text_ends.get(file.path, [file.length]), file.length)
            spans.append(start + np.stack([np.append(0, ends[:-1]), text_ends], 1))
            start += file.length
        return locate_in_ranges(np.concatenate(spans), self.ranges)

    def find_document_ends(self, rows: RowIndex) -> Indices:
        """Return the offset at which each document of :meth:`find_documents` is followed by the next, [documents]."""
        return np.append(self.find_documents(rows)[1:, 0], len(self.tokens))


@dataclass(frozen=True, eq=False)
class Corpus:
    """A sequence of bytes or tokens, split into training and validation data.

    Attributes:
        name: The corpus as the user specified it, such as ``stdlib`` or ``file:PATH``.
        digest: The hash and the range of both splits. Runs record the hash, since files can change and the corpora of
            Python and PyTorch sources depend on the installed versions.
        unit: ``bytes`` or ``tokens``.
        notes: Messages for the user about the files read and skipped.
        rows: The records in the files.
        origin: For a corpus from :func:`tokenize_corpus`, the text (which has the files and rows), and a function that
            tokenizes the given ranges of its training split.
        fetch: For a corpus that is downloaded as needed, returns a training split of at least the given length if there
            is that much. Each such split starts with the files of the shorter ones.

    Raises:
        InputError: If the corpus is empty or has negative tokens.
    """

    name: str
    training: Split
    validation: Split
    digest: CorpusDigest
    unit: str
    notes: tuple[str, ...] = ()
    rows: RowIndex = field(default_factory=partial(RowIndex, None))
    origin: tuple[Corpus, Callable[[Indices], Tokens]] | None = None
    fetch: Callable[[int], Split] | None = None

    def __post_init__(self) -> None:
        if not len(self.training.tokens):
            raise InputError(f"got corpus {self.name!r}, which is empty; expected a file or folder with text in it")
        if self.digest.lowest < 0:
            raise InputError(
                f"got corpus {self.name!r} with the token {self.digest.lowest}; expected non-negative token IDs, or "
                f"another workload.format if the data is not {self.training.tokens.dtype.name}"
            )

    def check_length(self, window: int, key: str = "context") -> None:
        """Raise InputError unless both splits contain at least ``window`` bytes or tokens."""
        lengths = {"training": len(self.training.tokens), "validation": len(self.validation.tokens)}
        for part, length in lengths.items():
            if length < window:
                minimum = int(window / VALIDATION_FRACTION) + 1
                raise InputError(
                    f"got corpus {self.name!r} of {sum(lengths.values())} {self.unit}, whose {part} split has "
                    f"{length}; expected at least {window} ({key} + 1) in both splits: use a corpus of {minimum} "
                    f"{self.unit} or more, or a smaller {key}"
                )

    def check_vocabulary(self, vocabulary: int, instead: str) -> None:
        """Raise InputError unless every token is less than ``vocabulary``.

        Args:
            vocabulary: The model's vocabulary size.
            instead: The fix to suggest in the error message, with ``{}`` for a sufficient vocabulary size.
        """
        highest = self.digest.highest
        if highest < vocabulary:
            return
        got = f"got corpus {self.name!r} with {self.unit} up to {highest} for a vocabulary of {vocabulary}"
        start = next(self.training.tokens.iter_chunks(1 << 20))
        for narrower in (np.uint32, np.uint16):
            if start.itemsize > np.dtype(narrower).itemsize:
                numbers = start.view(narrower)
                if int(numbers.max()) < vocabulary and numbers[1::2].any():
                    name = np.dtype(narrower).name
                    raise InputError(
                        f"{got}; expected {self.unit} below the vocabulary size, which holds if the data is read as "
                        f"{name}: set workload.format: {name}"
                    )
        enough = -(-(highest + 1) // _VOCABULARY_MULTIPLE) * _VOCABULARY_MULTIPLE
        raise InputError(
            f"{got}; expected {self.unit} below the vocabulary size: set {instead.format(enough)} (or any size of at "
            f"least {highest + 1})"
        )


def encode_split_point(training: Split) -> bytes:
    """Return the prefix of a corpus's hash, since the same data gives different losses with a different split."""
    return len(training.tokens).to_bytes(8, "little")


def tokenize_corpus(corpus: Corpus, tokenize: Tokenize, by_document: bool = False) -> Corpus:
    """Tokenize a UTF-8 byte corpus, processing the training and validation splits separately.

    Args:
        by_document: Whether ``tokenize`` receives each record or file separately, or a split as one document.

    Raises:
        InputError: If the corpus is not valid UTF-8.
    """

    def read(split: Split, ranges: Indices) -> list[str]:
        text = split.tokens.select(ranges).numpy().tobytes()
        if not by_document:
            return [text.decode(errors="replace")]
        spans = locate_in_ranges(split.find_documents(corpus.rows), ranges)
        documents = (text[start:stop] for start, stop in spans[spans[:, 0] < spans[:, 1]].tolist())
        return [document.decode(errors="replace") for document in documents if not document.isspace()]

    splits = []
    for split in (corpus.training, corpus.validation):
        texts = read(split, np.array([[0, len(split.tokens)]]))
        # Tolerate a few invalid characters; a split may also start or end in the middle of one.
        if sum(text.count("\ufffd") for text in texts) > _MAX_INVALID_FRACTION * sum(map(len, texts)) + 8:
            raise InputError(
                f"got corpus {corpus.name!r}, which cannot be tokenized because it is not in UTF-8; expected "
                "workload.format: its encoding, such as latin-1"
            )
        splits.append(Split.of_files(TokenSequence([tokenize(texts)])))
    training, validation = splits
    return replace(
        corpus,
        training=training,
        validation=validation,
        digest=compute_digest([training.tokens, validation.tokens], encode_split_point(training)),
        unit="tokens",
        origin=(corpus, lambda ranges: tokenize(read(corpus.training, ranges))),
    )
