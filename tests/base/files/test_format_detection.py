"""Format detection from leading bytes, on real binary files and on text with similar prefixes."""

from __future__ import annotations

import bz2
import gzip
import importlib.util
import io
import lzma
import pickle
import sqlite3
import sys
import tarfile
import zipfile
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.feather
import pyarrow.parquet
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from simdist._src.base.files.format_detection import SIGNATURE_BYTES, detect_binary_format

TEXT = b"the quick brown fox jumps over the lazy dog. " * 40


def zipped(data: bytes) -> bytes:
    out = io.BytesIO()
    with zipfile.ZipFile(out, "w") as archive:
        archive.writestr("text.txt", data)
    return out.getvalue()


def tarred(data: bytes) -> bytes:
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w") as archive:
        member = tarfile.TarInfo("text.txt")
        member.size = len(data)
        archive.addfile(member, io.BytesIO(data))
    return out.getvalue()


def saved(write: Callable[[io.BytesIO], object]) -> bytes:
    out = io.BytesIO()
    write(out)
    return out.getvalue()


TABLE = pa.table({"text": ["one", "two"]})
WRITTEN = {
    "gzip": gzip.compress(TEXT),
    "bzip2": bz2.compress(TEXT),
    "xz": lzma.compress(TEXT),
    "zstd": pa.compress(TEXT, codec="zstd", asbytes=True),
    "zip": zipped(TEXT),
    "torch's .pt": saved(lambda out: torch.save(torch.arange(4), out)),
    "tar": tarred(TEXT),
    "NumPy": saved(lambda out: np.save(out, np.arange(4))),
    "Parquet": saved(lambda out: pyarrow.parquet.write_table(TABLE, out)),
    "Arrow": saved(lambda out: pyarrow.feather.write_feather(TABLE, out)),
    "compiled Python": importlib.util.MAGIC_NUMBER + bytes(12),
    "font": b"wOF2" + bytes(40),
    "video": b"\0\0\0 ftypisom" + bytes(40),
    "ELF": Path(sys.executable).resolve().read_bytes()[:SIGNATURE_BYTES],
}


@pytest.mark.slow
@pytest.mark.parametrize("kind", WRITTEN)
def test_files_are_known_by_what_their_programs_write(kind: str) -> None:
    found = detect_binary_format(WRITTEN[kind][:SIGNATURE_BYTES])
    assert found is not None
    assert kind in found


@pytest.mark.slow
@pytest.mark.parametrize("protocol", range(2, pickle.HIGHEST_PROTOCOL + 1))
@pytest.mark.parametrize("value", [{"stoi": {"a": 1}}, [1, 2], (1,), Path("x"), "text", np.arange(3)])
def test_pickles_are_known_whatever_they_hold(value: object, protocol: int) -> None:
    assert detect_binary_format(pickle.dumps(value, protocol)) == "a pickle"


@pytest.mark.parametrize("text", [b"BMW sales", b"MZ was here", b"ID3 tags", b"GIFT ideas", b"PAR1 is a hole"])
def test_words_that_resemble_signatures_are_text(text: bytes) -> None:
    assert detect_binary_format(text) is None


def test_databases_are_known(tmp_path: Path) -> None:
    with sqlite3.connect(tmp_path / "data") as connection:
        connection.execute("CREATE TABLE texts (line TEXT)")
    connection.close()
    assert detect_binary_format((tmp_path / "data").read_bytes()[:SIGNATURE_BYTES]) == "an SQLite database"


@pytest.mark.slow
@given(st.text(st.characters(codec="utf-8", exclude_characters="\0"), min_size=1, max_size=SIGNATURE_BYTES))
def test_texts_are_none_of_these(text: str) -> None:
    """Whatever they begin with, but for a PDF's mark, which is text itself."""
    if not text.startswith("%PDF-"):
        assert detect_binary_format(text.encode()[:SIGNATURE_BYTES]) is None


@pytest.mark.slow
@pytest.mark.parametrize("encoding", ["latin-1", "cp1252", "koi8-r", "shift_jis", "big5", "gb18030", "euc_kr"])
def test_texts_in_old_encodings_are_none_of_these(encoding: str) -> None:
    lines = {"latin-1": "L'été où le café", "cp1252": "“naïve” – 5 €", "koi8-r": "Бородино", "euc_kr": "한국어"}
    text = lines.get(encoding, "日本語" if encoding == "shift_jis" else "中文")
    assert detect_binary_format(text.encode(encoding)) is None
