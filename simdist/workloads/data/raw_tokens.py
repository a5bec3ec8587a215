"""Reader for token files without a header, with a plausibility check of the declared dtype.

nanoGPT's ``train.bin`` is plain little-endian uint16 (karpathy/nanoGPT, ``data/*/prepare.py``), and the ``.npy`` files
of OLMo and Dolma are uint16 or uint32. ``np.array(ids).tofile`` writes int64. Read with a narrower dtype, such a file
yields mostly zeros, which are valid token IDs, so the declared dtype is checked against the file's contents.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from simdist.errors import InputError
from simdist.workloads.data.text_files import is_text
from simdist.workloads.data.token_files import Tokens, has_shard_header, map_raw_array

#: Raw format name -> little-endian NumPy dtype.
RAW_FORMATS = {"uint16": "<u2", "uint32": "<u4", "int32": "<i4", "int64": "<i8"}

#: Candidate dtypes, widest first, because data that is plausible in a wide dtype is plausible in narrower ones too.
_CANDIDATE_DTYPES = ("<i8", ">i8", "<f8", "<u4", ">u4", "<f4")
#: Upper bound on vocabulary sizes (Gemma has 262,144 tokens). Data read with too wide a dtype exceeds it.
_MAX_VOCABULARY = 1 << 20
#: Number of leading bytes inspected.
_HEAD_BYTES = 1 << 17
#: Minimum number of values that must show a pattern before it is considered more than chance.
_MIN_EVIDENCE = 16
#: Minimum number of bytes needed to recognize a text file.
_MIN_TEXT_BYTES = 256


def read_raw_tokens(path: Path, format: str) -> Tokens:
    """Memory-map a token file without a header as a 1-D array. The caller must not modify the array.

    Args:
        path: The token file.
        format: A key of :data:`RAW_FORMATS`.

    Raises:
        InputError: If the file has a header, is truncated, or appears to contain text or another dtype.
        OSError: If the file cannot be read.
    """
    with path.open("rb") as file:
        head = file.read(_HEAD_BYTES)
    got = f"got workload.format {format!r} with token file {str(path)!r}"
    if head.startswith(b"\x93NUMPY") or has_shard_header(head):
        kind = "a NumPy array file" if head.startswith(b"\x93NUMPY") else "a shard with llm.c's header"
        raise InputError(
            f"{got}, which is {kind}, so the header would be read as tokens; expected format: tokens, which parses "
            "the header"
        )
    if len(head) >= _MIN_TEXT_BYTES and is_text(head):
        raise InputError(f"{got}, which contains text; expected format: text")
    tokens = map_raw_array(path, RAW_FORMATS[format], 0)
    dtype = infer_token_dtype(head)
    if dtype is None or dtype in (RAW_FORMATS[format], RAW_FORMATS[format].replace("i4", "u4")):
        return tokens
    kind = np.dtype(dtype).name
    remedy = next((f"format: {name}" for name, known in RAW_FORMATS.items() if known == dtype), None)
    if dtype == "u1":
        remedy = "format: bytes, which reads one token per byte"
    if remedy is None:
        kind += " in big-endian order" if dtype[0] == ">" else ""
        remedy = (
            f"little-endian integers: convert the file with np.fromfile(path, {dtype!r}).astype('<u4').tofile(path)"
        )
    raise InputError(f"{got}, which appears to contain {kind}; expected {remedy}")


def infer_token_dtype(head: bytes) -> str | None:
    """Infer the token dtype from the first bytes of a file, or return None if the bytes are inconclusive.

    Little-endian uint16 always gives None, because any two bytes form a valid uint16.

    >>> infer_token_dtype(np.arange(100, 200).tobytes()), infer_token_dtype(np.arange(100, 200, dtype="<u2").tobytes())
    ('<i8', None)
    """
    for dtype in _CANDIDATE_DTYPES:
        numbers = np.frombuffer(head[: len(head) // 8 * 8], dtype)
        with np.errstate(invalid="ignore"):
            fit = (numbers >= 0) & (numbers < _MAX_VOCABULARY)
            if fit.all() and (numbers == np.floor(numbers)).all() and _has_small_high_bits(numbers.astype(np.int64)):
                return dtype
    pairs = np.frombuffer(head[: len(head) // 2 * 2], np.uint8).reshape(-1, 2)
    first, second = pairs[:, 0], pairs[:, 1]
    if np.count_nonzero(second) >= _MIN_EVIDENCE:
        if not first.any() or _looks_big_endian(pairs):
            return ">u2"
        # The low bytes of real uint16 tokens would range up to 255.
        if first.max() < 128:
            return "u1"
    return None


def _has_small_high_bits(numbers: npt.NDArray[np.int64]) -> bool:
    """Return whether 32-bit values look like token IDs, whose high 16 bits are small, and not like uint16 pairs."""
    upper, lower = numbers >> 16, numbers & 0xFFFF
    return bool(len(numbers) and np.count_nonzero(lower > upper.max()) >= _MIN_EVIDENCE)


def _looks_big_endian(pairs: npt.NDArray[Any]) -> bool:
    """Return whether byte pairs look like big-endian uint16 tokens, whose first (high) byte is smaller on average."""
    different = np.unique(pairs, axis=0)
    first, second = different.mean(axis=0)
    return len(different) >= 256 and 1.15 * first < second
