"""Sweep tables fit any terminal width and show the swept values as they were written."""

from __future__ import annotations

import io
from typing import Any

import pytest
from rich.console import Console

from simdist._src.reports.summary_tables.sweep import build_sweep_tables
from simdist._src.runs.sweep.naming import value_label

RESULTS = {"simulated": "1.584s", "a step": "791.8ms", "computing": "1.32ms", "exposed": "790.5ms", "sent": "700.704kB"}


def printed(rows: list[tuple[dict[str, str], dict[str, str]]], width: int) -> list[str]:
    file = io.StringIO()
    console = Console(file=file, width=width)
    for table in build_sweep_tables(rows, width):
        console.print(table)
    return file.getvalue().splitlines()


@pytest.mark.parametrize("width", [40, 60, 80, 120])
def test_no_value_is_broken_or_lost(width: int) -> None:
    values = [{"bandwidth": rate, "latency": delay} for rate in ("10Mbit/s", "1Gbit/s") for delay in ("1ms", "10us")]
    lines = printed([(value, RESULTS) for value in values], width)
    assert max(map(len, lines)) <= width
    for value in values:
        mine = [line.split() for line in lines if line.split()[:2] == list(value.values())]
        assert [cell for line in mine for cell in line[2:]] == list(RESULTS.values())
    assert len(lines) == (6 if width >= 80 else 12 if width == 60 else 18)


@pytest.mark.parametrize(("width", "lines"), [(33, 3), (32, 4), (21, 4), (20, 6)])
def test_titles_take_two_lines_only_if_that_keeps_the_table_whole(width: int, lines: int) -> None:
    text = printed([({"key": "1"}, {"slow-link bytes": "2kB", "total bytes": "3kB"})], width)
    assert (len(text), max(map(len, text)) <= width) == (lines, True)


def test_a_long_value_is_folded() -> None:
    path = "/data/links/of/a/very/long/name/in/a/deep/folder/trace.csv"
    lines = printed([({"path": path}, RESULTS)], 100)
    assert "".join(line.split()[0] for line in lines[2:]) == path


@pytest.mark.parametrize(
    ("value", "label"),
    [
        (0.1, "0.1"),
        ("10Mbit/s", "10Mbit/s"),
        ({"name": "orth_dion", "lr": 0.02, "rank": 4}, "orth_dion-lr0.02-rank4"),
        ({"name": "muon", "kernel": "svd"}, "muon-kernel=svd"),
        ({"path": "trace.csv"}, "path=trace.csv"),
        ({1: 0.5}, "1=0.5"),
        ([{"start": "1s"}, {"start": "2s"}], "start1s+start2s"),
    ],
)
def test_a_value_is_told_from_its_key(value: Any, label: str) -> None:
    assert value_label(value) == label


def test_long_values_are_folded_not_cut_off(capsys: pytest.CaptureFixture[str]) -> None:
    Console(width=80).print(*build_sweep_tables([({"key": "k" * 26, "A": "a" * 50, "B": "z" * 60}, {})], 80))
    assert capsys.readouterr().out.count("z") == 60
