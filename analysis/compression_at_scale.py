"""Plot planned step time against bandwidth, with one panel per worker count and one line per method.

    python analysis/compression_at_scale.py PLANS... [--out DIR]

PLANS are folders written by `simdist plan --out` and retimed with `simdist retime`; see
scenarios/compression_at_scale.py. Writes ``step_time_vs_bandwidth`` (PNG, SVG and CSV) and prints a Markdown table.
"""

from __future__ import annotations

import argparse
from collections.abc import Mapping, Sequence
from pathlib import Path

from matplotlib.figure import Figure

from simdist._src.base.files.formats.csv_writer import write_csv
from simdist._src.base.files.formats.markdown import format_markdown_table
from simdist._src.reports.figures.comparison import save_figure
from simdist._src.reports.figures.style import (
    add_line_legend,
    line_styles,
    new_figure,
    plain_number,
    set_bandwidth_axis,
    set_log_ticks,
    with_style,
)
from simdist._src.runs.storage.grouping import identify_runs
from simdist._src.runs.storage.labels import rate_label
from simdist._src.runs.storage.run_reader import Run, find_runs

#: method -> workers -> bandwidth in bit/s -> seconds of a step
Curves = Mapping[str, Mapping[int, Mapping[float, float]]]


def workers(run: Run) -> int:
    """Return the size of a run's mesh."""
    mesh = run.scenario["mesh"]
    return int(mesh["replicas"] * mesh["shards"])


def curves(runs: Sequence[Run]) -> dict[str, dict[int, dict[float, float]]]:
    """Return the step times of every plan and its retimings, grouped by method and worker count."""
    found: dict[str, dict[int, dict[float, float]]] = {}
    for run, place in zip(runs, identify_runs([{**run.scenario, "mesh": {}} for run in runs]), strict=True):
        times = found.setdefault(place.method, {}).setdefault(workers(run), {})
        for one in run.retimed:
            times[one.bandwidth] = float(one.steps["simulated_seconds"][-1]) / len(one.steps["step"])
    return found


@with_style
def figure_of(found: Curves) -> Figure:
    """Plot step time against bandwidth."""
    sizes = sorted({size for by_size in found.values() for size in by_size})
    figure, panels = new_figure(3.7, len(sizes))
    styles = line_styles(list(found))
    every = [seconds for by_size in found.values() for times in by_size.values() for seconds in times.values()]
    rates = [rate for by_size in found.values() for times in by_size.values() for rate in times]
    for axes, size in zip(panels, sizes, strict=True):
        for name, by_size in found.items():
            times = sorted(by_size.get(size, {}).items())
            axes.plot([rate for rate, _ in times], [seconds for _, seconds in times], **styles[name].keywords())
        axes.set_yscale("log")
        axes.set_title(f"{size:,} workers", fontsize=10)
        set_bandwidth_axis(axes, rates)
        axes.set_xlabel("")
        axes.tick_params(axis="x", labelsize=8, rotation=35)
    low, high = min(every) / 1.15, max(every) * 1.15
    panels[0].set_ylim(low, high)
    set_log_ticks(panels[0].yaxis, low, high, plain_number)
    panels[0].set_ylabel("Simulated time of a step (s, log)")
    figure.supxlabel("Bandwidth of a GPU's network card (log)", fontsize=10)
    add_line_legend(figure, styles)
    return figure


def main(arguments: list[str] | None = None) -> None:
    """Write the figure and its data to ``--out``, and print a table."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("plans", nargs="+", type=Path, help="folders of `simdist plan --out`, with retimings")
    parser.add_argument("--out", type=Path, default=Path("figures"), help="folder for the figure and data")
    given = parser.parse_args(arguments)

    found = curves(find_runs(given.plans))
    if not any(times for by_size in found.values() for times in by_size.values()):
        parser.error("these plans have no retimings: simdist retime PLAN network.bandwidth=...")
    stem = given.out / "step_time_vs_bandwidth"
    save_figure(figure_of(found), stem)
    rows = [
        (name, size, rate, seconds)
        for name, by_size in found.items()
        for size, times in sorted(by_size.items())
        for rate, seconds in sorted(times.items())
    ]
    write_csv(stem.with_suffix(".csv"), ["method", "workers", "bandwidth_bit_per_second", "step_seconds"], rows)
    rates = sorted({rate for _, _, rate, _ in rows})
    cells = [
        [name, f"{size:,}", *(f"{times[rate]:.3g}" if rate in times else "" for rate in rates)]
        for name, by_size in found.items()
        for size, times in sorted(by_size.items())
    ]
    print(format_markdown_table(["method", "workers", *map(rate_label, rates)], cells))


if __name__ == "__main__":
    main()
