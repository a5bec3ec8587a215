"""The function with which programs wrote a report before :func:`simdist.report` existed."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from simdist.api import loading


def report(
    paths: Sequence[Path], out: Path | None = None, target: float | str | None = None, by: Sequence[str] | None = None
) -> Path:
    """Call :func:`simdist.report`, whose ``target`` and ``by`` are keyword-only."""
    return loading.report(paths, out, target=target, by=by)
