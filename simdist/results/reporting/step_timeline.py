"""What ``trace.json`` tells about a step, small enough for a page: who computes when, and what links carry."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Annotated, Any

from pydantic import Field, ValidationError
from typing_extensions import TypedDict

from simdist.errors import InputError
from simdist.results.figures.bytes import traffic_name
from simdist.results.io.perfetto import LOAD, WAITS
from simdist.results.io.schemas import Amount, Count, Saved, damaged, read_json

#: what a page draws at most: workers, and spans of all of them
WORKERS, SPANS = 8, 3000
#: bytes of a trace that a page is worth waiting for
LARGEST = 50_000_000


class Event(TypedDict, total=False):
    """An event of Chrome's trace format: there may be a hundred thousand."""

    ph: str
    name: str
    pid: Count
    tid: Count
    ts: Amount
    dur: Amount
    args: dict[str, Any]


class Other(Saved):
    """What we say beside the events."""

    links: str = ""
    load: dict[str, Annotated[float, Field(ge=0, le=1e9)]] | None = Field(None, alias=LOAD)


class Trace(Saved):
    """``trace.json``."""

    traceEvents: list[Event] = Field(default_factory=list)
    otherData: Other = Field(default_factory=Other)


def inside_step(path: Path) -> dict[str, Any]:
    """Return what a page draws of a trace: ``timeline``, ``network``, and under ``missing`` why something is not there.

    A picture that cannot be drawn is no reason to refuse a report.
    """
    try:
        if path.is_file() and path.stat().st_size > LARGEST:
            return {"missing": "trace.json is too large for a page; open it in Perfetto"}
        trace = Trace.model_validate(read_json(path, Saved))
        load, why = trace.otherData.load, trace.otherData.links or "not recorded"
        if load is None:
            why = "an earlier version of simdist did not record their load"
        return {
            "timeline": timeline(trace.traceEvents),
            "network": network(load or {}),
            "missing": "" if load else f"Links: {why}.",
        }
    except InputError as error:
        return {"missing": str(error)}
    except (ValidationError, KeyError):
        return {"missing": str(damaged(path, "it is not a simdist trace"))}


def timeline(events: Sequence[Event]) -> dict[str, Any] | None:
    """Return spans ``[worker, row, name, kind, begin, length]``; None: there are none.

    Times are in microseconds; row, name and kind are places in lists beside.
    """
    titles = {event["tid"]: str(event["args"].get("name")) for event in events if event.get("name") == "thread_name"}
    spans = [event for event in events if event.get("ph") == "X" and titles.get(event["tid"]) != WAITS]
    in_step = Counter(step for event in spans if isinstance(step := event["args"].get("step"), int))
    # where workers meet only now and then, the step in which they do
    step = max(in_step, key=lambda step: (in_step[step], step), default=None)
    spans = [event for event in spans if event["args"].get("step") == step]
    if not spans:
        return None
    workers = sorted({event["pid"] for event in spans})
    count = max(1, min(WORKERS, SPANS * len(workers) // len(spans)))
    shown = workers[:: -(-len(workers) // count)]
    spans = sorted((event for event in spans if event["pid"] in shown), key=lambda event: event["ts"])[:SPANS]
    begin = spans[0]["ts"]
    rows, names, kinds = (_Numbers() for _ in range(3))
    for tid in sorted({event["tid"] for event in spans}):
        rows.number(titles.get(tid, str(tid)))
    drawn = [
        [
            event["pid"],
            rows.number(titles.get(event["tid"], str(event["tid"]))),
            names.number(event["name"]),
            kinds.number(traffic_name(str(event["args"].get("purpose") or event["name"].partition(" ")[0]), "")),
            round(event["ts"] - begin, 2),
            round(event["dur"], 2),
        ]
        for event in spans
    ]
    length = max(event["ts"] + event["dur"] for event in spans) - begin
    found = {"rows": [*rows], "names": [*names], "kinds": [*kinds], "spans": drawn}
    return {"step": step, "workers": shown, "of": len(workers), "length": length, **found}


class _Numbers(dict[str, int]):
    """Numbers texts in the order in which they come."""

    def number(self, text: str) -> int:
        return self.setdefault(text, len(self))


# --- the network -------------------------------------------------------------------------------------------------

_ENDS = re.compile(r"(.+?)(<?->)(.+)")


def network(load: Mapping[str, float]) -> dict[str, Any] | None:
    """Return a network as the names of its links tell it, without nodes that send nothing; None: there are no links.

    Returns:
        ``levels`` of nodes: hosts, which have one neighbour, then the switches that they are attached to, and so on;
        one level where all are alike. ``links``: ``[place, place, whether both ways, percent]``.
    """
    links = [
        (found[1], found[2], found[3], percent) for name, percent in load.items() if (found := _ENDS.fullmatch(name))
    ]
    busy = {end for one, _, other, percent in links if percent > 0 for end in (one, other)}
    links = [link for link in links if link[0] in busy and link[2] in busy]
    neighbours: dict[str, set[str]] = {name: set() for name in sorted(busy, key=_by_number)}
    for one, _, other, _ in links:
        neighbours[one].add(other)
        neighbours[other].add(one)
    if not links:
        return None
    levels = _levels(neighbours)
    places = {name: place for place, name in enumerate(name for level in levels for name in level)}
    drawn = [[places[one], places[other], how == "<->", percent] for one, how, other, percent in links]
    return {"levels": levels, "links": drawn}


def _levels(neighbours: Mapping[str, Iterable[str]]) -> list[list[str]]:
    """Return nodes by how far they are from the nearest host, each level in the order of what is below it."""
    level = [name for name, others in neighbours.items() if len({*others}) == 1]
    if not level or len(level) == len(neighbours):
        return [[*neighbours]]
    found, seen = [level], {*level}
    while level := [*dict.fromkeys(other for name in level for other in sorted(neighbours[name]) if other not in seen)]:
        seen.update(level)
        found.append(level)
    return found


def _by_number(name: str) -> list[tuple[int, str]]:
    """Sort ``host10`` behind ``host9``."""
    return [(int(part), "") if part.isdecimal() else (-1, part) for part in re.split(r"(\d+)", name)]
