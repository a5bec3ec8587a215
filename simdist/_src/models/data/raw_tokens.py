"""Reader for token files without a header, with a plausibility check of the declared dtype.

nanoGPT's ``train.bin`` is plain little-endian uint16 (karpathy/nanoGPT, ``data/*/prepare.py``), and the ``.npy`` files
of OLMo and Dolma are uint16 or uint32. ``np.array(ids).tofile`` writes int64. Read with a narrower dtype, such a file
yields mostly zeros, which are valid token IDs, so the declared dtype is checked against the file's contents.
"""

from __future__ import annotations

from pathlib import Path

import numpy as np
import numpy.typing as npt

from simdist._src.base.errors import InputError
from simdist._src.base.files.folder_format import read_json_or_empty
from simdist._src.models.data.text_files import is_text
from simdist._src.models.data.token_files import Tokens, has_shard_header, map_raw_array

#: Raw format name -> little-endian NumPy dtype.
RAW_FORMATS = {"uint16": "<u2", "uint32": "<u4", "int32": "<i4", "int64": "<i8"}

#: Candidate dtypes, widest first, because data that is plausible in a wide dtype is plausible in narrower ones too.
_CANDIDATE_DTYPES = ("<i8", "<f8", "<u4", "<f4")
#: Upper bound on vocabulary sizes (Gemma has 262,144 tokens). Data read with too wide a dtype exceeds it.
_MAX_VOCABULARY = 1 << 20
#: Number of leading bytes inspected.
_HEAD_BYTES = 1 << 17
#: Minimum number of values that must show a pattern before it is considered more than chance.
_MIN_EVIDENCE = 16
#: Minimum share of the even and of the odd bytes of a file of characters whose values occur among the others.
_MIN_SHARED_BYTES = 0.99
#: Minimum number of bytes needed to recognize a text file.
_MIN_TEXT_BYTES = 256


def read_raw_tokens(path: Path, format: str) -> Tokens:
    """Memory-map a token file without a header as a 1-D array.

    Args:
        path: The token file.
        format: A key of :data:`RAW_FORMATS`.

    Raises:
        InputError: If the file has a header, is truncated, or appears to contain text or another dtype.
        OSError: If the file cannot be read.
    """
    got = f"got workload.format {format!r} with token file {str(path)!r}"
    if (start := _measure_offset_table(path)) and not _is_litdata_token_chunk(path):
        raise InputError(
            f"{got}, which holds serialized samples, as a shard of MosaicML Streaming or LitData does; expected only "
            "tokens: load the samples with that library, and save their concatenation with np.save"
        )
    with path.open("rb") as file:
        file.seek(start)
        head = file.read(_HEAD_BYTES)
    if head.startswith(b"\x93NUMPY") or has_shard_header(head):
        kind = "a NumPy array file" if head.startswith(b"\x93NUMPY") else "a shard with llm.c's or TinyLlama's header"
        raise InputError(
            f"{got}, which is {kind}, so the header would be read as tokens; expected format: tokens, which parses "
            "the header"
        )
    if len(head) >= _MIN_TEXT_BYTES and is_text(head):
        raise InputError(f"{got}, which contains text; expected format: text")
    tokens = map_raw_array(path, RAW_FORMATS[format], start)
    dtype = infer_token_dtype(head)
    if dtype is None or dtype in (RAW_FORMATS[format], RAW_FORMATS[format].replace("i4", "u4")):
        return tokens
    kind = np.dtype(dtype).name
    remedy = next((f"format: {name}" for name, known in RAW_FORMATS.items() if known == dtype), None)
    if dtype == "u1":
        remedy = "format: bytes, which reads one token per byte"
    remedy = remedy or f"integers, as written by np.fromfile(path, {dtype!r}).astype('<u4').tofile(new_path)"
    raise InputError(f"{got}, which appears to contain {kind}; expected {remedy}")


def _measure_offset_table(path: Path) -> int:
    """Return the bytes of the table that starts a shard of LitData or MosaicML Streaming, or 0 if there is none.

    The table has the number of samples and then their boundaries, as uint32. The last boundary is the file's size.
    """
    size = path.stat().st_size
    with path.open("rb") as file:
        count, first = (int.from_bytes(file.read(4), "little") for _ in range(2))
        table = 4 * (count + 2)
        file.seek(table - 4)
        return table if count and table <= first <= size == int.from_bytes(file.read(4), "little") else 0


def _is_litdata_token_chunk(path: Path) -> bool:
    """Return whether LitData's index beside a shard says that its samples are bare tokens, as LitGPT's are."""
    config = read_json_or_empty(path.with_name("index.json")).get("config")
    return isinstance(config, dict) and config.get("item_loader") == "TokensLoader"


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
    low = np.frombuffer(head[0::2], np.uint8)
    high = np.frombuffer(head[1::2], np.uint8)
    # In a file of characters, even and odd bytes take the same values. Those of uint16 tokens would also exceed 127.
    if np.count_nonzero(high) >= _MIN_TEXT_BYTES and low.max() < 128:
        return "u1" if min(np.isin(low, high).mean(), np.isin(high, low).mean()) > _MIN_SHARED_BYTES else None
    return None


def _has_small_high_bits(numbers: npt.NDArray[np.int64]) -> bool:
    """Return whether 32-bit values look like token IDs, whose high 16 bits are small, and not like uint16 pairs."""
    upper, lower = numbers >> 16, numbers & 0xFFFF
    return bool(len(numbers) and np.count_nonzero(lower > upper.max()) >= _MIN_EVIDENCE)
