"""Write the token files, rows of text and tokenizer that ``CORPUS_RUNS`` of ``make_interrupted.py`` train on.

python tests/compat/make_corpora.py build/fixtures/COMMIT
"""

import json
import sys
from pathlib import Path

import numpy as np

CORPORA = "corpora"
VOCABULARY = 32
SHARDS = {"web_val_000000.bin": 300, "web_train_000001.bin": 400, "web_train_000002.bin": 250}
RAW_FILES = {"books.bin": 400, "code.bin": 300, "news.bin": 350, "wiki.bin": 200}
SPECIAL_TOKENS = {"unk_token": "<unk>", "bos_token": "<s>", "eos_token": "</s>"}


def write_tokenizer(folder, words):
    """Write a tokenizer of whole words that, like Llama's, starts each sequence with a special token."""
    from tokenizers import Tokenizer, models, pre_tokenizers, processors
    from transformers import PreTrainedTokenizerFast

    vocabulary = {word: index for index, word in enumerate([*SPECIAL_TOKENS.values(), *words])}
    tokenizer = Tokenizer(models.WordLevel(vocabulary, unk_token="<unk>"))
    tokenizer.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    tokenizer.post_processor = processors.TemplateProcessing("<s> $A", special_tokens=[("<s>", vocabulary["<s>"])])
    PreTrainedTokenizerFast(tokenizer_object=tokenizer, **SPECIAL_TOKENS).save_pretrained(folder)


def main(fixtures):
    folder = Path(fixtures, CORPORA)
    rng = np.random.default_rng(0)
    for name, files in (("shards", SHARDS), ("raw", RAW_FILES)):
        (folder / name).mkdir(parents=True)
        for file, count in files.items():
            header = np.array([20240520, 1, count, *[0] * 253], "<i4").tobytes() if files is SHARDS else b""
            (folder / name / file).write_bytes(header + rng.integers(VOCABULARY, size=count).astype("<u2").tobytes())
    words = [f"w{index}" for index in range(VOCABULARY - len(SPECIAL_TOKENS))]
    rows = [{"text": " ".join(rng.choice(words, rng.integers(3, 9)))} for _ in range(200)]
    (folder / "rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    write_tokenizer(folder / "tokenizer", words)


if __name__ == "__main__":
    main(sys.argv[1])
