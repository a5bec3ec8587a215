"""``simdist launch``: the launch, and the summary that it prints."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from simdist._src.base.errors import InputError, format_command
from simdist._src.base.machine.terminal import print_notice
from simdist._src.base.settings.units import SECONDS_PER_DAY, format_days, format_rate, format_size, format_time
from simdist._src.clock.network.builtin_topologies.sites import Sites
from simdist._src.clock.timing.compute.uncertainty import is_estimated
from simdist._src.extras.launcher.driver.caveats import describe_caveats, find_launch_range, omits_most_bytes
from simdist._src.extras.launcher.driver.execution import launch_script
from simdist._src.extras.launcher.driver.host_limit import describe_host_limit
from simdist._src.runs.measured_step import MeasuredStep
from simdist._src.runs.replay.bottleneck import Bottleneck
from simdist._src.runs.resume_validation import check_timing_keys
from simdist._src.runs.retime.run_bottleneck import find_run_bottleneck
from simdist._src.runs.retime.runner import retime_run
from simdist._src.runs.scenario.launch_loading import load_launch
from simdist._src.runs.scenario.launch_settings import LaunchSettings
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.storage.imported_losses import describe_ending
from simdist._src.runs.sweep.grid import expand_grid

#: Number of kinds of communication that the summary lists.
_MAX_LISTED = 5


def parse_wire(texts: Sequence[str]) -> dict[str, str]:
    """Parse ``OP=CODEC`` options; raise InputError for any other form."""
    for text in texts:
        if "=" not in text:
            raise InputError(f"--wire: got {text!r}; expected OP=CODEC, such as all_gather=int8")
    return {op.strip(): codec.strip() for op, _, codec in (text.partition("=") for text in texts)}


def run_launch(
    settings: LaunchSettings,
    out: Path | None,
    ray_address: str | None,
    *,
    quiet: bool,
    as_json: bool,
    shown: Callable[[Path], str] = str,
    over: Mapping[str, list[Any]] | None = None,
    measured: MeasuredStep | None = None,
) -> dict[str, Any]:
    """Launch the script, print the answer, and return the ``--json`` result.

    Args:
        over: timing settings by dotted key. The launch has their first values, and is retimed for all combinations.
        measured: the speed of a real step, to which the passes are scaled.
    """
    if over:
        check_timing_keys(over)
        settings = override(settings, expand_grid(settings, over)[0].changes)
    # With --json, standard output must hold nothing else.
    stdout = 2 if as_json else None
    folder = launch_script(settings, out, ray_address=ray_address, stdout=stdout, log=print_notice, measured=measured)
    summary = json.loads((folder / "summary.json").read_text(encoding="utf-8"))
    settings = load_launch(folder, {}) or settings  # the launch may have changed the workers and the speed
    retimed = retime_run(folder, over, finds_bottlenecks=True) if over else None
    rows = retimed.rows if retimed else [({}, summary)]
    bottlenecks = retimed.bottlenecks if retimed else [find_run_bottleneck(folder, settings)]
    results = list(zip(rows, bottlenecks, strict=True))
    if not quiet:
        for (changes, result), bottleneck in results:
            title = ", ".join(f"{key}={value}" for key, value in changes.items() if key != "network.bandwidth")
            print("\n" + (title and f"{title}: ") + describe_launch(result, override(settings, changes), bottleneck))
        if measured is None and is_estimated(settings.compute) and settings.launch.compute != "measured":
            low, high = find_launch_range(summary, settings.compute)
            print(
                f"GPU time is estimated, and may be {low:g} to {high:g} times as long. To scale it to a step that you "
                "timed on these GPUs, add --measured 1.2s."
            )
        retime = format_command("retime", shown(folder), "network.bandwidth=10Mbit/s,1Gbit/s")
        if _count_sites(settings) != 1:  # one site has no link with that rate
            print(f"`{retime}` tries other networks")
    print(f"Run folder: {shown(folder)}")
    networks = [{"changes": changes, **row, "bottleneck": limit.to_dict()} for (changes, row), limit in results]
    others = {"retimed": networks} if retimed else {}
    return {"folder": shown(folder), **summary, "bottleneck": bottlenecks[0].to_dict(), **others}


def describe_launch(summary: Mapping[str, Any], settings: LaunchSettings, bottleneck: Bottleneck | None = None) -> str:
    """Return the answer of a launch: its time, its bottleneck and, with ``--shapes-only``, whether it fits."""
    where = f"{summary['workers']} workers {_describe_links(settings)}"
    lines = _describe_curve(summary, where) if summary.get("imported_losses") else _describe_steps(summary, where)
    lines[1:1] = describe_caveats(summary) + describe_host_limit(summary, settings.compute)
    if omits_most_bytes(summary):
        lines.insert(1, "Most bytes were left out, so the real step takes longer, and its bottleneck is unknown.")
    elif bottleneck is not None and summary["simulated_seconds"]:
        lines.insert(1, bottleneck.describe())
    if groups := summary.get("isolated_groups"):
        lines.insert(1, f"This is a lower bound: --max-steps came before {groups} groups of ranks synchronized.")
    if memory := summary.get("peak_memory"):
        capacity = f" of {format_size(memory['device_bytes'])}" if memory["device_bytes"] else ""
        used, reserved = (format_size(memory[key], digits=3) for key in ("in_use_bytes", "reserved_bytes"))
        sizes = f"{used} in use, {reserved} reserved"
        lines.insert(1, f"Peak memory: {memory['verdict']} ({sizes}{capacity}, on rank {memory['rank']}).")
    return "\n".join(lines)


def _count_sites(settings: LaunchSettings) -> int:
    """Return the number of sites, or 0 if the topology has none."""
    network = settings.network
    return len(network.clusters(network.hosts_needed(settings.workers))) if isinstance(network, Sites) else 0


def _describe_links(settings: LaunchSettings) -> str:
    network = settings.network
    if not isinstance(network, Sites):
        return f"at {format_rate(network.bandwidth)}"
    sites = _count_sites(settings)
    if sites == 1:
        return "at one site"
    rates = [rate for site in range(sites) for rate in network.get_link(site)[:2]]
    span = " to ".join(map(format_rate, sorted({min(rates), max(rates)})))
    kind = "nodes" if sites * (settings.launch.workers_per_node or 0) == settings.workers else "sites"
    return f"at {span} between {sites} {kind}"


def _describe_curve(summary: Mapping[str, Any], where: str) -> list[str]:
    seconds, steps = summary["simulated_seconds"], summary["steps"]
    total = format_days(seconds / SECONDS_PER_DAY)
    return [
        f"{total} {describe_ending(summary)} on {where}, in {steps:,} steps of {format_time(seconds / steps)}.",
        f"The losses are from {summary['imported_losses']['file']}, which must have this script's global batch.",
        *summary["imported_losses"].get("reading", ()),
    ]


def _describe_steps(summary: Mapping[str, Any], where: str) -> list[str]:
    """Return the step time and a table of its communication."""
    seconds, kinds = summary["step_seconds"], summary["communication"]
    steady, has_steps = summary.get("steady_steps", {}), summary.get("has_steps", True)
    subject = "A step" if has_steps else "No update was seen. The whole script"
    period = f", averaged over its period of {steady['period']} steps" if (steady.get("period") or 1) > 1 else ""
    lines = [f"{subject} takes {format_time(seconds)} on {where}{period}."]
    if kinds and seconds:
        rows = [("per step" if has_steps else "in all", "calls", "sent per worker", "in flight")]
        rows += [
            (
                f"{kind['op']} ({kind['purpose']})",
                f"{kind['calls_per_worker_per_step']:.3g}",
                format_size(kind["sent_bytes_per_worker_per_step"]),
                format_time(kind["seconds_per_step"]),
            )
            for kind in kinds[:_MAX_LISTED]
        ]
        widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
        lines += [
            "  ".join([row[0].ljust(widths[0]), *map(str.rjust, row[1:], widths[1:], strict=True)]) for row in rows
        ]
    loss = "" if summary["final_train_loss"] is None else f", final loss {summary['final_train_loss']:.4g}"
    if has_steps:
        total = format_time(summary["simulated_seconds"])
        used = ""
        if steady and steady["first"] == steady["last"]:
            used = f"; the figures above are those of step {steady['first']}"
        elif steady:
            used = f"; the means are those of steps {steady['first']} to {steady['last']}"
        lines.append(f"{summary['steps']} steps in {total} of simulated time{loss}{used}")
    return lines
