"""The tokenizer's boundary tokens separate the rows and files of a corpus."""

import json

import numpy as np
import pytest

from simdist._src.models import hugging_face
from simdist._src.models.data import documents
from simdist._src.models.data.corpus import tokenize_corpus
from simdist._src.models.data.corpus_loading import load_corpus
from simdist._src.models.data.records import load_records

tokenizers = pytest.importorskip("tokenizers")
transformers = pytest.importorskip("transformers")

SYMBOLS = ["?", "<", ">", "\n", *"abcdef"]


def make_tokenizer(template="$A", **special):
    """Return a tokenizer whose tokens are the characters in ``SYMBOLS``."""
    backend = tokenizers.Tokenizer(tokenizers.models.BPE({symbol: i for i, symbol in enumerate(SYMBOLS)}, []))
    backend.post_processor = tokenizers.processors.TemplateProcessing(template, special_tokens=[("<", 1), (">", 2)])
    return transformers.PreTrainedTokenizerFast(tokenizer_object=backend, **special)


def spell(tokens):
    return "".join(SYMBOLS[token] for token in tokens)


@pytest.mark.parametrize(
    ("template", "special", "expected"),
    [
        pytest.param("$A", {"bos_token": ">", "eos_token": ">"}, ">", id="gpt2"),
        pytest.param("> $A", {"bos_token": ">", "eos_token": ">"}, ">", id="opt"),
        pytest.param("< $A", {"bos_token": "<", "eos_token": ">"}, "><", id="llama"),
        pytest.param("$A", {"bos_token": "<", "eos_token": ">"}, ">", id="unused start"),
        pytest.param("< $A >", {"cls_token": "<", "sep_token": ">"}, "><", id="bert"),
        pytest.param("$A", {"bos_token": "<"}, "<", id="no end"),
        pytest.param("$A", {}, "", id="none"),
    ],
)
def test_boundary_tokens(template, special, expected):
    assert spell(documents.find_boundary_tokens(make_tokenizer(template, **special))) == expected


@pytest.mark.parametrize(
    ("special", "separates", "training", "validation", "shard"),
    [
        ({"eos_token": ">"}, True, "abcabca>b\n>c>d", "e>f", "bca>b\n>d"),
        ({"eos_token": ">"}, False, "abcabca\nb\n\n\nc>\nd\n", "e\nf\n", "bca\nb\nd\n"),
        ({}, True, "abcabca\nb\n\n\nc>\nd\n", "e\nf\n", "bca\nb\nd\n"),
    ],
)
def test_rows_are_separated(tmp_path, monkeypatch, special, separates, training, validation, shard):
    monkeypatch.setattr(hugging_face, "open_tokenizer", lambda *_: make_tokenizer(**special))
    monkeypatch.setattr(documents, "CHUNK_CHARS", 3)
    for name, rows in (("train", ["abcabca", "b\n", "", None, "\n", "c>", "d"]), ("val", ["e", "f"])):
        (tmp_path / f"{name}.jsonl").write_text("\n".join(json.dumps({"text": row}) for row in rows))
    text = load_corpus(f"file:{tmp_path}", validation=f"file:{tmp_path}")
    corpus = tokenize_corpus(text, *hugging_face.load_tokenizer("mine", "main", separates))
    assert spell(corpus.training.tokens.numpy()) == training
    assert spell(corpus.validation.tokens.numpy()) == validation
    assert spell(corpus.origin[1](np.array([[4, 10], [15, 17]]))) == shard


def test_files_are_separated_in_both_splits(tmp_path, monkeypatch):
    monkeypatch.setattr(hugging_face, "open_tokenizer", lambda *_: make_tokenizer(eos_token=">"))
    for letter in "abc":
        (tmp_path / f"{letter}.txt").write_text(letter * 20)
    corpus = tokenize_corpus(load_corpus(f"file:{tmp_path}"), *hugging_face.load_tokenizer("mine", "main", True))
    assert sorted(spell(corpus.training.tokens.numpy()).split(">")) == [letter * 18 for letter in "abc"]
    assert sorted(spell(corpus.validation.tokens.numpy()).split(">")) == ["aa", "bb", "cc"]


def test_records_take_their_validation_files_by_name(tmp_path):
    for index, name in enumerate(["a", "b", "c"]):
        (tmp_path / f"{name}.jsonl").write_text(json.dumps({"input_ids": [index, index]}))
    records = load_records(f"file:{tmp_path}", "auto", "auto", "text", validation=f"file:{tmp_path}/b.jsonl")
    assert [[record.example[0][0] for record in split] for split in records[:2]] == [[0, 2], [1]]
