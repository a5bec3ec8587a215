"""Files that say themselves that they hold tokens: NumPy arrays, and the shards of llm.c and modded-nanogpt.

A shard begins with 256 little-endian int32: a magic number, a version, and how many tokens follow (karpathy/llm.c,
``dev/data/data_common.py``; KellerJordan/modded-nanogpt reads the same). Files are mapped, not copied: one of many
gigabytes costs what is read of it. Numbers without a header are :mod:`simdist.workloads.data.raw_tokens`.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Literal, TypeAlias

import numpy as np
import numpy.typing as npt

from simdist.errors import InputError

Tokens: TypeAlias = "npt.NDArray[Any]"

_HEADER = 256 * 4
#: llm.c's magic number -> its version, and the numbers that follow
_SHARDS = {20240520: (1, "<u2"), 20240801: (7, "<u4")}
_EVALUATION = 20240522
_NUMPY = b"\x93NUMPY"
#: dtypes that torch indexes as they are
_TORCH = ("uint8", "int8", "int16", "uint16", "int32", "uint32", "int64")


def is_shard(head: bytes) -> bool:
    """Whether a file that begins so has llm.c's header."""
    return len(head) >= 12 and struct.unpack("<i", head[:4])[0] in (*_SHARDS, _EVALUATION)


def is_token_file(path: Path) -> bool:
    """Whether a file says of itself that it holds tokens: by llm.c's header, or as a NumPy array that may be some.

    Raises:
        OSError: when it cannot be read.
    """
    with path.open("rb") as file:
        head = file.read(16)
    if not head.startswith(_NUMPY):
        return is_shard(head)
    try:
        array = _loaded(path, "r")
    except InputError:
        return True  # whoever reads it learns what is wrong
    return array.ndim == 1 and np.issubdtype(array.dtype, np.integer)


def read_tokens(path: Path) -> Tokens:
    """Return the tokens of a file, mapped: a one-dimensional array of integers, not to be written.

    Raises:
        InputError: for a file that is torn, or is none of these.
        OSError: for one that cannot be read.
    """
    with path.open("rb") as file:
        head = file.read(16)
    return _shard(path, head) if is_shard(head) else _array(path, head)


def joined(arrays: Sequence[Tokens]) -> Tokens:
    """Return the tokens of several files as one array: mapped if it is one file, else a copy in memory."""
    return arrays[0] if len(arrays) == 1 else np.concatenate(arrays)


def _loaded(path: Path, mode: Literal["r", "c"]) -> Tokens:
    """Return a NumPy array file, mapped."""
    try:
        array: Tokens = np.load(path, mmap_mode=mode, allow_pickle=False)
    except OSError:
        raise
    except Exception as error:  # its header is read as Python text, which can go wrong in any way
        reason = str(error).partition("\n")[0][:200]
        raise InputError(
            f"got token file {str(path)!r}, which is torn, or no array of numbers ({reason}); expected a "
            "one-dimensional array of integers"
        ) from error
    return array


def mapped(path: Path, dtype: str, start: int) -> Tokens:
    """Return the numbers of a file from byte ``start`` on, which may be written without changing the file.

    Raises:
        InputError: where they are no whole number of numbers.
    """
    numbers = np.dtype(dtype)
    size = path.stat().st_size - start
    if size % numbers.itemsize:
        raise InputError(
            f"got token file {str(path)!r} of {size:,} bytes, which is no whole number of {numbers.name}; expected "
            f"{numbers.itemsize} bytes for each token: the file is torn, or holds another kind of numbers"
        )
    if size == 0:
        return np.empty(0, numbers)
    # copy on write: torch may not share memory that nobody may write to
    return np.memmap(path, numbers, mode="c", offset=start)


def _shard(path: Path, head: bytes) -> Tokens:
    magic, version, count = struct.unpack("<3i", head[:12])
    if magic == _EVALUATION:
        raise InputError(
            f"got token file {str(path)!r}, which holds llm.c's multiple-choice questions; expected a shard of text"
        )
    known, dtype = _SHARDS[magic]
    if version != known:
        raise InputError(f"got token file {str(path)!r} of llm.c's version {version}; expected version {known}")
    held = path.stat().st_size - _HEADER
    if held != count * np.dtype(dtype).itemsize:
        raise InputError(
            f"got token file {str(path)!r}, whose header announces {count:,} tokens of {np.dtype(dtype).name}, with "
            f"{max(held, 0):,} bytes after it; expected {count * np.dtype(dtype).itemsize:,}: the file is torn"
        )
    return mapped(path, dtype, _HEADER)


def _array(path: Path, head: bytes) -> Tokens:
    if not head.startswith(_NUMPY):
        if path.suffix.lower() == ".npy":
            raise InputError(
                f"got token file {str(path)!r}, which is no NumPy array file, though it is called so; expected one, or "
                "workload.format: uint16 or uint32 for the raw numbers that OLMo and Dolma write"
            )
        raise InputError(
            f"got workload.format tokens with {str(path)!r}, which says nothing of tokens; expected a .npy file or a "
            "shard with llm.c's header, or workload.format: uint16, uint32, int32 or int64 for raw numbers"
        )
    array = _loaded(path, "c")
    if array.ndim != 1 or not np.issubdtype(array.dtype, np.integer):
        raise InputError(
            f"got token file {str(path)!r} with {array.dtype} of shape {array.shape}; expected a one-dimensional array "
            "of integers"
        )
    kind = array.dtype.newbyteorder("<") if array.dtype.name in _TORCH else np.dtype(np.int64)
    return array if array.dtype == kind else array.astype(kind)
