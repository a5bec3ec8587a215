"""A table has the same content in CSV, LaTeX and Markdown."""

from __future__ import annotations

import csv
import io
import math
import re

import pytest

from simdist._src.reports.compare.confidence_intervals import mean_interval
from simdist._src.reports.summary_tables.base import (
    SIZE_SCALES,
    TIME_SCALES,
    Cell,
    Table,
    build_quantity_cell,
    format_interval,
    geomean_cell,
    mean_cell,
)

TABLE = Table(
    "losses",
    "Loss & 95 %",
    ["method", "loss", "time"],
    [
        [
            "a_b, top-1 %",
            mean_cell(mean_interval([1.0, 1.1, 1.2])),
            geomean_cell(mean_interval([0.0, 0.0]), TIME_SCALES),
        ],
        ["#2 | c", mean_cell(mean_interval([2.0])), Cell("never")],
    ],
)


def test_programs_get_numbers_and_ends_of_intervals() -> None:
    first, second = csv.DictReader(io.StringIO(TABLE.csv()))
    assert first["method"] == "a_b, top-1 %"
    assert float(first["loss"]) == pytest.approx(1.1)
    assert float(first["loss (high)"]) - float(first["loss"]) == pytest.approx(0.1 * 4.302653 / math.sqrt(3))
    assert (second["loss"], second["loss (low)"], second["time"]) == ("2.0", "", "never")


def test_latex_gets_rules_of_booktabs_and_no_sign_that_means_something() -> None:
    text = TABLE.latex()
    assert [rule in text for rule in ("\\toprule", "\\midrule", "\\bottomrule")] == [True] * 3
    assert r"a\_b, top-1 \% & 1.10 $\pm$ 0.25 & 1 s \\" in text
    assert r"\#2 \textbar{} c" in text
    assert r"\caption{Loss \& 95 \%}" in text
    assert not re.search(r"(?<!\\)%", text)


def test_markdown_escapes_what_parts_cells() -> None:
    assert r"| #2 \| c | 2.000 | never |" in TABLE.markdown()


@pytest.mark.parametrize(
    ("mean", "half", "text"),
    [(1.98765, 0.0123, "1.988 ± 0.012"), (1.98765, 0.5, "1.99 ± 0.50"), (123.4, 56.7, "123 ± 57"), (2.5, 0.0, "2.500")],
)
def test_digits_end_where_the_interval_makes_them_meaningless(mean: float, half: float, text: str) -> None:
    assert format_interval(mean, half) == text


def test_a_column_has_one_unit_and_equal_decimals():
    cells = [
        build_quantity_cell(61640, SIZE_SCALES, " so far"),
        Cell("", 1.5e6, 1.2e6, 2e6, units=SIZE_SCALES),
        build_quantity_cell(0, SIZE_SCALES),
        build_quantity_cell(None, SIZE_SCALES),
        "never",
    ]
    table = Table("sizes", "Sizes", ["size"], [[cell] for cell in cells])
    assert [text for [text] in table.texts] == [
        "0.062 MB so far",
        "1.500 MB (1.200 to 2.000)",
        "0.000 MB",
        "–",
        "never",
    ]
    assert table.records()[0]["size"] == 61640
