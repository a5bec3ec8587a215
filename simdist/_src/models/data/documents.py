"""Tokenization of documents with a Hugging Face tokenizer, which puts its boundary tokens between them."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np

from simdist._src.models.data.token_files import Tokens

#: Number of characters that are tokenized at a time. This limits the memory of the tokenizer.
CHUNK_CHARS = 1 << 20


def find_boundary_tokens(tokenizer: Any) -> list[int]:
    """Return the IDs that belong between two documents, which are none if the tokenizer has no such token.

    The end token comes first, as in Megatron-LM and torchtitan. The start token follows if the tokenizer puts it before
    every text, since its models expect it there, or if there is no end token.
    """
    end = tokenizer.sep_token_id if tokenizer.eos_token_id is None else tokenizer.eos_token_id
    starts = [token for token in (tokenizer.bos_token_id, tokenizer.cls_token_id) if token is not None]
    if end is None:
        return starts[:1]
    added = tokenizer("")["input_ids"]
    return [end, *[token for token in starts if token in added and token != end][:1]]


def encode_documents(tokenizer: Any, documents: Sequence[str]) -> list[Tokens]:
    """Return the int32 tokens of each document that has any, without adding special tokens."""
    pieces: dict[int, list[Tokens]] = {}
    for batch in _iter_batches(documents):
        encoded = tokenizer([text for _, text in batch], add_special_tokens=False, verbose=False)["input_ids"]
        for (index, _), ids in zip(batch, encoded, strict=True):
            if ids:
                pieces.setdefault(index, []).append(np.array(ids, np.int32))
    return [np.concatenate(parts) for parts in pieces.values()]


def join_documents(documents: Sequence[Tokens], boundary: Sequence[int]) -> Tokens:
    """Concatenate tokenized documents with ``boundary`` between them, except where their text already has it.

    >>> join_documents([np.array([5]), np.array([6, 0]), np.array([7])], [0]).tolist()
    [5, 0, 6, 0, 7]
    """
    parts = [np.zeros(0, np.int32)]
    for index, tokens in enumerate(documents):
        if index:
            present = documents[index - 1][-1], tokens[0]
            parts.append(np.array([token for token in boundary if token not in present], np.int32))
        parts.append(tokens)
    return np.concatenate(parts)


def _iter_batches(documents: Sequence[str]) -> Iterator[list[tuple[int, str]]]:
    """Yield the documents' pieces with the index of each one's document, in batches of about ``CHUNK_CHARS``."""
    batch = []
    size = 0
    for index, document in enumerate(documents):
        for start in range(0, len(document), CHUNK_CHARS):
            batch.append((index, document[start : start + CHUNK_CHARS]))
            size += len(batch[-1][1])
            if size >= CHUNK_CHARS:
                yield batch
                batch = []
                size = 0
    if batch:
        yield batch
