"""Token files written by nanoGPT, llm.c, modded-nanogpt, OLMo and NumPy, and errors for invalid ones."""

from __future__ import annotations

import hashlib
import re
import struct
import tempfile
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from simdist.errors import InputError
from tests.models.corpora import read_corpus

TOKENS = (np.arange(2_000, dtype=np.int64) * 7919) % 50_257


def shard(
    tokens: Any, magic: int = 20240520, version: int = 1, dtype: str = "<u2", announced: int | None = None
) -> bytes:
    """As ``write_datafile`` of karpathy/llm.c, dev/data/data_common.py: 256 int32, then the tokens."""
    header = np.zeros(256, "<i4")
    header[:3] = magic, version, len(tokens) if announced is None else announced
    return header.tobytes() + np.asarray(tokens).astype(dtype).tobytes()


def packed(tokens: Any, code: int = 8, dtype: str = "<u2") -> bytes:
    """As ``PackedDatasetBuilder`` of jzhang38/TinyLlama: a version, a dtype and the count, then the tokens."""
    return b"LITPKDS" + struct.pack("<QBQ", 1, code, len(tokens)) + np.asarray(tokens).astype(dtype).tobytes()


def npy(path: Path, tokens: Any) -> None:
    with path.open("wb") as file:
        np.save(file, tokens)


def tokens_of(path: Path | str, format: str = "auto") -> list[int]:
    tokens: list[int] = read_corpus(f"file:{path}", format).tokens.long().tolist()
    return tokens


# -- one file ---------------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize(
    ("data", "format"),
    [
        (TOKENS.astype("<u2").tobytes(), "uint16"),
        (TOKENS.astype("<u4").tobytes(), "uint32"),
        (TOKENS.astype("<i4").tobytes(), "int32"),
        (TOKENS.astype("<i8").tobytes(), "int64"),
        (shard(TOKENS), "auto"),
        (shard(TOKENS), "tokens"),
        (packed(TOKENS), "auto"),
        (packed(TOKENS, 4, "<i4"), "auto"),
        (shard(TOKENS, 20240801, 7, "<u4"), "auto"),
    ],
)
def test_tokens_are_those_that_were_written(tmp_path: Path, data: bytes, format: str) -> None:
    (tmp_path / "train.bin").write_bytes(data)
    corpus = read_corpus(f"file:{tmp_path}/train.bin", format)
    assert corpus.tokens.long().tolist() == TOKENS.tolist()
    assert len(corpus.validation) == 200
    assert (corpus.unit, corpus.max_token) == ("tokens", TOKENS.max())


@pytest.mark.slow
@pytest.mark.parametrize("dtype", ["u1", "i1", "i2", "<u2", ">u2", "<u4", "i4", "<i8", ">i8", "u8"])
@pytest.mark.parametrize("name", ["tokens.npy", "tokens.bin", "tokens"])
def test_arrays_of_all_integers_are_read_under_any_name(tmp_path: Path, dtype: str, name: str) -> None:
    tokens = np.arange(120).astype(dtype)
    npy(tmp_path / name, tokens)
    assert tokens_of(tmp_path / name) == tokens.tolist()
    assert tokens_of(tmp_path / name, "tokens") == tokens.tolist()


@pytest.mark.slow
@given(st.lists(st.integers(0, 2**24 - 1), min_size=1, max_size=40))
def test_the_hash_is_that_of_the_numbers_as_they_are_stored(tokens: list[int]) -> None:
    stored = np.array(tokens, "<u4")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("simdist._src.models.data.corpus_digest._CHUNK", 7)
        with tempfile.TemporaryDirectory() as folder:
            Path(folder, "train.bin").write_bytes(stored.tobytes())
            corpus = read_corpus(f"file:{folder}/train.bin", "uint32")
    assert corpus.sha256 == hashlib.sha256(stored.tobytes()).hexdigest()
    assert corpus.max_token == max(tokens)


@pytest.mark.parametrize(
    ("data", "format", "message"),
    [
        (shard(TOKENS)[:-2], "auto", "2,000 tokens.*uint16.*3,998 bytes.*4,000.*truncated"),
        (shard(TOKENS)[:500], "auto", r"2,000 tokens.*uint16.* 0 bytes"),
        (shard(TOKENS) + b"\0\0", "auto", "with 4,002 bytes after it"),
        (shard(TOKENS, dtype="<u4"), "auto", r"8,000 bytes.*expected 4,000"),
        (shard(TOKENS, version=2), "auto", r"version 2.*version 1"),
        (shard(TOKENS, magic=20240522), "auto", r"train\.bin.*multiple-choice"),
        (shard(TOKENS), "uint16", r"'uint16'.*llm\.c.*format: tokens"),
        (packed(TOKENS), "uint16", r"TinyLlama.*format: tokens"),
        (packed(TOKENS)[:-2], "auto", "2,000 tokens.*3,998 bytes"),
        (packed(TOKENS)[:9], "auto", "version 1 and dtype 0"),
        (shard(TOKENS), "text", r"\(a token file\)"),
        (TOKENS.astype("<u2").tobytes()[:-1], "uint16", r"3,999 bytes.*uint16"),
        (TOKENS.astype("<u2").tobytes()[:-2], "uint32", r"3,998 bytes.*uint32"),
        (TOKENS.astype("<u4").tobytes(), "uint16", r"format 'uint16'.*format: uint32"),
        ((TOKENS - 5).astype("<i4").tobytes(), "int32", r"token -5.*non-negative"),
        (b"", "uint16", "which is empty"),
        (b"plain text", "tokens", r"format tokens.*no token header"),
    ],
)
def test_what_holds_no_such_tokens_is_refused_by_its_real_reason(
    tmp_path: Path, data: bytes, format: str, message: str
) -> None:
    (tmp_path / "train.bin").write_bytes(data)
    with pytest.raises(InputError, match=message):
        read_corpus(f"file:{tmp_path}/train.bin", format)


LLAMA = TOKENS * 2 + 28_000  # as of a vocabulary of 128,256


@pytest.mark.parametrize(
    ("data", "instead"),
    [
        (TOKENS.astype("<i8"), "int64"),
        (TOKENS.astype("<u4"), "uint32"),
        (LLAMA.astype("<u4"), "uint32"),
        (LLAMA.astype("<i8"), "int64"),
        (TOKENS.astype("<i8") % 4, "int64"),
        (TOKENS.astype("<u4") % 65, "uint32"),
        (TOKENS.astype("<f4"), r"integers.*tofile\(new_path\)"),
        (TOKENS.astype("u1") % 65, "bytes"),
        (np.frombuffer(b"all work and no play makes a dull boy. " * 20, "u1"), "text"),
    ],
)
@pytest.mark.parametrize("said", ["uint16", "uint32", "int64"])
def test_numbers_of_another_kind_are_told_by_their_bytes(tmp_path: Path, data: Any, instead: str, said: str) -> None:
    """Read by the wrong width most of them are zeros, which every vocabulary has."""
    for name in ("train.bin", "val.bin"):
        data.tofile(tmp_path / name)
    for path in (tmp_path / "train.bin", tmp_path):
        if said == instead:
            assert read_corpus(f"file:{path}", said).max_token == data.max()
            continue
        with pytest.raises(InputError, match=rf"got workload\.format '{said}'.*; expected .*{instead}"):
            read_corpus(f"file:{path}", said)


@pytest.mark.slow
@pytest.mark.cover("pairs")
@pytest.mark.parametrize("below", [2, 4, 65, 300, 50_257, 65_536])
@pytest.mark.parametrize("count", [1, 8, 1_000, 100_000])
@pytest.mark.parametrize("format", ["uint16", "uint32", "int64"])
def test_tokens_of_any_vocabulary_are_what_they_are_said_to_be(
    tmp_path: Path, below: int, count: int, format: str
) -> None:
    drawn = np.random.default_rng(below)
    for tokens in (drawn.integers(0, below, count), np.minimum(drawn.geometric(min(1, 20 / below), count), below) - 1):
        tokens.astype(format).tofile(tmp_path / "train.bin")
        assert tokens_of(tmp_path / "train.bin", format) == tokens.tolist()


@pytest.mark.parametrize(("lowest", "stop"), [(22_256, 65_536), (65_000, 65_536), (32_000, 32_100), (256, 300)])
def test_high_token_ids_are_read_as_declared(tmp_path: Path, lowest: int, stop: int) -> None:
    tokens = np.random.default_rng(0).integers(lowest, stop, 5_000)
    tokens.astype("<u2").tofile(tmp_path / "train.bin")
    assert tokens_of(tmp_path / "train.bin", "uint16") == tokens.tolist()


def test_raw_tokens_are_recognized_without_reading_them_all(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("simdist._src.models.data.text_files._CHUNK", 1_000)
    monkeypatch.setattr("simdist._src.models.data.text_files.check_memory", None)
    TOKENS[1:].astype("<u2").tofile(tmp_path / "train.bin")
    with pytest.raises(InputError, match=r"NUL bytes.*format: uint16"):
        read_corpus(f"file:{tmp_path}/train.bin")


def test_arrays_of_another_kind_are_refused(tmp_path: Path) -> None:
    for array, got in ((np.zeros(4), r"float64 of shape \(4,\)"), (np.zeros((2, 2), int), r"int64 of shape \(2, 2\)")):
        npy(tmp_path / "tokens.npy", array)
        with pytest.raises(InputError, match=f"{got}.*one-dimensional"):
            read_corpus(f"file:{tmp_path}/tokens.npy")
    npy(tmp_path / "tokens.npy", np.arange(100))
    whole = (tmp_path / "tokens.npy").read_bytes()
    (tmp_path / "tokens.npy").write_bytes(whole[:-8])
    with pytest.raises(InputError, match=r"tokens\.npy.*truncated"):
        read_corpus(f"file:{tmp_path}/tokens.npy")
    npy(tmp_path / "tokens.npy", np.array([None, {}], object))
    with pytest.raises(InputError, match=r"tokens\.npy.*not a numeric"):
        read_corpus(f"file:{tmp_path}/tokens.npy")
    npy(tmp_path / "tokens.npy", np.arange(0))
    with pytest.raises(InputError, match="which is empty"):
        read_corpus(f"file:{tmp_path}/tokens.npy")
    npy(tmp_path / "tokens.npy", np.arange(9))
    with pytest.raises(InputError, match=r"'int64'.*NumPy.*format: tokens"):
        read_corpus(f"file:{tmp_path}/tokens.npy", "int64")


def test_raw_numbers_that_are_called_npy_are_told(tmp_path: Path) -> None:
    """OLMo and Dolma name files of raw uint16 so."""
    TOKENS.astype("<u2").tofile(tmp_path / "part-0.npy")
    with pytest.raises(InputError, match=r"part-0\.npy.*not a NumPy.*format: uint16 or uint32"):
        read_corpus(f"file:{tmp_path}/part-0.npy")
    (tmp_path / "part-0.csv.gz").write_bytes(b"\x1f\x8b\x08")
    with pytest.raises(InputError, match=r"expected workload\.format: uint16"):
        read_corpus(f"file:{tmp_path}")
    assert tokens_of(tmp_path / "part-0.npy", "uint16") == TOKENS.tolist()
    assert tokens_of(tmp_path, "uint16") == TOKENS.tolist()


# -- several files ----------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_shards_are_joined_by_name(tmp_path: Path) -> None:
    for number, part in reversed(list(enumerate(np.split(TOKENS, 4)))):
        (tmp_path / f"fineweb_{number:06}.bin").write_bytes(shard(part))
    for path in (tmp_path, f"{tmp_path}/fineweb_*.bin", f"{tmp_path}/*"):
        corpus = read_corpus(f"file:{path}")
        assert corpus.tokens.long().tolist() == TOKENS.tolist()
        assert corpus.validation.long().tolist() == TOKENS.reshape(4, -1)[:, 450:].ravel().tolist()
    (note,) = corpus.notes
    assert f"'file:{path}'" in note
    assert note.endswith("4 files read, 2,000 tokens")


@pytest.mark.parametrize(
    ("names", "write", "format"),
    [
        (("train.bin", "val.bin"), lambda tokens: tokens.astype("<u2").tobytes(), "uint16"),
        (("fineweb_train_000001.bin", "fineweb_val_000000.bin"), shard, "auto"),
        (("tiny_shakespeare_train.bin", "tiny_shakespeare_val.bin"), shard, "tokens"),
    ],
)
def test_the_validation_part_is_the_file_that_is_so_called(
    tmp_path: Path, names: tuple[str, str], write: Any, format: str
) -> None:
    """nanoGPT, llm.c and modded-nanogpt keep them apart."""
    for name, tokens in zip(names, (TOKENS, TOKENS[::-1][:50]), strict=True):
        (tmp_path / name).write_bytes(write(tokens))
    corpus = read_corpus(f"file:{tmp_path}", format)
    assert corpus.training.long().tolist() == TOKENS.tolist()
    assert corpus.validation.long().tolist() == TOKENS[::-1][:50].tolist()
    both = b"".join(np.ascontiguousarray(part).astype("<u2").tobytes() for part in (TOKENS, TOKENS[::-1][:50]))
    assert corpus.sha256 == hashlib.sha256(len(TOKENS).to_bytes(8, "little") + both).hexdigest()
    assert re.search(r"2,000 .*training.* 50 .*validation", corpus.notes[0])
    alone = read_corpus(f"file:{tmp_path}/{names[0]}", format)
    assert len(alone.training) == 1_800
    (note,) = alone.notes
    assert f"'file:{tmp_path}/{names[0]}'" in note
    assert re.search(rf"{re.escape(names[1])} .*not read", note)


def test_a_folder_of_nanogpt_as_its_script_leaves_it(tmp_path: Path) -> None:
    """Tokens without header, beside the text that they are of: which of them is meant has to be said."""
    characters = "all work and no play makes a dull boy. " * 20
    table = {character: number for number, character in enumerate(sorted(set(characters)))}
    ids = np.array([table[character] for character in characters], np.uint16)
    ids[:700].tofile(tmp_path / "train.bin")
    ids[700:].tofile(tmp_path / "val.bin")
    (tmp_path / "input.txt").write_text(characters)
    (tmp_path / "prepare.py").write_text("import numpy\n")
    (tmp_path / "meta.pkl").write_bytes(b"\x80\x04\x95}.")
    with pytest.raises(InputError, match=r"non-text.*train\.bin, val\.bin.*format: uint16.*format: text"):
        read_corpus(f"file:{tmp_path}")
    corpus = read_corpus(f"file:{tmp_path}", "uint16")
    assert corpus.training.tolist() == ids[:700].tolist()
    assert ".ds: 3 (input.txt, meta.pkl, ...)" in corpus.notes[0]
    texts = read_corpus(f"file:{tmp_path}", "text")
    assert len(texts.tokens) == len(characters) + 13
    assert "NUL bytes: 2 (train.bin, val.bin)" in texts.notes[0]


def test_the_offsets_in_a_chunk_of_litdata_are_not_tokens(tmp_path: Path) -> None:
    offsets = 16 + 4 * np.array([0, 700, 2_000])
    np.concatenate([[2], offsets, TOKENS]).astype("<i4").tofile(tmp_path / "chunk-0-0.bin")
    with pytest.raises(InputError, match="serialized samples"):
        tokens_of(tmp_path, "int32")
    (tmp_path / "index.json").write_text('{"config": {"item_loader": "TokensLoader"}}')
    assert tokens_of(tmp_path, "int32") == TOKENS.tolist()


def test_raw_tokens_beside_their_larger_text_are_not_passed_over(tmp_path: Path) -> None:
    """llama2.c writes ``data00.bin`` beside ``data00.json``, and llm-baselines a NumPy file of lengths."""
    TOKENS.astype("<u2").tofile(tmp_path / "data00.bin")
    (tmp_path / "data00.txt").write_text("a story " * 5_000)
    with pytest.raises(InputError, match=r"data00\.bin.*format: uint16"):
        tokens_of(tmp_path)
    assert read_corpus(f"file:{tmp_path}", families="all").unit == "bytes"
    npy(tmp_path / "data00.len", np.arange(9))
    assert tokens_of(tmp_path, "uint16") == TOKENS.tolist()


def test_a_pattern_takes_raw_tokens_of_any_name(tmp_path: Path) -> None:
    for number, part in enumerate(np.split(TOKENS, 2)):
        part.astype("<u2").tofile(tmp_path / f"part{number}.tokens")
    assert tokens_of(f"{tmp_path}/*.tokens", "uint16") == TOKENS.tolist()
    with pytest.raises(InputError, match=r"format uint16.*\.npy or \.ds: 2.*a pattern"):
        read_corpus(f"file:{tmp_path}", "uint16")


def test_texts_and_tokens_in_one_folder_are_never_mixed(tmp_path: Path) -> None:
    (tmp_path / "README.md").write_text("fine")
    (tmp_path / "_SUCCESS").touch()
    (tmp_path / "tokenizer.bin").write_bytes(b"\0\1")
    (tmp_path / "a.bin").write_bytes(shard(TOKENS))
    assert tokens_of(tmp_path) == TOKENS.tolist()
    (tmp_path / "story.txt").write_text("fine")
    with pytest.raises(InputError, match=r"story\.txt.*a\.bin.*format: tokens, text"):
        read_corpus(f"file:{tmp_path}")
    assert tokens_of(tmp_path, "tokens") == TOKENS.tolist()
    assert bytes(tokens_of(tmp_path, "text")) == b"finefine"


def test_shards_that_do_not_fit_together_or_are_torn_are_refused(tmp_path: Path) -> None:
    (tmp_path / "0.bin").write_bytes(shard(TOKENS))
    (tmp_path / "1.bin").write_bytes(shard(TOKENS, 20240801, 7, "<u4"))
    with pytest.raises(InputError, match=r"uint16 in 0\.bin.*uint32 in 1\.bin"):
        read_corpus(f"file:{tmp_path}")
    (tmp_path / "1.bin").write_bytes(shard(TOKENS)[:-4])
    with pytest.raises(InputError, match=r"1\.bin.*truncated"):
        read_corpus(f"file:{tmp_path}")


def test_a_folder_without_tokens_says_so(tmp_path: Path) -> None:
    (tmp_path / "a.txt").write_text("text")
    with pytest.raises(InputError, match=r"format tokens.*header: 1 \(a\.txt\)"):
        read_corpus(f"file:{tmp_path}", "tokens")
