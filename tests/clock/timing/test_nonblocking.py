"""Non-blocking collectives: times that can be checked by hand, and what a run folder shows of them."""

import json
from dataclasses import replace

import pytest

import simdist
from simdist._src.base.errors import SimdistError
from simdist._src.clock.communication.descriptors import CollectiveOp, HandleOp, SleepOp
from simdist._src.clock.timing.lockstep_clock import LockstepClock
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.timing_builders import build_step_simulator
from simdist._src.training.schedules.local.streaming_diloco import StreamingDiLoCo
from tests.training.schedules.test_training_pass import scenario

#: Two workers, between which a ring all-reduce of n bytes takes n microseconds.
NETWORK = {"bandwidth": "8Mbit/s", "latency": "0s", "collectives": "ring"}
ONE_SECOND = CollectiveOp("all_reduce", "replicas", "outer_sync", "x", "fp32", 10**6)


def reduce(seconds):
    return ((replace(ONE_SECOND, payload_bytes=round(seconds * 10**6)),),)


def begin(*seconds, tag=0):
    inside = [wave for one in seconds for wave in reduce(one)]
    return ((HandleOp(action="begin", tag=tag),), *inside, (HandleOp(action="detach", tag=tag),))


def wait(tag=0):
    return ((HandleOp(tag=tag),),)


WORK = ((SleepOp(1.0),),)
#: The steps, and the time at which each ends.
CASES = {
    "hidden": ([WORK + begin(1.5), WORK, WORK + wait()], [1, 2, 3]),
    "stalls": ([WORK + begin(3.5), WORK, WORK + wait(), WORK], [1, 2, 4.5, 5.5]),
    "same step": ([begin(1.5) + WORK + wait()], [1.5]),
    "immediate wait": ([WORK + begin(2) + wait()], [3]),
    "two collectives in a row": ([begin(1.5, 2), WORK, WORK, wait()], [0, 1, 2, 3.5]),
    "queued": ([begin(2) + WORK, begin(2, tag=1) + wait(), WORK + wait(1)], [1, 2, 4]),
    "waits only for its own": ([begin(1) + begin(5, tag=1), wait()], [0, 1]),
    # While both run, each gets half of the link. The background transfer must remember the time that it has lost.
    "shares the link": ([begin(4), reduce(1), reduce(1), WORK, wait()], [0, 2, 4, 5, 6]),
}


@pytest.mark.parametrize("case", CASES)
def test_step_times(case):
    steps, expected = CASES[case]
    clock = LockstepClock(build_step_simulator(scenario((2, 1), network=NETWORK)))
    assert [clock.advance(ops).simulated_seconds for ops in steps] == pytest.approx(expected, rel=1e-9)


def run(folder, schedule, **changes):
    settings = {
        "steps": 17,
        "workload": {"name": "teacher", "matrices": 2, "bias": False},
        "optimizer": {"name": "sgd", "lr": 0.1},
        "mesh": {"replicas": 2},
        "schedule": schedule,
        "network": NETWORK,
        "compute": {"device": "custom", "peak_flops": 5e7, "mfu": 1.0},
    }
    return simdist.run(Scenario.from_dict({**settings, **changes}), folder, progress=False)


@pytest.mark.slow
def test_streaming_diloco_hides_its_transfers_under_compute(tmp_path):
    hidden = run(tmp_path / "hidden", {"name": "streaming_diloco", "every": 16, "fragments": 2, "delay": 2})
    transfers = hidden.ledger[hidden.ledger.purpose == "outer_sync"]
    assert transfers.step.tolist() == [6, 14]
    # Each spans a whole step and part of the next.
    ends = hidden.steps.set_index("step").simulated_seconds
    assert (transfers.end_seconds.to_numpy() > ends[[7, 15]].to_numpy()).all()
    assert hidden.steps.exposed_comm_seconds.sum() == pytest.approx(0, abs=1e-12)
    assert hidden.steps.hidden_comm_seconds.sum() == pytest.approx(2 * 16 * 12 * 4e-6)

    spans = [x for x in json.loads((tmp_path / "hidden/trace.json").read_text())["traceEvents"] if x["ph"] == "X"]
    transfer = next(span for span in spans if span["args"].get("purpose") == "outer_sync")
    start, end = transfer["ts"], transfer["ts"] + transfer["dur"]
    assert {x["args"]["step"] for x in spans if x["name"].startswith("forward") and start <= x["ts"] < end} == {7, 8}


class TimingDependent(StreamingDiLoCo):
    name: str = "timing_dependent"
    uniform = timeless = False


def test_a_schedule_that_depends_on_timing_cannot_begin_a_collective(tmp_path):
    with pytest.raises(SimdistError, match=r"begin\(\).*timeless"):
        run(tmp_path / "run", TimingDependent(every=4))


def test_the_state_of_a_clock_tells_whether_a_transfer_is_in_flight():
    clock = LockstepClock(build_step_simulator(scenario((2, 1), network=NETWORK)))
    states = []
    for step in (WORK + begin(1.5), WORK, WORK + wait()):
        clock.advance(step)
        states.append((clock.state["now"], clock.state["number"], len(clock.state.get("in_flight", ()))))
    assert states == [(1, 1, 1), (2, 2, 1), (3, 3, 0)]
