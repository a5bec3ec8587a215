"""The token budget study's tables and figure follow from its arms' CSV files."""

import math

import pandas as pd
import pytest

from analysis.findings.token_budgets import figures, tables


@pytest.mark.slow
def test_tables_and_figure_are_built_from_the_csv_files(tmp_path):
    assert "\n\n".join(tables.build_paragraphs()) + "\n" == (tables.HERE / "tables.md").read_text(encoding="utf-8")
    figures.main(tmp_path)
    assert (tmp_path / "token_budgets.png").stat().st_size


@pytest.mark.slow
@pytest.mark.parametrize(("alone", "expected"), [(6, 2.5e7), (1, math.inf), (1000, 0)])
def test_break_even_solves_compute_plus_bits_over_bandwidth(alone, expected):
    seconds = pd.Series({rate: 2 + 1e8 / rate for rate in (1e6, 1e7, 1e8, 1e9)})
    assert tables.find_break_even(seconds, alone) == expected
