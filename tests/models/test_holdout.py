"""The validation data comes from every source, and token files stay mapped and are hashed once."""

import json
import os
from pathlib import Path

import numpy as np
import pytest

from simdist._src.models.data import corpus_digest, corpus_loading
from simdist._src.models.data.corpus_loading import load_corpus
from simdist._src.models.data.token_sequence import TokenSequence, locate_in_ranges
from tests.models.corpora import read_corpus


@pytest.mark.parametrize("seed", range(5))
def test_a_sequence_of_arrays_equals_their_concatenation(seed):
    rng = np.random.default_rng(seed)
    plain = rng.permutation(100)
    sequence = TokenSequence(np.split(plain, np.sort(rng.integers(0, 101, 3 * seed))))
    positions = rng.integers(0, 90, (7, 1)) + np.arange(10)
    assert sequence.take(positions).tolist() == plain[positions].tolist()
    assert np.concatenate([*sequence.iter_chunks(7)]).tolist() == plain.tolist()
    ranges = np.sort(rng.integers(0, 101, 12)).reshape(-1, 2)
    kept = np.concatenate([np.arange(start, stop) for start, stop in ranges])
    assert sequence.select(ranges).numpy().tolist() == plain[kept].tolist()
    assert locate_in_ranges(np.arange(101), ranges).tolist() == [(kept < offset).sum() for offset in range(101)]


def test_a_file_that_is_ordered_by_source_is_validated_on_each(tmp_path):
    np.save(tmp_path / "blend.npy", np.repeat(np.arange(10), 11_000))
    corpus = read_corpus(f"file:{tmp_path}/blend.npy")
    assert np.bincount(corpus.validation).tolist() == [1100] * 10
    assert np.bincount(corpus.training).tolist() == [9900] * 10
    assert set(read_corpus(f"file:{tmp_path}/blend.npy", holdout="end").validation.tolist()) == {9}


def test_text_sources_of_unequal_size_are_cut_between_characters(tmp_path):
    texts = {"a": "ä" * 30_001, "b": "€" * 101, "c": "😀" * 53}
    for name, text in texts.items():
        (tmp_path / f"{name}.txt").write_text(text)
    corpus = read_corpus(f"file:{tmp_path}")
    training, validation = (bytes(split.tolist()).decode() for split in (corpus.training, corpus.validation))
    for text in texts.values():
        assert validation.count(text[0]) == pytest.approx(len(text) / 10, rel=0.02, abs=1)
        assert training.count(text[0]) + validation.count(text[0]) == len(text)


@pytest.mark.parametrize("as_rows", [True, False])
def test_short_documents_are_held_out_whole(tmp_path, as_rows):
    documents = [f"{index:04}{'x' * (20 + index % 41)}" for index in range(600)]
    if as_rows:
        (tmp_path / "rows.jsonl").write_text("\n".join(json.dumps({"text": text}) for text in documents))
    for index, text in enumerate([] if as_rows else documents):
        (tmp_path / f"{index}.txt").write_text(f"{text}\n")
    corpus = read_corpus(f"file:{tmp_path}")
    training, validation = (bytes(split.tolist()).decode().split() for split in (corpus.training, corpus.validation))
    assert sorted(training + validation) == documents
    assert len("".join(validation)) == pytest.approx(len("".join(documents)) / 10, rel=0.03)
    assert {int(text[:4]) // 150 for text in validation} == {0, 1, 2, 3}


@pytest.fixture
def shards(tmp_path, monkeypatch):
    """A folder of token files that count as large."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr(corpus_loading, "LARGE_BYTES", 100)
    monkeypatch.setattr(corpus_digest, "_CHUNK", 64)
    (tmp_path / "web").mkdir()
    for index in range(3):
        np.save(tmp_path / f"web/{index}.npy", np.arange(200, dtype="<u2") + index)
    return tmp_path / "web"


def test_large_files_are_hashed_again_only_after_a_change(shards, monkeypatch):
    first = load_corpus(f"file:{shards}").digest
    assert first[1:] == (0, 201)
    with monkeypatch.context() as patch:
        patch.setattr(corpus_digest, "compute_digest", None)
        assert load_corpus(f"file:{shards}").digest == first
    file = shards / "1.npy"
    before = file.stat()
    np.load(file, mmap_mode="r+")[100] = 7
    while file.stat().st_ctime_ns == before.st_ctime_ns or file.stat().st_mtime_ns != before.st_mtime_ns:
        os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))
    assert load_corpus(f"file:{shards}").digest.sha256 != first.sha256


def test_large_files_keep_the_hash_of_stored_runs(shards, monkeypatch):
    load_corpus(f"file:{shards}")
    large = load_corpus(f"file:{shards}", holdout="end").digest
    monkeypatch.setattr(corpus_loading, "LARGE_BYTES", 10_000)
    assert load_corpus(f"file:{shards}", holdout="end").digest == large


@pytest.mark.skipif(not Path("/proc/self/maps").exists(), reason="needs Linux's list of mapped files")
def test_shards_are_mapped_and_not_kept_open(shards):
    corpus = load_corpus(f"file:{shards}")
    maps = [line.split() for line in Path("/proc/self/maps").read_text().splitlines() if str(shards) in line]
    mapped = [range(*(int(address, 16) for address in fields[0].split("-"))) for fields in maps]
    for array in (*corpus.training.tokens.arrays, *corpus.validation.tokens.arrays):
        assert any(array.ctypes.data in addresses for addresses in mapped)
    assert not [link for link in Path("/proc/self/fd").iterdir() if link.resolve().parent == shards]
