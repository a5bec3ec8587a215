"""Readers for token files with a header: NumPy arrays, and the shards of llm.c, modded-nanogpt and TinyLlama.

A shard of llm.c starts with 256 little-endian int32 values, of which the first three are a magic number, a version and
the token count (karpathy/llm.c, ``dev/data/data_common.py``; KellerJordan/modded-nanogpt uses the same format). One of
TinyLlama starts with ``LITPKDS``, a version, a dtype and the token count (jzhang38/TinyLlama,
``lit_gpt/packed_dataset.py``). Files are memory-mapped, so only the pages that are read use memory. For files without a
header, see :mod:`simdist._src.models.data.raw_tokens`.
"""

from __future__ import annotations

import os
import struct
from pathlib import Path
from typing import Any, TypeAlias

import numpy as np
import numpy.typing as npt

from simdist._src.base.errors import InputError

Tokens: TypeAlias = "npt.NDArray[Any]"

_HEADER = 256 * 4
#: llm.c magic number -> (format version, token dtype).
_SHARDS = {20240520: (1, "<u2"), 20240801: (7, "<u4")}
_EVALUATION = 20240522
_PACKED_MAGIC = b"LITPKDS"
_PACKED_HEADER = struct.Struct("<7sQBQ")
#: TinyLlama's (version, dtype code) -> token dtype.
_PACKED_DTYPES = {(1, 1): "u1", (1, 2): "i1", (1, 3): "<i2", (1, 4): "<i4", (1, 5): "<i8", (1, 8): "<u2"}
_NUMPY = b"\x93NUMPY"
#: Integer dtypes that need no conversion.
_NATIVE = ("uint8", "int8", "int16", "uint16", "int32", "uint32", "int64")


def has_shard_header(head: bytes) -> bool:
    """Return whether the first bytes of a file are the header of llm.c or TinyLlama."""
    if head.startswith(_PACKED_MAGIC):
        return True
    return len(head) >= 12 and struct.unpack("<i", head[:4])[0] in (*_SHARDS, _EVALUATION)


def is_token_file(path: Path) -> bool:
    """Return whether a file is a shard or a NumPy array file that may contain tokens.

    Raises:
        OSError: If the file cannot be read.
    """
    with path.open("rb") as file:
        head = file.read(16)
    if not head.startswith(_NUMPY):
        return has_shard_header(head)
    try:
        array = _map_npy(path)
    except InputError:
        return True  # the error is reported when the file is read
    return array.ndim == 1 and np.issubdtype(array.dtype, np.integer)


def read_tokens(path: Path) -> Tokens:
    """Memory-map a shard or ``.npy`` file as a 1-D integer array.

    Raises:
        InputError: If the file is truncated or in neither format.
        OSError: If the file cannot be read.
    """
    with path.open("rb") as file:
        head = file.read(_PACKED_HEADER.size)
    if head.startswith(_PACKED_MAGIC):
        return _read_packed(path, head)
    return _read_shard(path, head) if has_shard_header(head) else _read_npy(path, head)


def _map_npy(path: Path) -> np.memmap[Any, Any]:
    """Memory-map a NumPy array file."""
    try:
        array: np.memmap[Any, Any] = np.load(path, mmap_mode="r", allow_pickle=False)
    except OSError:
        raise
    except Exception as error:  # the header is parsed as a Python literal, which can raise many error types
        reason = str(error).partition("\n")[0][:200]
        raise InputError(
            f"got token file {str(path)!r}, which is truncated or not a numeric array ({reason}); expected a "
            "one-dimensional array of integers"
        ) from error
    return array


def map_raw_array(path: Path, dtype: npt.DTypeLike, start: int) -> Tokens:
    """Memory-map a file from byte offset ``start`` as a read-only array.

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
    import pyarrow

    # NumPy's maps keep their files open, and a corpus can have more shards than a process may open.
    with pyarrow.memory_map(os.fsencode(path)) as file:
        return np.frombuffer(file.read_buffer(), element, offset=start)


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
    return _map_declared(path, dtype, _HEADER, count)


def _read_packed(path: Path, head: bytes) -> Tokens:
    _, version, code, count = _PACKED_HEADER.unpack(head.ljust(_PACKED_HEADER.size, b"\0"))
    if (version, code) not in _PACKED_DTYPES:
        raise InputError(
            f"got token file {str(path)!r} with LITPKDS version {version} and dtype {code}; expected version 1 with "
            "integers"
        )
    return _map_declared(path, _PACKED_DTYPES[version, code], _PACKED_HEADER.size, count)


def _map_declared(path: Path, dtype: str, start: int, count: int) -> Tokens:
    """Memory-map the ``count`` tokens that follow a header of ``start`` bytes."""
    data_bytes = path.stat().st_size - start
    if data_bytes != count * np.dtype(dtype).itemsize:
        raise InputError(
            f"got token file {str(path)!r}, whose header declares {count:,} tokens of {np.dtype(dtype).name}, with "
            f"{max(data_bytes, 0):,} bytes after it; expected {count * np.dtype(dtype).itemsize:,}: the file is "
            "truncated or corrupt"
        )
    return map_raw_array(path, dtype, start)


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
    array = _map_npy(path)
    if array.ndim != 1 or not np.issubdtype(array.dtype, np.integer):
        raise InputError(
            f"got token file {str(path)!r} with {array.dtype} of shape {array.shape}; expected a one-dimensional array "
            "of integers"
        )
    kind = array.dtype.newbyteorder("<") if array.dtype.name in _NATIVE else np.dtype(np.int64)
    tokens = map_raw_array(path, array.dtype, array.offset)[: len(array)]
    return tokens if tokens.dtype == kind else tokens.astype(kind)
