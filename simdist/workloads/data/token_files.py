"""Readers for token files with a header: NumPy arrays, and the shards of llm.c and modded-nanogpt.

A shard starts with 256 little-endian int32 values, of which the first three are a magic number, a version and the token
count (karpathy/llm.c, ``dev/data/data_common.py``; KellerJordan/modded-nanogpt uses the same format). Files are
memory-mapped, so only the pages that are read use memory. For files without a header, see
:mod:`simdist.workloads.data.raw_tokens`.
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
#: llm.c magic number -> (format version, token dtype).
_SHARDS = {20240520: (1, "<u2"), 20240801: (7, "<u4")}
_EVALUATION = 20240522
_NUMPY = b"\x93NUMPY"
#: Integer dtypes that torch can index without conversion.
_TORCH = ("uint8", "int8", "int16", "uint16", "int32", "uint32", "int64")


def has_shard_header(head: bytes) -> bool:
    """Return whether the first bytes of a file are an llm.c header."""
    return len(head) >= 12 and struct.unpack("<i", head[:4])[0] in (*_SHARDS, _EVALUATION)


def is_token_file(path: Path) -> bool:
    """Return whether a file is an llm.c shard or a NumPy array file that may contain tokens.

    Raises:
        OSError: If the file cannot be read.
    """
    with path.open("rb") as file:
        head = file.read(16)
    if not head.startswith(_NUMPY):
        return has_shard_header(head)
    try:
        array = _map_npy(path, "r")
    except InputError:
        return True  # the error is reported when the file is read
    return array.ndim == 1 and np.issubdtype(array.dtype, np.integer)


def read_tokens(path: Path) -> Tokens:
    """Memory-map an llm.c shard or ``.npy`` file as a 1-D integer array. The caller must not modify the array.

    Raises:
        InputError: If the file is truncated or in neither format.
        OSError: If the file cannot be read.
    """
    with path.open("rb") as file:
        head = file.read(16)
    return _read_shard(path, head) if has_shard_header(head) else _read_npy(path, head)


def concatenate_tokens(arrays: Sequence[Tokens]) -> Tokens:
    """Concatenate token arrays. A single array is returned unchanged, so that it stays memory-mapped."""
    return arrays[0] if len(arrays) == 1 else np.concatenate(arrays)


def _map_npy(path: Path, mode: Literal["r", "c"]) -> Tokens:
    """Memory-map a NumPy array file."""
    try:
        array: Tokens = np.load(path, mmap_mode=mode, allow_pickle=False)
    except OSError:
        raise
    except Exception as error:  # the header is parsed as a Python literal, which can raise many error types
        reason = str(error).partition("\n")[0][:200]
        raise InputError(
            f"got token file {str(path)!r}, which is truncated or not a numeric array ({reason}); expected a "
            "one-dimensional array of integers"
        ) from error
    return array


def map_raw_array(path: Path, dtype: str, start: int) -> Tokens:
    """Memory-map a file from byte offset ``start`` as a copy-on-write array.

    Raises:
        InputError: If the data size is not a multiple of the element size.
    """
    element = np.dtype(dtype)
    size = path.stat().st_size - start
    if size % element.itemsize:
        raise InputError(
            f"got token file {str(path)!r} of {size:,} bytes, which is not a whole number of {element.name} values; "
            f"expected {element.itemsize} bytes per token: the file is truncated or has another dtype"
        )
    if size == 0:
        return np.empty(0, element)
    # Copy-on-write, because torch tensors cannot share read-only memory.
    return np.memmap(path, element, mode="c", offset=start)


def _read_shard(path: Path, head: bytes) -> Tokens:
    magic, version, count = struct.unpack("<3i", head[:12])
    if magic == _EVALUATION:
        raise InputError(
            f"got token file {str(path)!r}, which holds llm.c's multiple-choice questions; expected a shard of text"
        )
    expected_version, dtype = _SHARDS[magic]
    if version != expected_version:
        raise InputError(
            f"got token file {str(path)!r} with llm.c format version {version}; expected version {expected_version}"
        )
    data_bytes = path.stat().st_size - _HEADER
    if data_bytes != count * np.dtype(dtype).itemsize:
        raise InputError(
            f"got token file {str(path)!r}, whose header declares {count:,} tokens of {np.dtype(dtype).name}, with "
            f"{max(data_bytes, 0):,} bytes after it; expected {count * np.dtype(dtype).itemsize:,}: the file is "
            "truncated or corrupt"
        )
    return map_raw_array(path, dtype, _HEADER)


def _read_npy(path: Path, head: bytes) -> Tokens:
    if not head.startswith(_NUMPY):
        if path.suffix.lower() == ".npy":
            raise InputError(
                f"got token file {str(path)!r}, which is not a NumPy array file despite its suffix; expected a real "
                ".npy file, or workload.format: uint16 or uint32 for the raw tokens that OLMo and Dolma write"
            )
        raise InputError(
            f"got workload.format tokens with {str(path)!r}, which has no token header; expected a .npy file or a "
            "shard with llm.c's header, or workload.format: uint16, uint32, int32 or int64 for raw tokens"
        )
    array = _map_npy(path, "c")
    if array.ndim != 1 or not np.issubdtype(array.dtype, np.integer):
        raise InputError(
            f"got token file {str(path)!r} with {array.dtype} of shape {array.shape}; expected a one-dimensional array "
            "of integers"
        )
    kind = array.dtype.newbyteorder("<") if array.dtype.name in _TORCH else np.dtype(np.int64)
    return array if array.dtype == kind else array.astype(kind)
