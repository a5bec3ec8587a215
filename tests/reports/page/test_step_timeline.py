"""Trace summaries for the report: one step, a bounded number of spans, and a graph built from link names."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

import simdist
from simdist._src.reports.page import step_timeline
from simdist._src.reports.page.step_timeline import (
    MAX_SPANS,
    MAX_WORKERS,
    build_link_graph,
    extract_timeline,
    summarize_timeline,
    summarize_trace,
)
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.storage.perfetto import LINK_LOAD_KEY, WAIT_ROW
from simdist._src.runs.storage.run_reader import find_runs, read_run
from simdist._src.runs.storage.trace_reader import TraceEvent

SCENARIO = simdist.Scenario(
    steps=3, workload={"name": "teacher"}, mesh={"replicas": 2, "shards": 2}, optimizer={"name": "adamw", "lr": 0.01}
)


def events(workers: int, spans: int, steps: int = 2) -> Iterator[TraceEvent]:
    """Spans of one second, one after the other; the first of a step is computing."""
    for tid, name in enumerate(("compute", "shards", WAIT_ROW)):
        yield {"ph": "M", "name": "thread_name", "pid": 0, "tid": tid, "args": {"name": name}}
    for worker in range(workers):
        for at in range(steps * spans):
            args = {"step": 1 + at // spans, **({"purpose": "grad_reduce"} if at % spans else {})}
            look = {"name": "forward root", "pid": worker, "tid": int(at % spans > 0), "args": args}
            yield {"ph": "X", "ts": at * 1e6, "dur": 1e6, **look}


@pytest.mark.slow
@pytest.mark.parametrize(("workers", "spans"), [(1, 3), (3, 5), (64, 4), (20, MAX_SPANS // 4), (1, MAX_SPANS + 1)])
def test_a_timeline_is_of_one_step_and_small(workers: int, spans: int) -> None:
    found = extract_timeline([*events(workers, spans)])
    assert found is not None
    assert found["step"] == 2
    assert found["of"] == workers
    assert len(found["workers"]) <= MAX_WORKERS
    assert len(found["spans"]) <= MAX_SPANS
    assert found["length"] == min(spans, MAX_SPANS) * 1e6
    assert {span[0] for span in found["spans"]} == {*found["workers"]}
    first = found["spans"][0]
    assert [found["rows"][first[1]], found["names"][first[2]], found["kinds"][first[3]], *first[4:]] == [
        "compute", "forward root", "forward", 0.0, 1e6,
    ]  # fmt: skip
    assert found["kinds"][1:] == ["gradient reduction"]


def test_the_step_in_which_workers_meet_is_drawn_and_waiting_is_what_is_left() -> None:
    alone: TraceEvent = {"ph": "X", "name": "forward", "pid": 0, "tid": 0, "dur": 1.0}
    meeting: list[TraceEvent] = [
        {**alone, "ts": 1.0, "args": {"step": 2}},
        {**alone, "ts": 2.0, "tid": 1, "args": {"step": 2}},
    ]
    others: list[TraceEvent] = [{**alone, "ts": float(step), "args": {"step": step}} for step in (0, 3, 4)]
    found = extract_timeline([*others, *meeting])
    assert found is not None
    assert found["step"] == 2
    waiting: TraceEvent = {"ph": "X", "name": "wait", "pid": 0, "tid": 2, "ts": 0.0, "dur": 1.0, "args": {}}
    assert extract_timeline([waiting, *events(1, 0)]) is None


def both(*pairs: tuple[str, str]) -> dict[str, float]:
    return {f"{one}->{other}": 50.0 for pair in pairs for one, other in (pair, pair[::-1])}


@pytest.mark.parametrize(
    ("links", "levels"),
    [
        (both(("h2", "s"), ("h10", "s")), [["h2", "h10"], ["s"]]),
        (both(("a", "x"), ("b", "x"), ("c", "y"), ("d", "y"), ("x", "r"), ("y", "r")), [[*"abcd"], ["x", "y"], ["r"]]),
        (both(("a", "b"), ("b", "c"), ("c", "a")), [["a", "b", "c"]]),
        (both(("a", "b")), [["a", "b"]]),
        ({**both(("a", "s"), ("b", "s")), "s->idle": 0.0}, [["a", "b"], ["s"]]),
        ({"a<->b": 1.0, "worker0->a inside": 0.0}, [["a", "b"]]),
    ],
)
def test_hosts_stand_below_their_switches(links: dict[str, float], levels: list[list[str]]) -> None:
    found = build_link_graph(links)
    assert found is not None
    assert found["levels"] == levels
    nodes = [name for level in levels for name in level]
    drawn = {f"{nodes[one]}{'<->' if way else '->'}{nodes[other]}": load for one, other, way, load in found["links"]}
    assert drawn == {name: load for name, load in links.items() if load}


@pytest.mark.parametrize(
    "text", [None, "{", '{"traceEvents": [{"ph": "X", "ts": "soon"}]}', '{"traceEvents": [{"ph": "X"}]}', "[]"]
)
def test_what_cannot_be_drawn_is_said_and_refuses_no_report(text: str | None, tmp_path: Path) -> None:
    path = tmp_path / "trace.json"
    if text is not None:
        path.write_text(text)
    found = summarize_trace(path)
    assert [*found] == ["missing"]
    assert str(path) in found["missing"]


def test_a_trace_without_links_says_why(tmp_path: Path) -> None:
    path = tmp_path / "trace.json"
    path.write_text(
        json.dumps({"traceEvents": [*events(1, 2)], "otherData": {"links": "not drawn: too many", LINK_LOAD_KEY: {}}})
    )
    found = summarize_trace(path)
    assert found["timeline"]
    assert found["network"] is None
    assert "not drawn: too many" in found["missing"]


def test_a_run_of_a_sweep_has_no_trace_and_is_replayed_to_the_same_timeline(tmp_path: Path) -> None:
    simdist.run(SCENARIO, tmp_path / "alone", progress=False)
    simdist.sweep(SCENARIO, {"seed": [0]}, tmp_path / "sweep", progress=False)
    (swept,) = find_runs([tmp_path / "sweep"])
    assert not [*swept.path.rglob("trace.json")]
    expected = summarize_trace(tmp_path / "alone" / "trace.json")
    assert expected["timeline"]["spans"]
    assert summarize_timeline(swept) == expected


def test_a_retiming_is_replayed_under_its_own_network(tmp_path: Path) -> None:
    run = simdist.run(SCENARIO, tmp_path / "run", progress=False)
    (retimed,) = simdist.retime(run, bandwidth="3Mbit/s", timeline=True)
    file = retimed.record.timed_path / "trace.json"
    expected = summarize_trace(file)
    file.unlink()
    assert summarize_timeline(retimed.record) == expected != summarize_timeline(run.record)


def test_only_the_first_steps_of_a_synchronous_run_are_replayed(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(step_timeline, "REPLAYED_STEPS", 2)
    methods = {"synchronous": {}, "gossip": {"schedule": "gossip"}}
    for name, changes in methods.items():
        simdist.run(override(SCENARIO, changes), tmp_path / name, progress=False)
        (tmp_path / name / "trace.json").unlink()
    synchronous, gossip = (summarize_timeline(read_run(tmp_path / name)) for name in methods)
    assert synchronous["timeline"]["step"] == 2
    assert gossip == {"missing": "For a timeline, retime with --timeline."}
