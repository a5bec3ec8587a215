"""A split is one family of token files. A folder with more is rejected with settings that select each."""

import shlex

import numpy as np
import pytest

from simdist.errors import InputError
from tests.models.corpora import read_corpus
from tests.models.test_corpus_tokens import npy, shard

WRITERS = {
    "raw": lambda path, tokens: path.write_bytes(tokens.astype("<u2").tobytes()),
    "shard": lambda path, tokens: path.write_bytes(shard(tokens)),
    "npy": npy,
    "packed": lambda path, tokens: npy(path, tokens.reshape(2, -1)),
}


def write(folder, files):
    """Write ``{name: kind}``, where file i holds 200 tokens that are 1000 + i, and return that by name."""
    for index, (name, kind) in enumerate(files.items()):
        (folder / name).parent.mkdir(exist_ok=True)
        WRITERS[kind](folder / name, np.full(200, 1000 + index))
    return {name: 1000 + index for index, name in enumerate(files)}


def paste(message, *names):
    """Read the corpus with the options that ``message`` gives for the families that start with ``names``."""
    settings = {}
    for name in names:
        (line,) = (line for line in message.splitlines() if line.startswith(f"  {name} "))
        words = shlex.split(line.partition("): ")[2])
        assert set(words[::2]) == {"--set"}
        settings |= dict(word.removeprefix("workload.").split("=") for word in words[1::2])
    return read_corpus(settings.pop("corpus"), **settings)


LENGTHS = {"train_0.bin": "raw", "val_0.bin": "raw", "train_doc_lens.npy": "npy", "val_doc_lens.npy": "npy"}
BYTE_COUNTS = dict.fromkeys(
    ["web_train_01.bin", "web_train_02.bin", "web_val_00.bin", "web_val_bytes_00.bin", "web_train_01_mask.bin"], "shard"
)
UNPADDED = dict.fromkeys(["a[1] 9.npy", "a[1] 10.npy", "a[1] lengths 9.npy"], "npy")


@pytest.mark.parametrize(
    ("files", "format", "training", "validation"),
    [
        *((LENGTHS, format, ["train_0.bin"], ["val_0.bin"]) for format in ("auto", "tokens", "uint16")),
        (BYTE_COUNTS, "auto", ["web_train_01.bin", "web_train_02.bin"], ["web_val_00.bin"]),
        ({"train.npy": "npy", "val.npy": "npy", "val_bytes.npy": "npy"}, "auto", ["train.npy"], ["val.npy"]),
        ({"tokens.bin": "raw", "offsets.bin": "raw"}, "uint16", ["tokens.bin"], []),
        ({"tokens.npy": "npy", "offsets.bin": "raw"}, "uint16", ["tokens.npy"], []),
        ({"tok512/0.npy": "npy", "tok4096/0.npy": "npy"}, "auto", ["tok512/0.npy"], []),
        (UNPADDED, "auto", ["a[1] 10.npy", "a[1] 9.npy"], []),
    ],
)
def test_the_printed_settings_select_one_family(tmp_path, files, format, training, validation):
    token_of = write(tmp_path, files)
    with pytest.raises(InputError, match="for each split") as caught:
        read_corpus(f"file:{tmp_path}", format)
    message = str(caught.value)
    if "header" not in message:  # the scenario keeps its format
        message = message.replace("): ", f"): --set workload.format={format} ")
    corpus = paste(message, *training[:1], *validation[:1])
    assert set(corpus.training.tolist()) == {token_of[name] for name in training}
    assert set(corpus.validation.tolist()) == {token_of[name] for name in validation or training}


@pytest.mark.parametrize(("name", "kind"), [("data.npy", "packed"), ("data.ds", "raw"), ("config_data.bin", "packed")])
def test_lengths_are_not_read_in_place_of_another_binary_file(tmp_path, name, kind):
    write(tmp_path, {name: kind})
    npy(tmp_path / "lengths.npy", np.arange(20))
    with pytest.raises(InputError, match=rf"(?s)without token headers.*{name}.*lengths\.npy"):
        read_corpus(f"file:{tmp_path}")
    assert read_corpus(f"file:{tmp_path}", families="all").max_token == 19


def test_a_pattern_with_several_families_is_rejected_too(tmp_path):
    write(tmp_path, BYTE_COUNTS)
    with pytest.raises(InputError, match=r"web_val_bytes_00\.bin"):
        read_corpus(f"file:{tmp_path}/web_train_0?.bin", validation=f"file:{tmp_path}/web_val_*.bin")


def test_all_sources_are_trained_and_validated_on(tmp_path):
    token_of = write(tmp_path, {f"{letter}.bin": "raw" for letter in "abcdefghijklmnopqrstuvw"})
    with pytest.raises(InputError, match=r"and 3 more\n.*--set workload\.families=all"):
        read_corpus(f"file:{tmp_path}", "uint16")
    corpus = read_corpus(f"file:{tmp_path}", "uint16", families="all")
    assert corpus.training.tolist() == np.repeat([*token_of.values()], 180).tolist()
    assert corpus.validation.tolist() == np.repeat([*token_of.values()], 20).tolist()


def test_joined_splits_are_one_family(tmp_path):
    write(tmp_path, {"train/web_train_0.npy": "npy", "val/web_val.npy": "npy"})
    assert set(read_corpus(f"file:{tmp_path}", parts="joined").training.tolist()) == {1000, 1001}


@pytest.mark.parametrize(
    ("corpus", "validation", "trained", "validated"),
    [
        ("a", "a/2.npy", ["a/1.npy"], ["a/2.npy"]),
        ("a/*", "b/train.npy", ["a/1.npy", "a/2.npy"], ["b/train.npy"]),
        ("a", "b", ["a/1.npy", "a/2.npy"], ["b/val.npy"]),
        ("b", "a", ["b/train.npy"], ["a/1.npy", "a/2.npy"]),
        ("b", "b", ["b/train.npy"], ["b/val.npy"]),
    ],
)
def test_named_validation_files_are_never_trained_on(tmp_path, corpus, validation, trained, validated):
    token_of = write(tmp_path, dict.fromkeys(["a/1.npy", "a/2.npy", "b/train.npy", "b/val.npy"], "npy"))
    found = read_corpus(f"file:{tmp_path}/{corpus}", validation=f"file:{tmp_path}/{validation}")
    assert found.training.tolist() == np.repeat([token_of[name] for name in trained], 200).tolist()
    assert found.validation.tolist() == np.repeat([token_of[name] for name in validated], 200).tolist()
    assert ("replaced by workload.validation: 1 (val.npy)" in found.notes[0]) == ((corpus, validation) == ("b", "a"))


@pytest.mark.parametrize(
    ("corpus", "validation", "message"),
    [
        ("file:{}/a.npy", "a.npy", "all in workload.validation"),
        ("file:{}/a.npy", "b.txt", "of tokens with .* of bytes"),
        ("file:{}/a.npy", "gone", "gone.*no such file"),
        ("stdlib", "b.txt", r"workload\.validation .* built-in corpus"),
    ],
)
def test_unusable_validation_files_are_rejected(tmp_path, corpus, validation, message):
    write(tmp_path, {"a.npy": "npy"})
    (tmp_path / "b.txt").write_text("text")
    with pytest.raises(InputError, match=message):
        read_corpus(corpus.format(tmp_path), validation=f"file:{tmp_path}/{validation}")
