"""Text in tabular files (Parquet, Arrow as saved by ``datasets`` 5.2, JSON Lines) matches the equivalent text file."""

from __future__ import annotations

import gzip
import json
import re
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest
import torch
from pyarrow import parquet

from simdist.errors import InputError
from simdist.workloads import ByteGPT
from tests.models.corpora import Contents, read_corpus

#: as ``datasets`` gets them from a text file: without the ends of lines, or (wikitext) with them
LINES = ["First line.", "Zweite, mit Öl.\n", "", 'The last has "quotes"\tand a tab.'] * 20
TEXT = "".join(line.removesuffix("\n") + "\n" for line in LINES).encode()

Rows = dict[str, Sequence[Any]]


def table(rows: Rows) -> pa.Table:
    return pa.table({name: list(values) for name, values in rows.items()})


def jsonl(path: Path, rows: Rows) -> None:
    lines = [json.dumps(dict(zip(rows, values, strict=True))) for values in zip(*rows.values(), strict=True)]
    path.write_text("\n".join(lines) + "\n\n")


def arrow_stream(path: Path, rows: Rows) -> None:
    with pa.OSFile(str(path), "wb") as file, pa.ipc.new_stream(file, (data := table(rows)).schema) as writer:
        writer.write_table(data, max_chunksize=7)


def arrow_file(path: Path, rows: Rows) -> None:
    with pa.OSFile(str(path), "wb") as file, pa.ipc.new_file(file, (data := table(rows)).schema) as writer:
        writer.write_table(data, max_chunksize=7)


def zipped(path: Path, rows: Rows) -> None:
    jsonl(path, rows)
    path.write_bytes(gzip.compress(path.read_bytes()))


def saved(folder: Path, rows: Rows) -> Path:
    """As ``Dataset.save_to_disk`` leaves it, with what a later ``map`` puts beside."""
    folder.mkdir(parents=True)
    arrow_stream(folder / "data-00000-of-00001.arrow", rows)
    arrow_stream(folder / "cache-2678081b7c35bd2e.arrow", {name: values[:3] for name, values in rows.items()})
    (folder / "state.json").write_text('{"_data_files": [{"filename": "data-00000-of-00001.arrow"}]}')
    (folder / "dataset_info.json").write_text('{"features": {"text": {"dtype": "string"}}}')
    return folder


def read(path: Path, format: str = "auto", **more: Any) -> Contents:
    return read_corpus(f"file:{path}", format, **more)


@pytest.mark.parametrize(
    ("name", "write", "format"),
    [
        ("rows.jsonl", jsonl, "auto"),
        ("rows.json", jsonl, "rows"),
        ("rows.jsonl.gz", zipped, "gzip"),
        ("rows.parquet", lambda path, rows: parquet.write_table(table(rows), path), "auto"),
        ("called-otherwise", lambda path, rows: parquet.write_table(table(rows), path), "auto"),
        ("stream.arrow", arrow_stream, "auto"),
        ("file.arrow", arrow_file, "auto"),
        ("folder", saved, "auto"),
    ],
)
def test_texts_in_rows_are_the_text_file_that_they_came_from(
    tmp_path: Path, name: str, write: Callable[[Path, Rows], object], format: str
) -> None:
    (tmp_path / "text.txt").write_bytes(TEXT)
    write(tmp_path / name, {"id": range(len(LINES)), "text": LINES, "other": ["x"] * len(LINES)})
    corpus = read(tmp_path / name, format)
    assert bytes(corpus.tokens.tolist()) == TEXT
    assert corpus.sha256 == read(tmp_path / "text.txt").sha256


@pytest.mark.slow
def test_a_workload_says_the_field(tmp_path: Path) -> None:
    (tmp_path / "text.txt").write_bytes(TEXT)
    jsonl(tmp_path / "rows.jsonl", {"text": ["no"] * len(LINES), "content": LINES})
    gpt = ByteGPT(width=8, depth=1, heads=1, context=4, validation_batches=1, corpus=f"file:{tmp_path}/text.txt")
    rows = gpt.model_copy(update={"corpus": f"file:{tmp_path}/rows.jsonl", "field": "content"})
    one, other = (each.build(0, torch.float32, torch.device("cpu")) for each in (gpt, rows))
    assert one.data_hash == other.data_hash


def test_parts_of_a_saved_dataset_are_its_parts(tmp_path: Path) -> None:
    saved(tmp_path / "mine/train", {"text": LINES})
    saved(tmp_path / "mine/validation", {"text": LINES[:5]})
    saved(tmp_path / "mine/test", {"text": ["never"] * 9})
    (tmp_path / "mine/dataset_dict.json").write_text('{"splits": ["train", "validation", "test"]}')
    (tmp_path / "mine/README.md").write_text("About it. " * 999)
    corpus = read(tmp_path / "mine")
    assert bytes(corpus.training.tolist()) == TEXT
    assert bytes(corpus.validation.tolist()) == "".join(f"{line.strip()}\n" for line in LINES[:5]).encode()
    (note,) = corpus.notes
    assert "cache files: 3" in note
    assert re.search(r"metadata[^;]*: 8 \(README\.md, dataset_dict\.json", note)


def test_rows_without_a_text_do_not_count(tmp_path: Path) -> None:
    jsonl(tmp_path / "rows.jsonl", {"text": ["one", None, "two"]})
    parquet.write_table(table({"text": ["one", None, "two"]}), tmp_path / "rows.parquet")
    for name in ("rows.jsonl", "rows.parquet"):
        assert bytes(read(tmp_path / name).tokens.tolist()) == b"one\ntwo\n"


def test_repeated_texts_and_long_ones_are_texts(tmp_path: Path) -> None:
    for kind in (pa.dictionary(pa.int32(), pa.string()), pa.large_string()):
        column = pa.chunked_array([pa.array(["one", "two", "one"]).cast(kind)])
        with pa.OSFile(str(tmp_path / "rows.arrow"), "wb") as file:
            data = pa.table({"text": column})
            with pa.ipc.new_stream(file, data.schema) as writer:
                writer.write_table(data)
        assert bytes(read(tmp_path / "rows.arrow").tokens.tolist()) == b"one\ntwo\none\n"


def test_a_column_that_is_no_utf_8_is_refused(tmp_path: Path) -> None:
    column = pa.Array.from_buffers(pa.string(), 1, pa.array([b"caf\xe9"]).buffers())
    parquet.write_table(pa.table({"text": column}), tmp_path / "rows.parquet")
    with pytest.raises(InputError, match=r"rows\.parquet.*can't decode"):
        read(tmp_path / "rows.parquet")


@pytest.mark.parametrize(
    ("name", "data", "message"),
    [
        (
            "a.jsonl",
            '{"text": "x"}\n{"txt": "y", "n": 1}',
            r"a\.jsonl, line 2.*'text'.*txt, n;.*every row",
        ),
        ("a.jsonl", '{"text": ["x"]}', r"line 1: got list.*'text'.*workload\.field"),
        ("a.jsonl", "plain words", r"line 1.*invalid JSON"),
        ("a.jsonl", '"text"', r"line 1: got str .*object"),
        ("a.jsonl", '{"text": "half \\ud83d"}', r"a\.jsonl.*valid Unicode"),
        ("a.jsonl", '{"text": ""}\n{"text": null}', "which is empty"),
        ("a.jsonl", "", "which is empty"),
        ("a.parquet", "version https://git-lfs.github.com/spec/v1", r"a\.parquet.*Git LFS"),
        ("a.arrow", "no table at all", r"a\.arrow.*Parquet or Arrow"),
        ("a.parquet", {"messages": [["x"]], "n": [1]}, r"fields messages, n; expected text"),
        ("a.parquet", {"text": [["x"]]}, r"list<.*>.*'text'.*workload\.field"),
        ("a.parquet", {"text": ["", None]}, "which is empty"),
    ],
)
def test_what_holds_no_texts_is_refused(tmp_path: Path, name: str, data: str | Rows, message: str) -> None:
    if isinstance(data, str):
        (tmp_path / name).write_text(data)
    else:
        parquet.write_table(table(data), tmp_path / name)
    for path in (tmp_path / name, tmp_path):
        with pytest.raises(InputError, match=message):
            read(path)


def test_rows_beside_texts_are_refused_until_the_format_says_which(tmp_path: Path) -> None:
    jsonl(tmp_path / "rows.jsonl", {"text": ["row"] * 9})
    (tmp_path / "book.txt").write_text("book")
    with pytest.raises(InputError, match=r"rows\.jsonl.*book\.txt.*format: rows or text"):
        read(tmp_path)
    assert bytes(read(tmp_path, "rows").tokens.tolist()) == b"row\n" * 9
    assert b'{"text": "row"}' in bytes(read(tmp_path, "text").tokens.tolist())


def test_lines_of_json_are_rows_in_every_encoding_and_in_capitals(tmp_path: Path) -> None:
    lines = "\n".join(json.dumps({"text": "Öl"}, ensure_ascii=False) for _ in range(9))
    for name, encoding in (("a.jsonl", "utf-16"), ("b.jsonl", "latin-1"), ("C.JSONL", "utf-8")):
        (tmp_path / name).write_bytes(lines.encode(encoding))
        format = "auto" if encoding == "utf-8" else encoding
        assert bytes(read(tmp_path / name, format).tokens.tolist()).decode() == "Öl\n" * 9


def test_json_files_with_an_object_in_each_line_are_rows(tmp_path: Path) -> None:
    """C4 comes so; a file that is one object stays the text that it is."""
    lines = json.dumps({"text": "row"}) + "\n"
    (tmp_path / "a.json").write_text(lines * 9)
    with gzip.open(tmp_path / "b.json.gz", "wt") as file:
        file.write(lines * 9)
    for name, format in (("a.json", "auto"), ("b.json.gz", "gzip")):
        assert bytes(read(tmp_path / name, format).tokens.tolist()) == b"row\n" * 9
    (tmp_path / "one.json").write_text(json.dumps({"text": "row"}, indent=1))
    assert read(tmp_path / "one.json").tokens[0] == ord("{")


def test_two_columns_of_one_name_are_refused(tmp_path: Path) -> None:
    parquet.write_table(pa.table([["one"], ["other"]], names=["text", "text"]), tmp_path / "rows.parquet")
    with pytest.raises(InputError, match=r"2 columns 'text'; expected one"):
        read(tmp_path / "rows.parquet")


def test_a_dataset_that_was_saved_again_in_more_files_is_refused(tmp_path: Path) -> None:
    folder = saved(tmp_path / "mine", {"text": LINES})
    for part in range(2):
        arrow_stream(folder / f"data-0000{part}-of-00002.arrow", {"text": LINES[part::2]})
    with pytest.raises(InputError, match=r"of-00001\.arrow.*of-00002\.arrow.*delete"):
        read(folder)
    (folder / "data-00000-of-00001.arrow").unlink()
    assert len(read(folder).tokens) == len(TEXT)


def test_rows_beside_compressed_files_are_called_rows(tmp_path: Path) -> None:
    jsonl(tmp_path / "a.jsonl", {"text": ["row"] * 9})
    zipped(tmp_path / "b.jsonl.gz", {"text": LINES})
    with pytest.raises(InputError, match=r"b\.jsonl\.gz.*workload\.format: rows"):
        read(tmp_path)


def test_a_field_that_nothing_has_is_refused(tmp_path: Path) -> None:
    (tmp_path / "book.txt").write_text("book")
    with pytest.raises(InputError, match=r"workload\.field 'content'.*no rows"):
        read(tmp_path / "book.txt", field="content")
    with pytest.raises(InputError, match=r"workload\.field 'content'.*'stdlib'"):
        read_corpus("stdlib", field="content")
