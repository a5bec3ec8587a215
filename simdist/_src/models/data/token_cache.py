"""A disk cache of tokenized text, which the processes of a run and later runs share."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import numpy as np

from simdist._src.base.machine.user_cache import get_cache_folder, store_in_cache
from simdist._src.models.data.corpus import Tokenize
from simdist._src.models.data.token_files import Tokens

#: Shorter texts are tokenized in about the time that identifying the tokenizer takes.
MIN_CHARS = 1 << 18
#: Beyond this size, the least recently used files are deleted.
MAX_BYTES = 4 << 30


def cache_tokens(tokenize: Tokenize, tokenizer: Any, version: str) -> Tokenize:
    """Return ``tokenize`` with a cache in ``simdist/tokens`` under ``$XDG_CACHE_HOME``, by default ``~/.cache``.

    Args:
        tokenizer: The tokenizer of transformers that ``tokenize`` calls. One written in Python has no definition to
            hash, and is not cached.
        version: Whatever else determines the tokens.
    """

    def load_or_tokenize(texts: Sequence[str]) -> Tokens:
        if sum(map(len, texts)) < MIN_CHARS or not hasattr(tokenizer, "backend_tokenizer"):
            return tokenize(texts)
        definition = version, type(tokenizer), tokenizer.split_special_tokens, tokenizer.backend_tokenizer.to_str()
        digest = hashlib.sha256(repr(definition).encode())
        for text in texts:
            digest.update(len(text).to_bytes(8) + text.encode())
        path = get_cache_folder("tokens") / f"{digest.hexdigest()}.npy"
        with suppress(OSError, ValueError, EOFError):
            tokens: Tokens = np.asarray(np.load(path, mmap_mode="c"))
            path.touch()
            return tokens
        tokens = tokenize(texts)
        with suppress(OSError):  # a full or read-only disk only costs time
            store_in_cache(path, lambda draft: np.save(draft, tokens), tokens.nbytes, MAX_BYTES)
        return tokens

    return load_or_tokenize
