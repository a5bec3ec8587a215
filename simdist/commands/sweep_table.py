"""The table printed at the end of a sweep: bytes, loss and simulated time of each run."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path

from rich.console import Console

from simdist.errors import InputError
from simdist.machine.terminal import get_width, wrap
from simdist.results.io.run_reader import read_run
from simdist.results.io.step_columns import DETECTION_COLUMNS
from simdist.results.progress import format_epsilon
from simdist.results.summary_tables.sweep import build_sweep_tables
from simdist.runs.sweep.naming import LABEL, label_differences, shorten_keys
from simdist.runs.sweep.runner import PointOutcome
from simdist.units import format_size, format_time


def print_sweep_table(outcomes: Sequence[PointOutcome], folder: Path, *, verbose: bool = False) -> None:
    """Print one row per run of the sweep in ``folder``; ``verbose`` adds wall time and total bytes."""
    keys = list(outcomes[0].point.changes)
    titles = {**shorten_keys(keys), LABEL: "method"}
    columns = {titles[key]: label_differences([outcome.point.changes[key] for outcome in outcomes]) for key in keys}
    show_status = verbose or any(outcome.status == "failed" for outcome in outcomes)
    detection = [name for name in DETECTION_COLUMNS if any(name in outcome.summary for outcome in outcomes)]
    has_graphs = any("spectral_gap" in outcome.summary for outcome in outcomes)
    private = any("privacy" in outcome.summary for outcome in outcomes)
    rows = []
    for index, outcome in enumerate(outcomes):
        summary = outcome.summary
        sent, steps = summary.get("sent_bytes_total"), summary.get("steps")
        results = {
            "slow-link bytes": _format(_read_slow_link_bytes(outcome, folder), _format_bytes),
            "total bytes": _format(sent / steps if steps and sent is not None else None, _format_bytes),
            "train loss": _format(summary.get("final_train_loss"), "{:.4f}".format),
            "val loss": _format(summary.get("final_val_loss"), "{:.4f}".format),
            "simulated": _format(summary.get("simulated_seconds"), format_time),
        }
        for name in detection:
            results[name.removeprefix("detection_")] = _format(summary.get(name), "{:.0%}".format)
        if has_graphs:
            results["spectral gap"] = _format(summary.get("spectral_gap"), "{:.3g}".format)
            results["consensus distance"] = _format(summary.get("final_replica_drift"), "{:.3g}".format)
        if private:
            results["epsilon"] = _format(summary.get("privacy", {}).get("epsilon"), format_epsilon)
        if verbose:
            results["wall"] = _format(summary.get("wall_seconds"), format_time)
            results["sent in all steps"] = _format(sent, _format_bytes)
        if show_status:
            results["status"] = outcome.status
        rows.append(({title: texts[index] for title, texts in columns.items()}, results))
    console = Console(width=get_width())
    console.print(*build_sweep_tables(rows, console.width))
    print(wrap("Bytes are per step, summed over all workers."))


def _read_slow_link_bytes(outcome: PointOutcome, folder: Path) -> float | None:
    recorded: float | None = outcome.summary.get("bottleneck_bytes_per_step")
    if recorded is not None or outcome.status == "failed":
        return recorded
    try:  # Runs saved by older versions lack the field; the reader derives it.
        return read_run(folder / outcome.point.name).bottleneck_bytes_per_step
    except InputError:
        return None


def _format_bytes(size: float) -> str:
    return format_size(size, digits=4)


def _format(value: float | None, formatter: Callable[[float], str]) -> str:
    return "-" if value is None else formatter(value)
