"""Division of a corpus into data shards by file, document or source.

A shard is the concatenation of its pieces in corpus order, so windows span documents, as in sequence packing, but never
shards. The corpus is not copied: windows are looked up piece by piece.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np

from simdist._src.base.errors import InputError
from simdist._src.models.data.corpus import Corpus
from simdist._src.models.data.index_sampler import Indices
from simdist._src.models.data.shard_assignment import assign_items, encode_groups
from simdist._src.models.data.shards import DataShards, Groups
from simdist._src.models.data.token_files import Tokens
from simdist._src.models.data.token_sequence import TokenSequence, locate_in_ranges
from simdist._src.models.partition import Partition

#: Fields that name a file's place in the corpus, unless the records have such a column.
_PATH_FIELDS = ("file", "folder", "source")
#: Text without records is cut into blocks. Many per shard even out its content, and long ones keep windows intact.
_MIN_BLOCKS_PER_SHARD, _MAX_BLOCKS_PER_SHARD, _WINDOWS_PER_BLOCK = 16, 1024, 16
#: Bytes that a tokenizer is assumed to need at most for one token, on average.
_BYTES_PER_TOKEN = 8
_CHUNK = 1 << 24


class _Runs(NamedTuple):
    """Consecutive ranges of the training data: where each ends, [ranges], and their groups."""

    ends: Indices
    groups: Groups

    def groups_at(self, starts: Indices) -> Groups:
        return self.groups._replace(codes=self.groups.codes[np.searchsorted(self.ends, starts, "right")])


def split_corpus(
    corpus: Corpus,
    partition: Partition,
    count: int,
    *,
    window: int,
    batch: int,
    seed: int,
    to_batch: Callable[[Tokens], Any],
) -> DataShards:
    """Divide the training split of a corpus into ``count`` shards.

    Args:
        window: Length of one example in tokens.
        batch: Number of windows per batch.
        to_batch: Converts windows [batch, window] to a batch.

    Raises:
        InputError: If the corpus lacks the files, documents or sources that ``partition`` needs, or is too short.
    """
    text, tokenize = corpus.origin or (corpus, None)
    data = text.training.tokens
    span = window if tokenize is None else window * _BYTES_PER_TOKEN
    runs = _find_sources(text, partition)
    by_item = partition.name == "iid" or (partition.name == "document" and partition.field is None)
    if partition.name in ("iid", "dirichlet"):
        cuts = _cut_blocks(text, count, span)
    else:
        cuts = _cut_documents(text, partition, count) if by_item else runs.ends
    cuts = np.union1d(cuts, runs.ends)
    bounds = np.concatenate([[0], cuts[(cuts > 0) & (cuts < len(data))], [len(data)]])
    starts, weights = bounds[:-1], np.diff(bounds)
    groups = runs.groups_at(starts)
    owners, notes = assign_items(partition, count, seed, weights, None if by_item else groups, span)

    order = np.argsort(owners, kind="stable")
    lengths = np.bincount(owners, weights, count).astype(np.int64)
    if tokenize is None:
        ends = np.cumsum(weights[order])
        shifts = bounds[1:][order] - ends
    else:
        # Pieces are known by their byte offsets, so each shard is tokenized separately.
        pieces = np.stack([starts, bounds[1:]], 1)
        shards = [tokenize(pieces[owners == shard]) for shard in range(count)]
        data, lengths = TokenSequence(shards), np.array([len(tokens) for tokens in shards])
        ends, shifts = np.array([len(data)]), np.zeros(1, np.int64)
    if lengths.min() < window:
        raise InputError(
            f"workload.partition: got {partition.name} with {count} data shards of corpus {corpus.name!r}, of which "
            f"the smallest has {lengths.min()} {corpus.unit}; expected at least {window} (context + 1) in each: use "
            "more data, a smaller context, or fewer replicas or workload.partition.shards"
        )

    def read(offsets: Indices, slot: int, step: int) -> Any:
        positions = offsets[:, None] + np.arange(window)
        return to_batch(data.take(positions + shifts[np.searchsorted(ends, positions, "right")]))

    return DataShards(lengths, corpus.unit, window, batch, seed, read, owners, weights, lambda: groups, notes)


def _find_sources(corpus: Corpus, partition: Partition) -> _Runs:
    """Return the records with their labels if they have any, and otherwise the files with their names or folders."""
    files, rows, field = corpus.training.files, corpus.rows, partition.field
    if rows.field is not None:
        labels = (label for file in files for label in rows.labels.get(file.path, [None]))
        return _Runs(corpus.training.find_document_ends(rows), encode_groups(rows.field, labels))
    if field is not None and field not in _PATH_FIELDS:
        columns = f"; its records have {', '.join(rows.columns)}" if rows.columns else ""
        raise InputError(
            f"workload.partition.field: got {field!r}, which corpus {corpus.name!r} lacks; expected file, folder or "
            f"a column of records{columns}"
        )
    names = [file.name for file in files]
    parent = posixpath.commonpath([posixpath.dirname(name) for name in names])
    tops = [name.removeprefix(parent).lstrip("/").split("/") for name in names]
    by_file = field == "file" or (field is None and partition.name == "file") or all(len(top) == 1 for top in tops)
    groups = encode_groups("file", names) if by_file else encode_groups("folder", (top[0] for top in tops))
    return _Runs(locate_in_ranges(np.cumsum([file.length for file in files]), corpus.training.ranges), groups)


def _cut_blocks(corpus: Corpus, count: int, window: int) -> Indices:
    """Return the ends of the pieces that a random division moves: records if there are enough, otherwise blocks."""
    data = corpus.training.tokens
    records = np.unique(corpus.training.find_document_ends(corpus.rows))
    if corpus.rows.ends and len(records) >= count:
        return records
    wanted = len(data) // (count * window * _WINDOWS_PER_BLOCK)
    blocks = count * min(max(wanted, _MIN_BLOCKS_PER_SHARD), _MAX_BLOCKS_PER_SHARD)
    cuts = np.arange(1, blocks) * len(data) // blocks
    for _ in range(3 if corpus.unit == "bytes" else 0):
        cuts -= (data.take(cuts) & 0xC0 == 0x80) & (cuts > 0)  # do not cut inside a UTF-8 character
    return cuts


def _cut_documents(corpus: Corpus, partition: Partition, count: int) -> Indices:
    """Return the offsets at which documents end: at separators, else records, else files, else paragraphs or lines."""
    separator = partition.separator
    records = np.unique(corpus.training.find_document_ends(corpus.rows))
    if separator is not None:
        if isinstance(separator, int):
            cuts = _find_token(separator, corpus.training.tokens)
        else:
            cuts = _find_matches(re.escape(separator.encode()), corpus)
        if not len(cuts):
            expected = "the text" if corpus.unit == "bytes" else "the token ID"
            raise InputError(
                f"workload.partition.separator: got {separator!r}, which does not occur in the training split of "
                f"corpus {corpus.name!r}; expected {expected} that ends its documents"
            )
        return np.union1d(cuts, records)
    if corpus.rows.ends or len(records) >= max(count, 2):
        return records
    if corpus.unit != "bytes":
        raise InputError(
            f"workload.partition: got document with corpus {corpus.name!r}, whose tokens do not show where documents "
            "end; expected workload.partition.separator: the token ID between them, such as 50256 for GPT-2"
        )
    paragraphs = _find_matches(rb"\n(?:\r?\n)+", corpus)
    return paragraphs if len(paragraphs) >= count else _find_matches(rb"\n", corpus)


def _find_token(token: int, data: TokenSequence) -> Indices:
    """Return the offsets that follow each occurrence of a token."""
    start = 0
    found = []
    for chunk in data.iter_chunks(_CHUNK):
        found.append(start + np.flatnonzero(chunk == token) + 1)
        start += len(chunk)
    return np.concatenate(found)


def _find_matches(pattern: bytes, corpus: Corpus) -> Indices:
    """Return the offsets at which the matches of a pattern end. Tokens have none."""
    matches = re.finditer(pattern, corpus.training.tokens.numpy().data) if corpus.unit == "bytes" else iter(())
    return np.fromiter((match.end() for match in matches), np.int64)
