"""The byte-pair tokenizer equals a plain implementation, loses no text, and feeds the decoder."""

from collections import Counter
from itertools import pairwise
from pathlib import Path

import pytest

from simdist._src.models import byte_pairs
from simdist._src.runs.builders import build_task
from simdist.errors import InputError
from tests.runs.recipes import make_scenario

TEXT = Path(byte_pairs.__file__).read_bytes()


@pytest.mark.slow
def test_merges_and_tokens_equal_recounting_after_each_merge():
    words = [word.decode("latin-1") for word in byte_pairs._WORD.findall(TEXT)]
    merges = []
    for token in range(256, 300):
        counts = Counter(pair for word in words for pair in pairwise(word))
        best = min((-count, pair) for pair, count in counts.items())[1]
        words = [word.replace("".join(best), chr(token)) for word in words]
        merges.append(tuple(map(ord, best)))
    assert byte_pairs.learn_merges(TEXT, 44) == merges
    assert byte_pairs.BytePairTokenizer(merges)(TEXT.decode()).tolist() == list(map(ord, "".join(words)))


@pytest.mark.parametrize("text", ["", "größe 日本語\r\n\t\0 12345", " " * 70 + "a" * 70 + "  "])
def test_tokens_spell_the_text(text):
    merges = byte_pairs.learn_merges(TEXT, 100)
    spellings = [bytes([byte]) for byte in range(256)]
    for left, right in merges:
        spellings.append(spellings[left] + spellings[right])
    assert b"".join(spellings[token] for token in byte_pairs.BytePairTokenizer(merges)(text)).decode() == text


def test_decoder_gets_tokens_if_the_corpus_fills_its_vocabulary(tmp_path):
    (tmp_path / "text.txt").write_bytes(TEXT)
    settings = {"workload.corpus": f"file:{tmp_path / 'text.txt'}", "workload.tokenizer": "bpe"}
    assert 256 <= build_task(make_scenario({**settings, "workload.vocabulary": 400})).validation[0][0].max() < 400
    with pytest.raises(InputError, match=r"workload\.vocabulary: got 5000.*at most"):
        build_task(make_scenario({**settings, "workload.vocabulary": 5000}))
