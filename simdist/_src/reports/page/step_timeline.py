"""A compact summary of a run's trace for the HTML report: one step's timeline and the load on each link."""

from __future__ import annotations

import itertools
import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from simdist._src.base.errors import InputError
from simdist._src.reports.figures.bytes import traffic_name
from simdist._src.runs.retime.inputs import read_shown_config
from simdist._src.runs.retime.replay import RecordedLockstepRun, load_recorded_run
from simdist._src.runs.storage.perfetto import WAIT_ROW
from simdist._src.runs.storage.run_reader import Run
from simdist._src.runs.storage.schemas import damaged_file_error
from simdist._src.runs.storage.trace_reader import TraceEvent, TraceSchema, read_trace

#: maximum numbers of workers and of spans (over all workers) in the timeline
MAX_WORKERS, MAX_SPANS = 8, 3000
#: size in bytes above which a trace is not loaded
MAX_TRACE_BYTES = 50_000_000
#: steps that are replayed for a timeline; after the first few, only those with non-blocking collectives are drawn
REPLAYED_STEPS = 128


def summarize_timeline(run: Run) -> dict[str, Any]:
    """Summarize the timeline of ``run`` as JSON data with the keys ``timeline``, ``network`` and ``missing``.

    A synchronous run without a ``trace.json``, such as one of a sweep, is replayed. ``missing`` explains any part that
    is unavailable, so an unreadable trace does not fail the report.
    """
    path = run.timed_path / "trace.json"
    if path.exists() or not (run.recorded_path / "program.json").exists():
        return summarize_trace(path, skip_first=run.launched)
    try:
        conditions = read_shown_config(replace(run, changes={}, connections=None))  # as a file would have them
        recorded = load_recorded_run(run.recorded_path, conditions)
        if not isinstance(recorded, RecordedLockstepRun):
            return {"missing": "For a timeline, retime with --timeline."}
        trace = recorded.trace_steps(conditions, REPLAYED_STEPS)
    except InputError as error:
        return {"missing": str(error)}
    return _summarize(TraceSchema.model_validate(trace.to_dict()), run.launched)


def summarize_trace(path: Path, skip_first: bool = False) -> dict[str, Any]:
    """Return :func:`summarize_timeline` for a trace file. For ``skip_first``, see :func:`extract_timeline`."""
    try:
        if path.is_file() and path.stat().st_size > MAX_TRACE_BYTES:
            return {"missing": "trace.json is too large for a page; open it in Perfetto"}
        return _summarize(read_trace(path), skip_first)
    except InputError as error:
        return {"missing": str(error)}
    except KeyError:
        return {"missing": str(damaged_file_error(path, "it is not a simdist trace"))}


def _summarize(trace: TraceSchema, skip_first: bool) -> dict[str, Any]:
    load = trace.otherData.load
    why = trace.otherData.links or "not recorded"
    if load is None:
        why = "an earlier version of simdist did not record their load"
    return {
        "timeline": extract_timeline(trace.traceEvents, skip_first),
        "network": build_link_graph(load or {}),
        "missing": "" if load else f"Links: {why}.",
    }


def extract_timeline(events: Sequence[TraceEvent], skip_first: bool = False) -> dict[str, Any] | None:
    """Extract one step's timeline from trace events as JSON data; return None if there are no spans.

    Each span is ``[worker, row, name, kind, begin, length]``. Times are in microseconds, and row, name and kind are
    indices into the lists ``rows``, ``names`` and ``kinds``.

    Args:
        skip_first: whether to prefer any other step to the first, which includes a launched script's setup.
    """
    titles = {event["tid"]: str(event["args"].get("name")) for event in events if event.get("name") == "thread_name"}
    spans = [event for event in events if event.get("ph") == "X" and titles.get(event["tid"]) != WAIT_ROW]
    in_step = Counter(step for event in spans if isinstance(step := event["args"].get("step"), int))
    # pick the step with the most spans: with periodic synchronization, that is a synchronizing step
    step = max(in_step, key=lambda step: (step > 1 or not skip_first, in_step[step], step), default=None)
    spans = [event for event in spans if event["args"].get("step") == step]
    if not spans:
        return None
    workers = sorted({event["pid"] for event in spans})
    count = max(1, min(MAX_WORKERS, MAX_SPANS * len(workers) // len(spans)))
    shown = workers[:: -(-len(workers) // count)]
    spans = sorted((event for event in spans if event["pid"] in shown), key=lambda event: event["ts"])[:MAX_SPANS]
    begin = spans[0]["ts"]
    rows = [*dict.fromkeys(titles.get(tid, str(tid)) for tid in sorted({event["tid"] for event in spans}))]
    # These assign consecutive indices in order of first use.
    names, kinds = (defaultdict[str, int](itertools.count().__next__) for _ in range(2))
    drawn = [
        [
            event["pid"],
            rows.index(titles.get(event["tid"], str(event["tid"]))),
            names[event["name"]],
            kinds[traffic_name(str(event["args"].get("purpose") or event["name"].partition(" ")[0]), "")],
            round(event["ts"] - begin, 2),
            round(event["dur"], 2),
        ]
        for event in spans
    ]
    length = max(event["ts"] + event["dur"] for event in spans) - begin
    timeline_data = {"rows": rows, "names": [*names], "kinds": [*kinds], "spans": drawn}
    return {"step": step, "workers": shown, "of": len(workers), "length": length, **timeline_data}


# --- the network -------------------------------------------------------------------------------------------------

_LINK_NAME = re.compile(r"(.+?)(<?->)(.+)")


def build_link_graph(load: Mapping[str, float]) -> dict[str, Any] | None:
    """Reconstruct the network graph from link names and loads, omitting idle nodes.

    Returns:
        None if there are no links. Otherwise ``levels`` lists node names by layer: hosts (nodes with one neighbor),
        then their switches, and so on, or a single layer if there is no hierarchy. ``links`` holds ``[source index,
        target index, bidirectional, load in percent]``.
    """
    links = [
        (match[1], match[2], match[3], percent)
        for name, percent in load.items()
        if (match := _LINK_NAME.fullmatch(name))
    ]
    busy = {end for source, _, target, percent in links if percent > 0 for end in (source, target)}
    links = [link for link in links if link[0] in busy and link[2] in busy]
    neighbors: dict[str, set[str]] = {name: set() for name in sorted(busy, key=_natural_key)}
    for source, _, target, _ in links:
        neighbors[source].add(target)
        neighbors[target].add(source)
    if not links:
        return None
    levels = _levels(neighbors)
    indices = {name: index for index, name in enumerate(name for level in levels for name in level)}
    drawn = [[indices[source], indices[target], arrow == "<->", percent] for source, arrow, target, percent in links]
    return {"levels": levels, "links": drawn}


def _levels(neighbors: Mapping[str, Iterable[str]]) -> list[list[str]]:
    """Group nodes by distance from the nearest host, ordering each level by its neighbors in the level below."""
    level = [name for name, others in neighbors.items() if len({*others}) == 1]
    if not level or len(level) == len(neighbors):
        return [[*neighbors]]
    levels, seen = [level], {*level}
    while level := [*dict.fromkeys(other for name in level for other in sorted(neighbors[name]) if other not in seen)]:
        seen.update(level)
        levels.append(level)
    return levels


def _natural_key(name: str) -> list[tuple[int, str]]:
    """Return a natural sort key, so that ``host10`` follows ``host9``."""
    return [(int(part), "") if part.isdecimal() else (-1, part) for part in re.split(r"(\d+)", name)]
