"""Descriptions of runs from ``simdist plan --losses``, whose times are planned and whose losses come from a file."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from simdist._src.base.settings.units import format_error
from simdist._src.runs.storage.labels import join_words
from simdist._src.runs.storage.run_reader import Run


def describe_origin(runs: Sequence[Run]) -> str:
    """Return the phrase that marks a table or figure of these runs, or an empty string if all were trained."""
    imported = [run.label for run in runs if run.imported]
    if imported and len(imported) < len(runs):
        return f"imported losses and planned times for {join_words(imported, limit=3)}"
    return "imported losses, planned times" if imported else ""


def describe_files(summaries: Sequence[Mapping[str, Any]]) -> str:
    """Name the files from which the runs with these summaries took their losses; empty if there are none."""
    files = dict.fromkeys(source["file"] for summary in summaries if (source := summary.get("imported_losses")))
    text = f"imported from {join_words([*files], limit=6)}" if files else ""
    return "".join(letter if letter.isprintable() else " " for letter in text)


def describe_estimate(steps: int | None, error: float | None = None) -> list[str]:
    """Return a note if a run's times are not exact, given its ``estimated_from_steps`` and ``estimated_error``."""
    size = f" of {steps:,}" if steps else ""
    uncertainty = "" if error is None else f", and uncertain by {format_error(error)}"
    note = f"the steps do not repeat exactly, so the run is estimated from a sample{size}{uncertainty}"
    return [note] if size or uncertainty else []


def describe_ending(summary: Mapping[str, Any]) -> str:
    """Return the words that follow a run's duration, such as ``to validation loss 2.9``."""
    if summary["status"] == "diverged":
        return "until it diverged"
    if summary["final_val_loss"] is None:
        return f"to training loss {summary['final_train_loss']:.4g}"
    return f"to validation loss {summary['final_val_loss']:.4g}"
