"""Reports handle any mix of finished, interrupted and diverged runs, and show the status of each."""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow
import pyarrow.parquet
import pytest

from simdist import report
from simdist._src.reports.compare.comparison import compare
from simdist._src.reports.compare.loss_metrics import smooth
from simdist._src.reports.page import html_report as reports
from simdist._src.reports.summary_tables.comparison import winners_table

#: how a run ended -> what is written for it, and its losses from the last row backwards (as they are where none)
ENDINGS: dict[str, tuple[dict[str, Any], list[float]]] = {
    "done": ({"status": "done"}, []),
    "interrupted": ({"status": "interrupted", "cut": 30}, []),
    "interrupted at once": ({"status": "interrupted", "cut": 1}, []),
    "diverged to nan": ({"status": "failed", "cut": 30}, [np.nan]),
    "diverged to infinity": ({"status": "failed", "cut": 30}, [np.inf, 1e300, 1e30]),
    "diverged at once": ({"status": "failed", "cut": 1}, [np.nan]),
    "one step": ({"status": "done", "steps": 1}, []),
    "never evaluated": ({"status": "done", "val_every": 0}, []),
    "no losses": ({"status": "done", "val_every": 0}, [np.nan] * 200),
}
Ended = Callable[[str, str], Path]


@pytest.fixture
def ended(write_run) -> Ended:
    def written(name: str, ending: str) -> Path:
        given, losses = ENDINGS[ending]
        folder: Path = write_run(name, optimizer=name, retimed=(1e7, 1e9), **given)
        for file in [folder / "steps.parquet", *folder.glob("retimed/*/steps.parquet")]:
            table = pyarrow.parquet.read_table(file)
            train, validation = (table[column].to_pylist() for column in ("train_loss", "val_loss"))
            for at, loss in enumerate(losses[: len(train)], 1):
                train[-at] = loss
                validation[-at] = loss if validation[-at] is not None else None
            for column, values in (("train_loss", train), ("val_loss", validation)):
                place = table.column_names.index(column)
                table = table.set_column(place, column, pyarrow.array(values, pyarrow.float64()))
            pyarrow.parquet.write_table(table, file)
        return folder

    return written


MIXTURES = [(ending,) for ending in ENDINGS] + [("done", ending) for ending in ENDINGS] + [tuple(ENDINGS)]


@pytest.mark.slow(quick=1)
@pytest.mark.cover(3)
@pytest.mark.parametrize("endings", MIXTURES, ids=" + ".join)
def test_every_mixture_is_reported_as_what_it_is(
    ended: Ended, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, endings: tuple[str, ...]
) -> None:
    # figures are made, but writing them takes ten times as long; those of all endings are laid out, too
    files = dict.fromkeys(("png", "svg", "pdf"), b"")
    if len(endings) <= 2:
        monkeypatch.setattr(reports, "render_figure", lambda figure, formats: files)
    else:
        monkeypatch.setattr(reports, "render_figure", lambda figure, formats: figure.draw_without_rendering() or files)
    for at, ending in enumerate(endings):
        ended(f"method{at}", ending)
    comparison = compare([tmp_path])
    text = report([tmp_path]).read_text().replace(reports._pack_plotly(), "")
    shown = re.sub(r'\.csv" data-text="[^"]*"', "", text)  # a CSV download gives a diverged loss as inf
    assert not re.search(r"\b(nan|inf|None)\b", shown)
    final = {
        at: run.steps["val_loss" if comparison.target.kind == "validation" else "train_loss"][-1]
        for at, run in enumerate(comparison.runs)
        if run.finished
    }
    assert comparison.target.exists == any(map(np.isfinite, final.values()))
    for at, ending in enumerate(endings):
        status = str(ENDINGS[ending][0]["status"])
        assert (f"method{at} ({status} at step" in text) == (status != "done")
        if comparison.target.exists:
            assert f"({comparison.runs[at].label})" not in comparison.target.rule or at in final
    for _, ahead, *_ in winners_table(comparison).texts:
        assert ahead in {method.label for method in comparison.shown}


def test_means_of_losses_forget_what_was_no_number_or_huge() -> None:
    losses = np.array([1e300, np.inf, 3.0, 1.0, np.nan, 5.0, 7.0])
    with np.errstate(all="raise"):
        found = smooth(losses, 2)
    assert found[3] == 2.0
    assert found[6] == 6.0
    assert np.isnan(found[[4, 5]]).all()
    assert smooth(np.arange(6.0), 5).tolist() == [0, 0.5, 1, 1.5, 2, 3]
    assert smooth(np.arange(3.0), 20).tolist() == [0, 0.5, 1]
