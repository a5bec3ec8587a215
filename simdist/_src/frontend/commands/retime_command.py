"""``simdist retime``: simulate recorded runs under other networks and print the results as a table."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from rich.console import Console

from simdist._src.base.errors import InputError
from simdist._src.base.files.import_trust import block_scenario_imports
from simdist._src.base.machine.progress_bars import show_progress_bars, track
from simdist._src.reports.summary_tables.base import SIZE_SCALES, TIME_SCALES, format_column
from simdist._src.reports.summary_tables.sweep import RowTexts, build_sweep_tables
from simdist._src.runs.replay.bottleneck import Bottleneck
from simdist._src.runs.resume_validation import check_timing_keys
from simdist._src.runs.retime.runner import RetimingResults, find_finished_runs, retime_run
from simdist._src.runs.scenario.dotted_keys import check_disjoint_keys
from simdist._src.runs.scenario.overrides import parse_over, parse_set
from simdist._src.runs.site_options import NO_SITES, SiteOptions
from simdist._src.runs.storage.config_diff import flatten_config
from simdist._src.runs.storage.labels import join_words
from simdist._src.runs.storage.step_columns import STEP_TIME_COLUMNS
from simdist._src.runs.storage.taken_buckets import describe_buckets
from simdist._src.runs.sweep.naming import shorten_keys, value_label

#: The most networks that a line lists as having the same bottleneck.
_MAX_NAMED = 4


def retime_command(
    path: Path,
    changes: list[str],
    over: list[str],
    out: Path | None,
    shown: Callable[[Path], str] = str,
    sites: SiteOptions = NO_SITES,
    trusted: Any = (),
    timeline: bool = False,
) -> dict[str, Any]:
    """Retime a run or sweep at each combination of the values in ``over``, print a table, and return its data.

    Args:
        out: folder for the results of a single run, with one subfolder per network. Defaults to ``RUN/retimed``.
        shown: formats a path for display.
        sites: the sites on which to place the workers.
        trusted: the settings, as plain data, with which this process has trained the run.
        timeline: whether to write each network's ``trace.json``.

    Raises:
        InputError: if a key affects more than timing, or the folder contains no run.
    """
    runs = find_finished_runs(path)
    if out is not None and len(runs) > 1:
        raise InputError(
            f"--out: got {str(out)!r} with a sweep of {len(runs)} runs; --out is supported only for a single run"
        )
    fixed = parse_set(changes)
    for text in over:
        if "=" not in text:
            raise InputError(f"got {text!r}; expected one RUN, then values such as network.bandwidth=10Mbit/s,1Gbit/s")
    varied = parse_over(over, "--retime")
    check_timing_keys([*fixed, *varied])
    check_disjoint_keys(fixed, varied)
    if not (fixed or varied or sites):
        raise InputError(
            "got no settings to change; expected values such as network.bandwidth=10Mbit/s,1Gbit/s, --link or --set"
        )
    # Include the fixed keys in the folder names, so that different retimings never share a folder.
    grid = {**{key: [value] for key, value in fixed.items()}, **varied}
    with block_scenario_imports([fixed, varied, trusted]), show_progress_bars():
        retimed = [
            retime_run(run, grid, out, explained=len(runs) == 1, sites=sites, finds_bottlenecks=True, timeline=timeline)
            for run in (track(runs, "Retiming") if len(runs) > 1 else runs)
        ]
    if fixed:
        print("With", ", ".join(f"{key}={value_label(value)}" for key, value in flatten_config(fixed).items()))
    console = Console()
    rows = _rows_by_network(retimed[0], varied) if len(retimed) == 1 else _rows_by_run(retimed, varied)
    console.print(*build_sweep_tables(rows, console.width))
    if len(retimed) == 1:
        steady = retimed[0].rows[0][1].get("steady_steps")
        span = f", for steps {steady['first']} to {steady['last']}" if steady else ""
        print(f"Columns after 'simulated' are per step{span}; bytes are summed over all workers.", flush=True)
    elif buckets := _bucket_rows(retimed, varied):
        console.print("", *build_sweep_tables(buckets, console.width))
    # The search takes about as long again, so the table does not wait for it.
    with block_scenario_imports([fixed, varied, trusted]), show_progress_bars():
        if len(retimed) == 1:
            print(*_describe_bottlenecks(retimed[0], varied), sep="\n")
        else:
            console.print("", *build_sweep_tables(_bottleneck_rows(retimed, varied), console.width))
    for line in dict.fromkeys(line for result in retimed for line in result.notes):
        print(line)
    folder = out or path / "retimed"
    print(f"Retimings: {shown(folder) if len(retimed) == 1 else f'retimed/ in each run of {shown(path)}'}")
    return {
        "runs": [
            {
                "run": shown(result.run),
                "networks": [
                    {"changes": changes, "summary": row, "link_bytes_per_step": sizes, "bottleneck": limit.to_dict()}
                    | ({"steady_means": means} if means else {})
                    for (changes, row), sizes, means, limit in zip(
                        result.rows, result.link_bytes, result.steady_means, result.bottlenecks, strict=True
                    )
                ],
            }
            for result in retimed
        ],
        "notes": list(dict.fromkeys(line for result in retimed for line in result.notes)),
    }


def _rows_by_network(retimed: RetimingResults, varied: Mapping[str, Any]) -> Sequence[tuple[RowTexts, RowTexts]]:
    """Return one table row per network, with a single run's time breakdown and bytes sent."""
    titles = shorten_keys(list(varied))
    rows = []
    links = {
        key: f"{key.removeprefix('network.').removesuffix('_bandwidth')}-link bytes"
        for key in varied
        if any(key in sizes for sizes in retimed.link_bytes)
    }
    for (changes, whole), sizes, means in zip(retimed.rows, retimed.link_bytes, retimed.steady_means, strict=True):
        summary: dict[str, Any] = {**whole, **means}
        if means:
            sent = summary["sent_bytes_per_worker_per_step"] * summary["workers"]
        else:
            sent = summary["sent_bytes_total"] / max(1, summary["steps"])
        numbers = {
            "simulated": summary["simulated_seconds"],
            **({} if summary.get("step_seconds") is None else {"step": summary["step_seconds"]}),
            **{title: sizes.get(key) for key, title in links.items()},
            "slow-link bytes": summary["bottleneck_bytes_per_step"],
            "total bytes": sent,
            **{
                title: summary[f"{column}_per_step"]
                for title, column in zip(("compute", "exposed", "hidden"), STEP_TIME_COLUMNS, strict=True)
            },
        }
        rows.append(({title: value_label(changes[key]) for key, title in titles.items()}, numbers))
    formatted = _format_columns(rows, sizes=[*links.values(), "slow-link bytes", "total bytes"])
    taken = [describe_buckets(summary) for _, summary in retimed.rows]
    if not any(taken):
        return formatted
    return [({**names, "buckets": text or "-"}, cells) for (names, cells), text in zip(formatted, taken, strict=True)]


def _format_columns(
    rows: Sequence[tuple[RowTexts, Mapping[str, float | None]]], sizes: Sequence[str] = ()
) -> list[tuple[RowTexts, RowTexts]]:
    """Give each column one unit and equal decimals. Those titled ``sizes`` are in bytes, and the others in seconds."""
    columns = {}
    for title in dict.fromkeys(title for _, row in rows for title in row):
        # The rounding error of a difference of clock readings would appear as a tiny duration.
        values = [math.nan if (value := row.get(title)) is None else round(value, 12) for _, row in rows]
        texts = format_column(values, SIZE_SCALES if title in sizes else TIME_SCALES)
        columns[title] = [text.replace(" ", "") for text in texts]  # like the settings beside them
    return [(names, {title: texts[at] for title, texts in columns.items()}) for at, (names, _) in enumerate(rows)]


def _rows_by_run(retimed: Sequence[RetimingResults], varied: Mapping[str, Any]) -> Sequence[tuple[RowTexts, RowTexts]]:
    """Return one table row per run, with its simulated time under each network."""
    rows = []
    for result in retimed:
        cells = {
            _name_network(changes, varied) or "simulated": row["simulated_seconds"] for changes, row in result.rows
        }
        rows.append(({"run": result.run.name}, cells))
    return _format_columns(rows)


def _bucket_rows(retimed: Sequence[RetimingResults], varied: Mapping[str, Any]) -> list[tuple[RowTexts, RowTexts]]:
    """Return a table row for each run under ``overlap.buckets: auto``, with the number that it took on each network."""
    rows: list[tuple[RowTexts, RowTexts]] = []
    for result in retimed:
        cells = {_name_network(changes, varied) or "buckets": describe_buckets(row) for changes, row in result.rows}
        if any(cells.values()):
            rows.append(({"buckets of": result.run.name}, {name: text or "-" for name, text in cells.items()}))
    return rows


def _bottleneck_rows(retimed: Sequence[RetimingResults], varied: Mapping[str, Any]) -> list[tuple[RowTexts, RowTexts]]:
    """Return one table row per run, with its bottleneck under each network."""
    rows: list[tuple[RowTexts, RowTexts]] = []
    for result in track(retimed, "Finding bottlenecks"):
        names = [_name_network(changes, varied) or "limit" for changes, _ in result.rows]
        labels = [bottleneck.label for bottleneck in result.bottlenecks]
        rows.append(({"bottleneck of": result.run.name}, dict(zip(names, labels, strict=True))))
    return rows


def _describe_bottlenecks(retimed: RetimingResults, varied: Mapping[str, Any]) -> list[str]:
    """Return a line for each distinct bottleneck, with the figures of the first network that has it."""
    groups: dict[tuple[object, ...], list[tuple[str, Bottleneck]]] = {}
    for (changes, _), bottleneck in zip(retimed.rows, retimed.bottlenecks, strict=True):
        link = bottleneck.link if bottleneck.limit == "bandwidth" else None
        name = _name_network(changes, varied)
        key = bottleneck.limit, link, bottleneck.latency is None
        groups.setdefault(key, []).append((f"({name})" if len(varied) > 1 else name, bottleneck))
    lines = []
    for (name, bottleneck), *others in groups.values():
        likewise = f" Likewise at {join_words([other for other, _ in others], limit=_MAX_NAMED)}." if others else ""
        lines.append(bottleneck.describe(f"at {name}" if len(retimed.rows) > 1 else "") + likewise)
    return lines


def _name_network(changes: Mapping[str, Any], varied: Mapping[str, Any]) -> str:
    return ", ".join(value_label(changes[key]) for key in varied)
