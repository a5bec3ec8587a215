"""``simdist retime``: one table for one run, or for all of a sweep."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from rich.console import Console

from simdist.errors import InputError
from simdist.files.import_trust import reading
from simdist.results.config_diff import flat
from simdist.results.io.step_columns import SPLIT
from simdist.results.summary_tables.sweep import Texts, varied_tables
from simdist.runs.resume_validation import check_keys
from simdist.runs.retime.runner import Repriced, finished_runs, reprice
from simdist.runs.sweep.naming import short_keys, value_label
from simdist.scenario.dotted_keys import check_apart
from simdist.scenario.overrides import parse_over, parse_set
from simdist.units import format_size, format_time


def retime_command(
    path: Path, changes: list[str], over: list[str], out: Path | None, shown: Callable[[Path], str] = str
) -> dict[str, Any]:
    """Price a run, or all of a sweep, under every combination of ``--over``, print a table, and return its numbers.

    Args:
        out: where the re-timings of one run go, a folder each; default ``RUN/retimed``.
        shown: says where a folder is, for people.

    Raises:
        InputError: for keys that change more than time, or a folder that is no run.
    """
    runs = finished_runs(path)
    if out is not None and len(runs) > 1:
        raise InputError(f"--out: got {str(out)!r} with a sweep of {len(runs)} runs; expected it with one run only")
    fixed, varied = parse_set(changes), parse_over(over)
    check_keys([*fixed, *varied])
    check_apart(fixed, varied)
    if not fixed and not varied:
        raise InputError(
            "got nothing to change; expected --set network.KEY=VALUE or --over network.bandwidth=10Mbit/s,1Gbit/s"
        )
    # what is fixed is part of the folders' names too, so that different prices never share one
    every = {**{key: [value] for key, value in fixed.items()}, **varied}
    with reading([fixed, varied]):
        priced = [reprice(run, every, out, explained=len(runs) == 1) for run in runs]
    if fixed:
        print("With", ", ".join(f"{key}={value_label(value)}" for key, value in flat(fixed).items()))
    console = Console()
    rows = _of_one(priced[0], varied) if len(priced) == 1 else _of_many(priced, varied)
    for table in varied_tables(rows, console.width):
        console.print(table)
    if len(priced) == 1:
        print("Columns after 'simulated' are per step; bytes are summed over all workers.")
    for line in dict.fromkeys(line for one in priced for line in one.notes):
        print(line)
    folder = out or path / "retimed"
    print(f"Re-timings: {shown(folder) if len(priced) == 1 else f'retimed/ in each run of {shown(path)}'}")
    return {
        "runs": [
            {
                "run": shown(one.run),
                "networks": [
                    {"changes": changes, "summary": row, "link_bytes_per_step": sizes}
                    for (changes, row), sizes in zip(one.rows, one.link_bytes, strict=True)
                ],
            }
            for one in priced
        ],
        "notes": list(dict.fromkeys(line for one in priced for line in one.notes)),
    }


def _of_one(priced: Repriced, varied: Mapping[str, Any]) -> Sequence[tuple[Texts, Texts]]:
    """Return a row for each network: where the time goes, and what was sent."""
    titles, rows = short_keys(list(varied)), []
    links = {
        key: f"{key.removeprefix('network.').removesuffix('_bandwidth')}-link bytes"
        for key in varied
        if any(key in sizes for sizes in priced.link_bytes)
    }
    for (changes, summary), sizes in zip(priced.rows, priced.link_bytes, strict=True):
        seconds = summary["simulated_seconds"]
        numbers = {
            "simulated": format_time(seconds),
            **{title: _format_bytes(sizes.get(key)) for key, title in links.items()},
            "slow-link bytes": _format_bytes(summary["bottleneck_bytes_per_step"]),
            "total bytes": _format_bytes(summary["sent_bytes_total"] / max(1, summary["steps"])),
            **{
                title: "-" if (found := summary[f"{column}_per_step"]) is None else format_time(found)
                for title, column in zip(("computing", "exposed", "hidden"), SPLIT, strict=True)
            },
        }
        rows.append(({title: value_label(changes[key]) for key, title in titles.items()}, numbers))
    return rows


def _format_bytes(size: float | None) -> str:
    return "-" if size is None else format_size(size)


def _of_many(priced: Sequence[Repriced], varied: Mapping[str, Any]) -> Sequence[tuple[Texts, Texts]]:
    """Return a row for each run: its simulated seconds under each network."""
    rows = []
    for one in priced:
        cells = {
            ", ".join(value_label(changes[key]) for key in varied) or "simulated": format_time(
                float(f"{summary['simulated_seconds']:.4g}")
            )
            for changes, summary in one.rows
        }
        rows.append(({"run": one.run.name}, cells))
    return rows
