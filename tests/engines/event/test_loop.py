"""End-to-end runs of the asynchronous programs in ``talks.py``, checked against hand-computed times.

The star has 1 ms per link and 8 Mbit/s by default, so an uncontended message of n bytes takes 2 ms + n us. Workers
compute one operation per second.
"""

from __future__ import annotations

import importlib
import json
import re
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pyarrow.parquet as pq
import pytest
import torch

from simdist._src.base.errors import DeadlockError, ProgramError
from simdist._src.clock.communication.event_log import EventLog
from simdist._src.clock.communication.ledger import Ledger
from simdist._src.clock.timing.event.clock import EventClock
from simdist._src.clock.timing.event.types import Event
from simdist._src.engines.collective_ops import pairwise_sum
from simdist._src.engines.event.block import CollectiveDelivery, EventBlock, ProgramSpec
from simdist._src.engines.event.loop import EventLoop
from simdist._src.engines.inline import inline_worker
from simdist._src.runs.builders import build_event_engine, build_job, build_task
from simdist._src.runs.event.accounting import ArrivalAccounting
from simdist._src.runs.event.record import make_wall_clock_pacer
from simdist._src.runs.runner import run
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.timing_builders import build_step_simulator, build_timeline
from simdist.program import MeshShape, Worker
from tests.engines import talks
from tests.engines.asked import wired
from tests.engines.talks import TalkProgram, drawn

MS = 1e-3
TEACHER = {"name": "teacher", "rows": 4, "columns": 3, "matrices": 1}

# -- running them -----------------------------------------------------------------------------------------------------


def scenario(program: str, workers: int = 4, *, bandwidth: Any = "8Mbit/s", **changes: Any) -> Scenario:
    own = {"Chatting": {"name": f"{talks.__file__}:Chatting"}, "Patient": {"name": f"{talks.__file__}:Patient"}}
    return Scenario.from_dict(
        {
            "steps": 4 if program in own else 1,
            "workload": TEACHER,
            "optimizer": {"name": "sgd", "lr": 0.1},
            "mesh": {"replicas": workers},
            "schedule": own.get(program, {"name": f"{talks.__file__}:Talk", "program_name": program}),
            "network": {"bandwidth": bandwidth, "latency": "1ms"},
            "compute": {"device": "custom", "peak_flops": 1.0, "mfu": 1.0},
            **changes,
        }
    )


@dataclass(frozen=True)
class Noted:
    """A row that a worker noted, and when."""

    worker: int
    seconds: float
    row: dict[str, Any]


class Played(ArrivalAccounting):
    """What became of a program."""

    def __init__(self, chosen: Scenario, timeline: EventClock) -> None:
        ledger = Ledger(chosen.mesh.shape, build_step_simulator(chosen).plans)
        super().__init__(ledger, timeline, chosen.workers, lambda sent, row: None)
        self.events: list[Event] = []
        self.heard: list[Noted] = []
        self.payload_refs = 0

    def on_completed(self, event: Event, step: int) -> None:
        self.events.append(event)
        super().on_completed(event, step)

    def on_diagnostic(self, worker: int, step: int, row: dict[str, Any]) -> None:
        self.heard.append(Noted(worker, self.timeline.clock(worker), row))

    def rows(self, worker: int) -> list[dict[str, Any]]:
        return [note.row for note in self.heard if note.worker == worker]

    def times(self, worker: int) -> list[float]:
        return [note.seconds for note in self.heard if note.worker == worker]

    @property
    def clocks(self) -> list[float]:
        return [self.timeline.clock(worker) for worker in range(self.workers)]

    @property
    def spans(self) -> list[tuple[Any, Any]]:
        """Begin and end of every transfer."""
        table = self.ledger.columns()
        return list(zip(table["start_seconds"], table["end_seconds"], strict=True))


def play(chosen: Scenario, hold: Callable[[float], None] | None = None) -> Played:
    timeline = build_timeline(chosen)
    found = Played(chosen, timeline)
    with build_event_engine(chosen, build_job(chosen, build_task(chosen))) as engine:
        loop = EventLoop(engine, timeline, found, EventLog(chosen.workers), hold=hold)
        loop.run()
    found.payload_refs = len(loop.payload_refs)
    return found


def close(*seconds: float) -> list[Any]:
    return [pytest.approx(time, rel=1e-12) for time in seconds]


# -- laws -------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("workers", [2, 3, 5])
@pytest.mark.parametrize("bandwidth", [8e6, 1e9])
def test_a_token_ring(workers: int, bandwidth: float) -> None:
    rounds = 3
    found = play(scenario("token_ring", workers, bandwidth=bandwidth))
    hop = 2 * MS + 1000 * 8 / bandwidth
    assert found.rows(0) == [{"hops": rounds * workers}]
    assert found.times(0) == close(rounds * workers * hop)
    assert [value for span in found.spans for value in span] == close(
        *(value for n in range(rounds * workers) for value in (n * hop, (n + 1) * hop))
    )
    columns = found.ledger.columns()
    rows = rounds * workers
    assert columns["sent_bytes_total"] == columns["payload_bytes"] == [1000] * rows
    assert columns["sent_bytes_per_worker"] == [1000.0] * rows
    for name, value in {"op": "send", "purpose": "pass", "tensor": "token", "plan": "direct", "codec": "fp32"}.items():
        assert columns[name] == [value] * rows, name
    assert found.payload_refs == 0


def test_messages_of_one_tag_keep_their_order() -> None:
    found = play(scenario("in_order", 2))
    assert found.rows(1) == [{"notes": ["other", "long", "short"]}]
    # 40 + 40 + 4000 bytes share one link: the last one leaves after 4080 us
    assert found.times(1) == close(2 * MS + 4080e-6)
    assert found.payload_refs == 0


def test_anybody_means_the_earliest_and_of_equals_the_lowest() -> None:
    found = play(scenario("race"))
    assert found.rows(0) == [{"sources": [3, 1, 2]}]
    # both messages of 1000 bytes share worker 0's downlink
    assert found.times(0) == close(0.1 + 2 * MS + 2000e-6)


def test_every_worker_computes_at_its_own_speed() -> None:
    compute = {"device": "custom", "peak_flops": 2.0, "mfu": 0.5, "speeds": {1: 4.0, 2: 0.5}}
    found = play(scenario("work_and_sleep", 3, compute=compute))
    assert [found.times(worker) for worker in range(3)] == [close(2.0, 2.5), close(0.5, 1.0), close(4.0, 4.5)]


def test_a_message_that_nobody_waits_for_travels_beside_the_work(monkeypatch: pytest.MonkeyPatch) -> None:
    beside = play(scenario("overlapping", 2))
    assert (beside.times(0), beside.times(1)) == (close(1.0), close(1.002))
    # schedules in files are loaded as a module of their own, where the program is looked up
    module = importlib.import_module(type(scenario("overlapping", 2).schedule).__module__)
    monkeypatch.setattr(module.overlapping, "__defaults__", (True,))
    waiting = play(scenario("overlapping", 2))
    assert (waiting.times(0), waiting.times(1)) == (close(2.002), close(1.002))


def test_what_is_on_its_way_does_not_change() -> None:
    assert play(scenario("changed_after_sending", 2)).rows(1) == [{"got": 250.0}]


def test_collectives_meet_whoever_comes_when() -> None:
    found = play(scenario("meet", mesh={"replicas": 2, "shards": 3}))
    x = [drawn(worker) for worker in range(6)]
    total = pairwise_sum(x)
    for worker in range(6):
        replica, shard = divmod(worker, 3)
        mine = x[3 * replica : 3 * replica + 3]
        sums = pairwise_sum(mine)
        columns = [x[shard], x[shard + 3]]
        expected = [
            total,
            sums / 3,
            torch.cat(mine, -1),
            sums[:, 4 * shard : 4 * shard + 4],
            torch.cat([one[:, 6 * replica : 6 * replica + 6] for one in columns], -2),
            x[5],
        ]
        assert found.rows(worker)[0]["values"] == [value.tolist() for value in expected]
    # the first one starts when worker 5 comes; groups are booked one by one
    assert found.spans[0][0] == 1.25
    columns_ = found.ledger.columns()
    assert columns_["groups"] == [1] * len(found.ledger)
    groups = {"workers": 1, "shards": 2, "replicas": 3}
    assert len(found.ledger) == sum(groups[axis] for axis in ["workers", *["shards"] * 3, "replicas", "workers"])
    # ring: 2 (n-1) S and (n-1) S in all, of 96 bytes each and 288 gathered
    sent: dict[str, int] = {}
    for op, total in zip(columns_["op"], columns_["sent_bytes_total"], strict=True):
        sent[str(op)] = sent.get(str(op), 0) + total
    assert sent == {
        "all_reduce": 2 * 5 * 96 + 2 * 2 * 2 * 96,
        "all_gather": 2 * 2 * 288,
        "reduce_scatter": 2 * 2 * 96,
        "all_to_all": 3 * 96,
        "broadcast": 5 * 96,
    }
    assert found.payload_refs == 0


def test_measurements_are_free_but_meet() -> None:
    found = play(scenario("measuring", 3, bandwidth="1kbit/s"))
    assert [found.times(worker) for worker in range(3)] == [[0.5]] * 3
    assert [found.rows(worker) for worker in range(3)] == [[{"total": 3.0}]] * 3
    assert len(found.ledger) == 0


def test_together_waits_and_works_at_once() -> None:
    found = play(scenario("receive_and_compute", 2))
    assert found.rows(1) == [{"source": 0}]
    # the message takes 1.002 s, the work 1.5 s
    assert found.times(1) == close(1.5)


@pytest.mark.parametrize("program", ["other_size", "other_shape", "other_op"])
def test_members_must_agree_on_a_collective(program: str) -> None:
    with pytest.raises(ProgramError, match=r"worker 0 .* worker 1 .*'x'"):
        play(scenario(program, 3))


def test_members_are_named_by_their_number_not_by_their_place(monkeypatch: pytest.MonkeyPatch) -> None:
    module = importlib.import_module(type(scenario("meet").schedule).__module__)

    async def program(worker: Worker) -> None:
        await worker.labelled("meet", "x").mesh.shards.sum(torch.ones((2, 5) if worker.index != 3 else (10,)))

    monkeypatch.setattr(module, "meet", program)
    with pytest.raises(ProgramError, match=r"worker 2 .* worker 3 .*'x'"):
        play(scenario("meet", mesh={"replicas": 2, "shards": 2}))


def test_messages_go_to_workers_only() -> None:
    with pytest.raises(ProgramError, match=r"worker 7.*0 to 2"):
        play(scenario("nobody_there", 3))


def test_mistakes_of_the_user_name_the_worker() -> None:
    with pytest.raises(ProgramError, match=r"worker 1 .*ZeroDivisionError: a mistake"):
        play(scenario("user_mistake", 3))


EVERYBODY = (
    "worker 0 [^;]*worker 1 [^;]*'go'",
    "worker 1 [^;]*all_reduce 'x'[^;]* 0, 2, 3",
    "worker 2 [^;]*any worker",
)


@pytest.mark.slow
def test_a_deadlock_names_everybody_and_saves_what_happened(tmp_path: Path) -> None:
    with pytest.raises(DeadlockError) as raised:
        run(scenario("stuck"), out=tmp_path / "run", progress=False)
    message = str(raised.value)
    for words in (r"deadlock at 0\.003 ", *EVERYBODY, "step 0 .*saved"):
        assert re.search(words, message)
    assert "worker 3 waits" not in message
    assert raised.value.exit_status == 3
    summary = json.loads((tmp_path / "run" / "summary.json").read_text())
    assert summary["status"] == "failed"
    assert summary["sent_bytes_total"] == 1000
    ledger = pq.read_table(tmp_path / "run" / "ledger.parquet").to_pylist()
    assert [(row["purpose"], row["sent_bytes_total"]) for row in ledger] == [("push", 1000)]


@pytest.mark.slow
def test_rows_go_into_the_run_folder(tmp_path: Path) -> None:
    folder = run(scenario("Chatting", 3), out=tmp_path / "run", progress=False)
    steps = pq.read_table(folder / "steps.parquet").to_pylist()
    ledger = pq.read_table(folder / "ledger.parquet").to_pylist()
    summary = json.loads((folder / "summary.json").read_text())
    assert summary["status"] == "done"
    assert summary["params_sha256"] is not None
    assert [row["simulated_seconds"] for row in steps] == sorted(row["simulated_seconds"] for row in steps)
    # 3 workers, 4 turns: a message of 96 bytes each, and an all-reduce of the three
    assert sum(row["sent_bytes_total"] for row in ledger) == 4 * (3 * 96 + 2 * 2 * 96)
    assert summary["sent_bytes_total"] == 4 * (3 * 96 + 2 * 2 * 96)


# -- several actors, and wall time ------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.usefixtures("cluster")
@pytest.mark.parametrize("actors", [pytest.param(1, marks=pytest.mark.cover(0)), 2])
def test_actors_change_nothing(actors: int) -> None:
    for program, workers in (("Chatting", 5), ("changed_after_sending", 2)):
        here = play(scenario(program, workers))
        there = play(scenario(program, workers, engine={"name": "ray", "actors": actors}))
        assert there.heard == here.heard
        assert there.events == here.events
        assert there.clocks == here.clocks
        assert there.ledger.sha256() == here.ledger.sha256()
        assert there.payload_refs == here.payload_refs == 0


@pytest.mark.slow
@pytest.mark.usefixtures("cluster")
def test_errors_come_back_from_actors() -> None:
    engine = {"name": "ray", "actors": 2}
    with pytest.raises(ProgramError, match=r"worker 1 .*ZeroDivisionError: a mistake"):
        play(scenario("user_mistake", 3, engine=engine))
    with pytest.raises(DeadlockError) as raised:
        play(scenario("stuck", engine=engine))
    for words in EVERYBODY:
        assert re.search(words, str(raised.value))


def test_blocks_keep_no_collective_that_all_their_workers_have() -> None:
    """Also when the other members are in other blocks."""

    async def once(worker: Worker) -> None:
        worker.observe(got=(await worker.mesh.workers.sum(torch.ones(2))).tolist())

    wiring = wired("fp32")
    members = ([0, 1], [2])
    script = ProgramSpec(TalkProgram(once), 1, timeless=False)
    blocks = [
        EventBlock(script, [inline_worker(MeshShape(3, 1), worker, 0) for worker in mine], wiring) for mine in members
    ]
    asked = [one for block, mine in zip(blocks, members, strict=True) for one in block.resume(dict.fromkeys(mine))]
    answer = (CollectiveDelivery("workers", 0, tuple(one.payload_refs[0] for one in asked), (0, 1, 2), 1),)
    for block, mine in zip(blocks, members, strict=True):
        ended = block.resume(dict.fromkeys(mine, answer))
        assert [one.observed for one in ended] == [[{"got": [3.0, 3.0]}]] * len(mine)
        assert block._collective_results == {}


class FakeTime:
    """A clock that moves by sleeping alone."""

    def __init__(self) -> None:
        self.now = 1000.0

    def clock(self) -> float:
        return self.now

    def sleep(self, seconds: float) -> None:
        assert seconds > 0
        self.now += seconds


def test_a_paced_run_follows_simulated_time_exactly() -> None:
    time = FakeTime()
    follows, seen = make_wall_clock_pacer(time.clock, time.sleep), []

    def hold(simulated: float) -> None:
        follows(simulated)
        seen.append((time.now - 1000.0, simulated))

    found = play(scenario("token_ring", 3), hold)
    assert len(seen) >= 9
    assert [wall for wall, _ in seen] == [pytest.approx(simulated, abs=1e-9) for _, simulated in seen]
    assert max(simulated for _, simulated in seen) == max(end for _, end in found.spans)


def test_a_late_machine_never_sleeps() -> None:
    time = FakeTime()
    hold = make_wall_clock_pacer(time.clock, time.sleep)
    time.now += 5.0
    hold(4.0)
    assert time.now == 1005.0
    hold(6.0)
    assert time.now == 1006.0


@pytest.mark.slow
def test_a_paced_run_takes_the_time_it_simulates(tmp_path: Path) -> None:
    """For real: about half a second of messages over slow links."""
    network = {"bandwidth": "20kbit/s", "latency": "10ms", "mode": "paced"}
    folder = run(scenario("Chatting", 3, network=network), out=tmp_path / "run", progress=False)
    summary = json.loads((folder / "summary.json").read_text())
    steps = pq.read_table(folder / "steps.parquet").to_pylist()
    simulated = summary["simulated_seconds"]
    assert 0.4 < simulated < 1
    # how much longer depends on what else the machine does; that nothing is added is told above, with a clock of ours
    assert steps[-1]["wall_seconds"] > simulated - 1e-3
