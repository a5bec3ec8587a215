"""Text file reading: byte order marks, line endings, encodings and errors."""

from __future__ import annotations

import gzip
import os
import tempfile
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from simdist._src.base.files.text_reader import read_text
from simdist.errors import InputError

MARKED = ["utf-8-sig", "utf-16", "utf-32"]


def read(path: Path) -> str:
    return read_text(path, "network.path", "YAML file")


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be", "utf-32-le", "utf-32-be"])
def test_a_byte_order_mark_selects_the_encoding(tmp_path: Path, encoding: str) -> None:
    (tmp_path / "file").write_bytes("\ufefft (µs)\r\n€\0\r".encode(encoding))
    assert read(tmp_path / "file") == "t (µs)\n€\0\n"


@pytest.mark.slow
@given(st.text(st.characters(codec="utf-8", exclude_characters="\0\r\ufeff")), st.sampled_from(["\n", "\r\n", "\r"]))
def test_a_text_is_the_same_whatever_its_mark_and_its_line_ends(text: str, end: str) -> None:
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "text")
        for encoding in ("utf-8", *MARKED):
            path.write_bytes(text.replace("\n", end).encode(encoding))
            # the mark of a PDF is text itself
            if encoding != "utf-8" or not text.startswith("%PDF-"):
                assert read(path) == text


@pytest.mark.slow
@pytest.mark.parametrize(
    ("data", "reason"),
    [
        (gzip.compress(b"seconds,bandwidth\n"), "compressed by gzip"),
        ("hosts: [a, b]".encode("utf-16-le"), "NUL bytes"),
        ("# one\n# café\n".encode("latin-1"), "0xe9 in line 2"),
        (b"\xef\xbb\xbf" + "\n\nt (µs)".encode("cp1252"), "0xb5 in line 3"),
        (bytes(8) + b"step 1 loss 2.5\n", "NUL bytes"),
        ("\ufeff\u010a\n".encode("utf-16-be") + b"\xdc\0", "0xdc in line 2 is not valid UTF-16-BE"),
        (b"\xff\xfe\0", "UTF-16-LE"),
    ],
)
def test_what_is_no_text_is_refused_with_its_reason(tmp_path: Path, data: bytes, reason: str) -> None:
    (tmp_path / "file").write_bytes(data)
    with pytest.raises(InputError) as refused:
        read(tmp_path / "file")
    message = str(refused.value)
    assert f"network.path '{tmp_path / 'file'}'" in message
    assert reason in message
    assert "UTF-8" in message.partition("expected")[2]


def test_what_is_no_file_is_refused_and_never_waited_for(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "pipe")
    (tmp_path / "loop").symlink_to("loop")
    for name, reason in (("absent", "does not exist"), ("loop", "does not exist"), ("pipe", "not a regular file")):
        with pytest.raises(InputError, match=reason):
            read(tmp_path / name)
    with pytest.raises(InputError, match=r"network\.path.*a folder"):
        read(tmp_path)
