"""CSV parsing: dialects, decimal commas, ignored lines and malformed lines."""

from __future__ import annotations

import tempfile
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from simdist._src.base.files.csv_reader import CsvTable, DecimalSeparator, read_csv_table
from simdist._src.clock.timing.compute.stragglers import StragglerTrace
from simdist.errors import InputError


def sheet(data: str | bytes) -> CsvTable:
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "table.csv")
        path.write_bytes(data if isinstance(data, bytes) else data.encode())
        return read_csv_table(path, "network.trace")


def cells(data: str | bytes) -> list[dict[str, str]]:
    read = sheet(data)
    indices = range(len(read.headings))
    columns = map(read.select(indices, "expected a table").normalize_column, indices)
    return [dict(zip(read.headings, row, strict=True)) for row in zip(*columns, strict=True)]


PLAIN = "step,worker,slowness\n1,0,0.5\n2,1,2.5\n"
ROWS = [{"step": "1", "worker": "0", "slowness": "0.5"}, {"step": "2", "worker": "1", "slowness": "2.5"}]
GERMAN = PLAIN.replace(",", ";").replace(".", ",")


@pytest.mark.slow
@pytest.mark.parametrize(
    "data",
    [
        PLAIN,
        PLAIN.replace("\n", "\r\n"),
        PLAIN.encode("utf-8-sig"),
        PLAIN.replace(",", ", "),
        PLAIN.replace(",", ";"),
        GERMAN,
        GERMAN.replace("\n", "\r\n").encode("utf-8-sig"),
        # Excel's "Unicode text", and its note on the separator
        PLAIN.replace(",", "\t").encode("utf-16"),
        GERMAN.replace(";", "\t").encode("utf-16"),
        "sep=;\n" + GERMAN,
        PLAIN.replace(",", "  "),
        "# a note, with commas; and more\n\n" + PLAIN + "\n\n",
        PLAIN.replace("\n", ",\n"),
        PLAIN + ",,\n",
        PLAIN.replace("1,0,", '"1","0",'),
        PLAIN.rstrip("\n"),
    ],
)
def test_one_table_in_many_dialects(data: str | bytes) -> None:
    assert cells(data) == ROWS


WORDS = st.text(st.characters(codec="ascii", categories=["L", "N"]), min_size=1, max_size=5)


@pytest.mark.slow
@given(st.lists(st.tuples(WORDS, WORDS), min_size=1, max_size=5), st.sampled_from(",;\t "))
def test_what_is_written_with_a_separator_is_read_with_it(rows: list[tuple[str, str]], separator: str) -> None:
    text = "\n".join(separator.join(row) for row in [("one", "other"), *rows])
    assert sheet(text).rows[1:] == rows


@pytest.mark.parametrize(
    ("data", "numbers"),
    [
        ("a;b\n0;20,5\n1;1.200\n", ["20.5", "1200"]),
        ("a\tb\n0\t1.234,5\n1\t20.000\n", ["1234.5", "20000"]),
        ("a\tb\n0.000\t20.000\n1.000\t1.200\n", ["20.000", "1.200"]),
        ("a;b\n0;1,234,567\n1;20,000\n", ["1234567", "20000"]),
        ("a;b\n0;20,5Mbit/s\n1;1.200,5 kbit/s\n", ["20.5Mbit/s", "1200.5 kbit/s"]),
        ("a;b\n0;1,5e3\n1;-2,250\n", ["1.5e3", "-2.250"]),
        # commas between values leave the point for decimals
        ("a,b\n0,20.000\n1,1.200\n", ["20.000", "1.200"]),
        ("a b\n0 20.000\n1 1.200\n", ["20.000", "1.200"]),
        ('a,b\n0,"20,000"\n1,"1,200.5"\n', ["20000", "1200.5"]),
        ('a,b\n0,"20,5"\n1,"1,200"\n', ["20.5", "1.200"]),
        # no numbers
        ("a;b\n0;1.2.3\n1;1,2,3\n", ["1.2.3", "1,2,3"]),
        ("a;b\n0;host,1\n1;2024.01.01\n", ["host,1", "2024.01.01"]),
    ],
)
def test_what_stands_before_decimals_is_told_by_the_files_other_numbers(data: str, numbers: list[str]) -> None:
    assert [row["b"] for row in cells(data)] == numbers


@pytest.mark.slow
@pytest.mark.parametrize(
    ("separator", "cell"), [(";", "20.000"), (";", "20,000"), ("\t", "20.000"), (",", "20,000"), (" ", "20,000")]
)
def test_a_number_that_may_be_a_thousand_times_another_is_not_guessed(
    tmp_path: Path, separator: str, cell: str
) -> None:
    quote = '"' if separator == "," else ""
    (tmp_path / "table").write_text(f"a{separator}b\n0{separator}{quote}{cell}{quote}\n")
    expected = r"here: .*20000 or 20,.*network\.trace\.decimal"
    with pytest.raises(InputError, match=expected):
        read_csv_table(tmp_path / "table", "network.trace").normalize_cell(cell, "here")
    signs: tuple[DecimalSeparator, DecimalSeparator] = (".", ",")
    for decimal in signs:
        read = read_csv_table(tmp_path / "table", "network.trace", decimal).normalize_cell(cell, "here")
        assert float(read) == (20 if decimal in cell else 20_000)


def test_stragglers_are_read_as_pandas_and_spreadsheets_write_them(tmp_path: Path) -> None:
    for text, settings in (
        ("step,worker,slowness\n1.0,0.0,1.25\n", {}),
        ("step;worker;slowness\n1;0;1,25\n", {}),
        ("step;worker;slowness\n1;0;1,250\n", {"decimal": ","}),
    ):
        (tmp_path / "slow.csv").write_text(text)
        trace = StragglerTrace.model_validate({"path": str(tmp_path / "slow.csv"), **settings})
        assert trace.slowness(2)(1) == (1.25, 1.0)
    with pytest.raises(InputError, match=r"expected compute\.stragglers\.decimal"):
        StragglerTrace(path=str(tmp_path / "slow.csv")).slowness(2)


@pytest.mark.slow
@pytest.mark.parametrize("error", ["#N/A", "#DIV/0!", "#WERT!", "#NV", "#REF!"])
def test_a_row_that_a_spreadsheet_could_not_compute_is_no_comment(error: str) -> None:
    for separator in ",;\t":
        text = f"# a note\n#A{separator}B\na,b\n0,20\n{error},3\n# 5,7\n#5,7\n#END\n9,4\n".replace(",", separator)
        assert [row["a"] for row in cells(text)] == ["0", error, "9"]


def test_lines_that_do_not_fit_are_named_as_editors_count_them() -> None:
    for text, line in (
        ("a,b\n1,2\n3\n", 3),
        ("# note\n\na,b\n1,2,3\n", 4),
        ("a,b\n1,\n", 2),
        ("a,b\r\n1,2\r\n,2\r\n", 3),
    ):
        with pytest.raises(InputError, match=f"line {line}: "):
            cells(text)


def test_an_empty_file_has_no_headings() -> None:
    for text in ("", "\n\n", "# nothing\n"):
        assert sheet(text).headings == ()
