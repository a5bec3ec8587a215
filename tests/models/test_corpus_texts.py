"""Text corpora from a file or folder: encodings, file order and reasons for skipping files."""

from __future__ import annotations

import bz2
import gzip
import hashlib
import lzma
import os
import pickle
import re
import tempfile
from pathlib import Path

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from simdist._src.models.data import file_lists
from simdist.errors import InputError
from tests.models.corpora import read_corpus

ENGLISH = b"the quick brown fox jumps over the lazy dog. " * 20


def text_of(path: Path | str, format: str = "auto") -> bytes:
    return bytes(read_corpus(f"file:{path}", format).tokens.tolist())


def note_of(path: Path | str, format: str = "auto") -> str:
    (note,) = read_corpus(f"file:{path}", format).notes
    return note


def fill(folder: Path, files: dict[str, bytes]) -> Path:
    for name, data in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(data)
    return folder


# -- one file ---------------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("encoding", ["utf-8", "latin-1", "cp1252", "koi8-r", "shift_jis", "gb18030", "iso2022_jp"])
def test_a_text_is_its_bytes_in_any_encoding_that_is_made_of_bytes(tmp_path: Path, encoding: str) -> None:
    line = {"koi8-r": "Бородино", "shift_jis": "日本語", "gb18030": "中文", "iso2022_jp": "日本語"}.get(
        encoding, "L'été\t"
    )
    data = (line * 5).encode(encoding) + b"\r\n\f"
    (tmp_path / "text").write_bytes(data)
    assert text_of(tmp_path / "text") == data
    assert text_of(tmp_path / "text", "text") == data
    assert text_of(tmp_path / "text", encoding) == data.decode(encoding).encode()


def test_a_byte_order_mark_is_no_text(tmp_path: Path) -> None:
    (tmp_path / "text").write_bytes(b"\xef\xbb\xbf" + ENGLISH)
    assert text_of(tmp_path / "text") == ENGLISH
    assert text_of(tmp_path / "text", "utf-8") == ENGLISH
    assert text_of(tmp_path / "text", "bytes") == b"\xef\xbb\xbf" + ENGLISH


@pytest.mark.slow
@settings(max_examples=25)
@given(st.text(st.characters(codec="utf-8", exclude_categories=["Cc"], exclude_characters="\ufeff"), min_size=1))
def test_every_encoding_of_a_text_gives_the_same_bytes(text: str) -> None:
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "text")
        for encoding in ("utf-8", "utf-16", "utf-16-be", "utf-32"):
            path.write_bytes(text.encode(encoding))
            assert text_of(path, encoding) == text.encode()
        for compress, format in ((gzip.compress, "gzip"), (bz2.compress, "bz2"), (lzma.compress, "xz")):
            path.write_bytes(compress(text.encode()))
            if not text.startswith("%PDF-"):
                assert text_of(path, format) == text.encode()


UINT16 = (np.arange(2_000) * 25).astype("<u2").tobytes()


@pytest.mark.parametrize(
    ("data", "format", "reason", "way_out"),
    [
        (UINT16, "auto", "with NUL bytes", "workload.format: uint16"),
        (ENGLISH + b"\0", "auto", "with NUL bytes", "workload.format: bytes"),
        (ENGLISH.decode().encode("utf-16"), "auto", "in UTF-16 or UTF-32", "workload.format: utf-16 or utf-32"),
        (ENGLISH.decode().encode("utf-32"), "auto", "in UTF-16 or UTF-32", "workload.format: utf-16 or utf-32"),
        (ENGLISH.decode().encode("utf-16-le"), "auto", "with NUL bytes", "utf-16-le or another encoding"),
        (gzip.compress(ENGLISH), "auto", "compressed by gzip", "workload.format: gzip"),
        (bz2.compress(ENGLISH), "auto", "compressed by bzip2", "workload.format: bz2"),
        (lzma.compress(ENGLISH), "auto", "compressed by xz", "workload.format: xz"),
        (b"PK\x03\x04" + ENGLISH, "auto", "a zip archive", "workload.format: bytes"),
        (b"PAR1\x15\x04" + ENGLISH, "text", "a Parquet file", "expected workload.format: rows"),
        (b"%PDF-1.7\n" + ENGLISH, "auto", "a PDF document", "a text file"),
        (pickle.dumps({"stoi": {}}), "auto", "a pickle", "a text file"),
        (bytes(range(1, 32)) * 9, "auto", "with many control characters", "workload.format: bytes"),
        (ENGLISH, "gzip", "not compressed by gzip", "a text file"),
        (gzip.compress(ENGLISH)[:-9], "gzip", "compressed by gzip, but truncated", "a text file"),
        (gzip.compress(UINT16), "gzip", "with NUL bytes", "workload.format"),
        (b"caf\xe9", "utf-8", "not in utf-8", "a text file"),
        (b"\xd8\x00" * 3, "utf-16-be", "not in utf-16-be", "a text file"),
        (gzip.compress(ENGLISH), "latin-1", "compressed by gzip", "workload.format: gzip"),
        (UINT16, "latin-1", "with NUL bytes", "workload.format: uint16"),
    ],
)
def test_what_is_no_text_is_refused_by_its_real_reason_with_the_way_out(
    tmp_path: Path, data: bytes, format: str, reason: str, way_out: str
) -> None:
    (tmp_path / "file").write_bytes(data)
    with pytest.raises(InputError) as refused:
        read_corpus(f"file:{tmp_path}/file", format)
    message = str(refused.value)
    assert f"'file:{tmp_path}/file'" in message
    assert f"({reason}" in message
    assert way_out in message
    assert text_of(tmp_path / "file", "bytes") == data


def test_what_is_no_file_is_refused_and_never_waited_for(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "pipe")
    (tmp_path / "loop").symlink_to("loop")
    with pytest.raises(InputError, match=r"regular files: 1 \(pipe\)"):
        read_corpus(f"file:{tmp_path}/pipe")
    with pytest.raises(InputError, match=r"regular files: 1 \(zero"):
        read_corpus("file:/dev/zero")
    with pytest.raises(InputError, match="no such file"):
        read_corpus(f"file:{tmp_path}/loop")


# -- folders ----------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_folder_is_read_whatever_its_encodings(tmp_path: Path) -> None:
    """Nine old e-texts in Latin-1 and one in UTF-8: all are read, as the models work on bytes."""
    latin = {f"{i}.txt": f"Chapitre {i}. L'été où le café était fermé. ".encode("latin-1") * 9 for i in range(9)}
    files = latin | {"9.txt": "The tenth text says naïve. ".encode() * 9}
    assert sorted(text_of(fill(tmp_path / "mixed", files))) == sorted(b"".join(files.values()))
    assert f"10 files read, {sum(map(len, files.values())):,} bytes" in note_of(tmp_path / "mixed")
    assert sorted(text_of(fill(tmp_path / "only", latin))) == sorted(b"".join(latin.values()))


@pytest.mark.slow
@given(st.sets(st.text("abcxyz/", min_size=1, max_size=6).filter(lambda name: "//" not in f"/{name}/"), min_size=2))
def test_a_folder_is_read_in_the_order_of_its_names_hashes(names: set[str]) -> None:
    """As the standard library is, so that the last tenth is a mixture and no folder of its own."""
    members = [file_lists.FileEntry(Path("/root", name), name) for name in names]
    order = [one.name for one in sorted(members, key=file_lists.shuffle_key)]
    assert order == sorted(names, key=lambda name: hashlib.blake2b(name.encode(), digest_size=16).hexdigest())


@pytest.mark.slow
def test_files_of_one_folder_are_spread_over_both_parts(tmp_path: Path) -> None:
    fill(tmp_path, {f"{folder}/{i:02}.txt": folder.encode() * 100 for folder in "ab" for i in range(50)})
    corpus = read_corpus(f"file:{tmp_path}")
    shares = [float((part == ord("a")).double().mean()) for part in (corpus.training, corpus.validation)]
    assert all(0.2 < share < 0.8 for share in shares)
    copy = fill(tmp_path / "elsewhere", {path.relative_to(tmp_path).as_posix(): path.read_bytes()
                                         for path in sorted(tmp_path.rglob("*.txt"), reverse=True)})  # fmt: skip
    assert read_corpus(f"file:{copy}").sha256 == corpus.sha256


def test_what_a_folder_leaves_out_is_said_with_the_reason(tmp_path: Path) -> None:
    fill(
        tmp_path,
        {
            "a/z.md": b"first " * 50,
            "b.txt": b"second" * 50,
            "empty.txt": b"",
            ".git/config": b"hidden",
            ".hidden": b"hidden",
            "c.txt": "in UTF-16".encode("utf-16"),
            "d.data": b"nul\0",
            "e.gz": gzip.compress(b"text"),
            "f.gz": gzip.compress(b"text"),
            "g.gz": gzip.compress(b"text"),
            "h.pkl": pickle.dumps([1]),
        },
    )
    os.mkfifo(tmp_path / "pipe")
    (tmp_path / "loop").symlink_to("loop")
    (tmp_path / "circle").symlink_to(tmp_path)
    (tmp_path / "linked.txt").symlink_to("b.txt")
    assert sorted(text_of(tmp_path)) == sorted(b"first secondsecond" * 50)
    note = note_of(tmp_path)
    assert f"'file:{tmp_path}'" in note
    assert "4 files read, 900 bytes" in note
    assert set(note.split("left out: ")[1].split("; ")) == {
        "hidden: 2 (.git, .hidden)",
        "symlinks to folders: 1 (circle)",
        "not regular files: 1 (pipe)",
        f"unreadable: {os.strerror(40)}: 1 (loop)",
        "in UTF-16 or UTF-32: 1 (c.txt)",
        "with NUL bytes: 1 (d.data)",
        "compressed by gzip: 3 (e.gz, f.gz, ...)",
        "a pickle: 1 (h.pkl)",
    }


def test_files_that_may_not_be_read_are_left_out_and_told(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    fill(tmp_path, {"a.txt": b"text", "b.txt": b"secret"})
    real = np.fromfile

    def fromfile(path: Path, *arguments: object) -> object:
        if path.name == "b.txt":
            raise PermissionError(13, "Permission denied")
        return real(path, *arguments)  # type: ignore[call-overload]

    monkeypatch.setattr(np, "fromfile", fromfile)
    assert text_of(tmp_path) == b"text"
    assert "Permission denied: 1 (b.txt)" in note_of(tmp_path)
    with pytest.raises(InputError, match=r"b\.txt'.*Permission denied"):
        read_corpus(f"file:{tmp_path}/b.txt")


@pytest.mark.parametrize(
    ("files", "format", "message"),
    [
        ({"a.txt": "one".encode("utf-16")}, "auto", r"UTF-32: 1 \(a\.txt\).*format: utf-16"),
        ({"a.gz": gzip.compress(b"x"), "b.gz": gzip.compress(b"y")}, "text", r"2 \(a\.gz, b\.gz\).*format: gzip"),
        ({".a": b"one"}, "auto", r"workload\.format auto.*hidden: 1 \(\.a\)"),
        ({"a": b"caf\xe9"}, "utf-8", "left out: not in utf-8"),
    ],
)
def test_a_folder_of_which_nothing_is_left_says_why(
    tmp_path: Path, files: dict[str, bytes], format: str, message: str
) -> None:
    with pytest.raises(InputError, match=message):
        read_corpus(f"file:{fill(tmp_path, files)}", format)


def test_a_format_is_that_of_all_files_of_a_folder(tmp_path: Path) -> None:
    fill(tmp_path, {"a": gzip.compress(b"one"), "b": gzip.compress(b"two"), "c": b"odd", "d": "four".encode("utf-16")})
    (tmp_path / "e").write_bytes(b"other")
    assert sorted(text_of(tmp_path, "gzip")) == sorted(b"onetwo")
    assert re.search(r"not compressed[^;]*: 3 \(c, d,", note_of(tmp_path, "gzip"))
    assert text_of(tmp_path, "utf-16") == b"four"
    assert re.search(r"gzip: 2 \(a, b\).*mark: 2 \(c, e\)", note_of(tmp_path, "utf-16"))
    assert len(text_of(tmp_path, "bytes")) == sum(path.stat().st_size for path in tmp_path.iterdir())


@pytest.mark.slow
def test_a_pattern_means_the_files_that_fit(tmp_path: Path) -> None:
    fill(tmp_path, {"a/one.txt": b"one", "b/two.txt": b"two", "b/three.md": b"three"})
    assert sorted(text_of(f"{tmp_path}/*/*.txt")) == sorted(b"onetwo")
    assert sorted(text_of(f"{tmp_path}/**/*")) == sorted(b"onetwothree")
    assert read_corpus(f"file:{tmp_path}/**/*").sha256 == read_corpus(f"file:{tmp_path}").sha256
    with pytest.raises(InputError, match="no such file or folder"):
        read_corpus(f"file:{tmp_path}/*.txt")
    # a name is a name before it is a pattern
    assert text_of(fill(tmp_path, {"[a].txt": b"four"}) / "[a].txt") == b"four"


def test_names_of_bytes_that_are_no_text_are_no_trouble(tmp_path: Path) -> None:
    folder = os.fsencode(tmp_path)
    for name in (b"caf\xe9.txt", b"caf\xe8.gz"):
        with open(os.path.join(folder, name), "wb") as file:
            file.write(b"text" * 10 if name.endswith(b"t") else gzip.compress(b"text"))
    assert text_of(tmp_path) == b"text" * 10
    assert "compressed by gzip: 1 (caf\ufffd.gz)" in note_of(tmp_path)


# -- parts that files say by their names ------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("name", ["{}.txt", "wiki.{}.tokens", "TinyStories-{}.txt", "{}/0.txt"])
def test_files_that_all_say_their_part_are_the_parts(tmp_path: Path, name: str) -> None:
    fill(tmp_path, {name.format(part): part.encode() for part in ("train", "valid", "test")})
    corpus = read_corpus(f"file:{tmp_path}")
    assert bytes(corpus.training.tolist()) == b"train"
    assert bytes(corpus.validation.tolist()) == b"valid"
    (note,) = corpus.notes
    assert re.search(r"2 files.* 10 bytes.* 5 .*training.* 5 .*validation", note)
    assert f"test split: 1 ({name.format('test')})" in note


PARTS = {"train": b"a" * 500, "valid": b"b" * 300, "test": b"c" * 200}


@pytest.mark.slow
@pytest.mark.parametrize(
    "names",
    [
        ("ptb.train.txt", "ptb.valid.txt", "ptb.test.txt"),
        ("wikiTrain.txt", "wikiValid.txt", "wikiTest.txt"),
        ("TRAIN.TXT", "DEV.TXT", "TEST.TXT"),
        ("news_train_001.txt", "news_eval_002.txt", "news_test_003.txt"),
        ("train/test_case.txt", "dev/train_case.txt", "test/0.txt"),
        ("train_data/train.txt", "train_data/heldout.txt", "train_data/test.txt"),
        ("trainval.txt", "validation.txt", "test.txt"),
        ("wiki.txt", "wiki.valid.txt", "wiki.test.txt"),
        ("novels.txt", "plain_development.txt", "plain_test.txt"),
    ],
)
@pytest.mark.parametrize("beside", [(), ("README",), ("README.txt", "vocab.json", "prepare.py"), ("my-vocab-2.txt",)])
def test_what_lies_beside_the_parts_does_not_mix_them(
    tmp_path: Path, names: tuple[str, ...], beside: tuple[str, ...]
) -> None:
    if names[0] == "trainval.txt":  # both, which is to train on where only the test is apart
        names = ("trainval.txt", "", "test.txt")
    fill(tmp_path, {name: data for name, data in zip(names, PARTS.values(), strict=True) if name})
    fill(tmp_path, dict.fromkeys(beside, b"about"))
    corpus = read_corpus(f"file:{tmp_path}")
    assert set(corpus.training.tolist()) == {ord("a")}
    assert set(corpus.validation.tolist()) == {ord("b" if names[1] else "a")}
    (note,) = corpus.notes
    assert f"test split: 1 ({names[2]})" in note
    assert ("not in any split" in note) == bool(beside)


def test_a_file_called_validation_is_never_trained_on(tmp_path: Path) -> None:
    corpus = read_corpus(f"file:{fill(tmp_path, {'input.txt': b'a' * 500, 'val.txt': b'b' * 90})}")
    assert (set(corpus.training.tolist()), set(corpus.validation.tolist())) == ({ord("a")}, {ord("b")})


def test_files_that_may_be_parts_or_not_have_to_be_told(tmp_path: Path) -> None:
    fill(tmp_path, {f"{part}.txt": data for part, data in PARTS.items()} | {"more.txt": b"d" * 100, "README": b"about"})
    with pytest.raises(InputError, match=r"no split \(more\.txt\).*workload\.parts: named.*parts: joined"):
        read_corpus(f"file:{tmp_path}")
    named = read_corpus(f"file:{tmp_path}", parts="named")
    assert (len(named.training), len(named.validation)) == (500, 300)
    joined = read_corpus(f"file:{tmp_path}", parts="joined")
    assert len(joined.tokens) == 1_105
    assert len(joined.validation) == 110
    assert named.sha256 != joined.sha256


@pytest.mark.parametrize(
    "names",
    [
        ("night_train.txt", "valid_reasons.txt", "emma.txt"),
        ("train.py", "eval.py", "model.py", "README.md"),
        ("train.md", "test.md", "install.md"),
        ("train.txt", "README.md"),
        ("train_0.txt", "train_1.txt"),
    ],
)
def test_words_that_happen_to_be_in_names_are_no_parts(tmp_path: Path, names: tuple[str, ...]) -> None:
    corpus = read_corpus(f"file:{fill(tmp_path, dict.fromkeys(names, b'x' * 50))}")
    assert len(corpus.validation) == len(names) * 5
    with pytest.raises(InputError, match=r"workload\.parts: named.*parts: auto"):
        read_corpus(f"file:{tmp_path}", parts="named")


# -- data that is no text as it is -------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "data", "format"),
    [
        ("tokens.bin", UINT16, "uint16"),
        ("part-0-00000.npy", UINT16, "uint16"),
        ("corpus.dat", UINT16, "uint16"),
        ("val.bin", UINT16[:80], "uint16"),
        ("wiki.txt.gz", gzip.compress(np.random.default_rng(0).bytes(3_000)), "gzip"),
        ("wiki.txt", ENGLISH.decode().encode("utf-16"), "utf-16"),
    ],
)
def test_what_describes_the_data_is_not_trained_on_in_their_place(
    tmp_path: Path, name: str, data: bytes, format: str
) -> None:
    fill(tmp_path, {name: data, "prepare.py": b"import tiktoken\n" * 20})
    with pytest.raises(InputError, match=rf"non-text.*{name}.*{format}.*workload\.format: text"):
        read_corpus(f"file:{tmp_path}")
    assert text_of(tmp_path, "text") == b"import tiktoken\n" * 20


# -- encodings that take any bytes -------------------------------------------------------------------------------------

RUSSIAN = "Скажи-ка, дядя, ведь не даром Москва, спалённая пожаром\n" * 9


@pytest.mark.parametrize(
    ("data", "format", "message"),
    [
        (ENGLISH, "utf-16", r"UTF-16 byte order.*format: utf-16-le or utf-16-be"),
        (RUSSIAN.encode("utf-16-be"), "UTF_16", "UTF-16 byte order"),
        (RUSSIAN.encode("utf-32-be"), "utf-32", "UTF-32 byte order"),
        (ENGLISH, "utf-16-le", "in UTF-8.; expected workload.format: text"),
        (RUSSIAN.encode("utf-16-be"), "utf-16-le", "utf-16-le but in utf-16-be"),
        (RUSSIAN.encode("utf-16-le"), "utf-16-be", "utf-16-be but in utf-16-le"),
        (RUSSIAN.encode(), "latin-1", "in UTF-8.; expected workload.format: text"),
        (RUSSIAN.encode(), "koi8-r", "in UTF-8"),
    ],
)
def test_an_encoding_that_takes_any_bytes_is_held_against_them(
    tmp_path: Path, data: bytes, format: str, message: str
) -> None:
    (tmp_path / "text").write_bytes(data)
    with pytest.raises(InputError, match=message):
        read_corpus(f"file:{tmp_path}/text", format)
