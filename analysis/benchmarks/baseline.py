"""The released commit that commands are timed against when they have no peer in another tool."""

from __future__ import annotations

import compileall
import subprocess
import tempfile
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from analysis.benchmarks.case import ROOT, Question, Round, Side, Size

BASELINE = "2592e72"


def export_revision(revision: str, folder: Path) -> None:
    """Write the files of a commit into an existing folder."""
    archive = subprocess.run(["git", "-C", str(ROOT), "archive", revision], stdout=subprocess.PIPE, check=True)
    subprocess.run(["tar", "--extract", "--directory", str(folder)], input=archive.stdout, check=True)


def export_baseline() -> Path:
    """Return the folder with the baseline's source, exporting and byte-compiling it on first use."""
    folder = ROOT / "build" / BASELINE
    if not folder.exists():
        folder.parent.mkdir(exist_ok=True)
        draft = Path(tempfile.mkdtemp(dir=folder.parent))
        export_revision(BASELINE, draft)
        draft.rename(folder)
        compileall.compile_dir(folder / "simdist", quiet=1)
    return folder


def read_metric(side: str, metric: str = "wall_seconds") -> Callable[[Round], float]:
    """Return a metric function for one value of a side's sample."""
    return lambda found: float(found[side][metric])


def compare_with_baseline(
    size: Size, side: Side, metric: str = "wall_seconds", *, seconds: float | None = None, ratio: float | None = None
) -> tuple[tuple[Side, ...], tuple[Question, ...]]:
    """Return the sides and metrics that time a command here and at the baseline, with optional targets for both.

    A smoke test leaves the baseline out, so that it needs no git history.
    """
    here = read_metric(side.name, metric)
    absolute = Question(f"{side.name}: {metric.replace('_', ' ')}", here, "s", seconds)
    if size.quick:
        return (side,), (absolute,)
    old = replace(side, name=f"{side.name}, {BASELINE}", source=export_baseline)
    there = read_metric(old.name, metric)
    relative = Question(f"{side.name}: over {BASELINE}", lambda found: here(found) / there(found), "x", ratio)
    return (side, old), (absolute, relative)
