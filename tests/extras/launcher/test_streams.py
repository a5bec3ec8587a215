"""Recorded streams and events, timed against closed forms. A collective takes one second."""

import pytest

from simdist._src.clock.communication.descriptors import CollectiveOp, ComputeOp
from simdist._src.clock.timing.event import collective_transfers
from simdist._src.extras.launcher.driver.record import LaunchRecord
from simdist._src.extras.launcher.protocol import StepRecord
from simdist._src.extras.launcher.rank.recorder import Lane, Recorder
from simdist._src.runs.scenario.launch_settings import configure_launch

SETTINGS = {
    "network": {"bandwidth": 8000, "latency": 0, "collectives": "ring"},
    "compute": {"device": "custom", "peak_flops": 1.0, "mfu": 1.0},
}


class Script:
    """What the process group and a script do to the recorder, without tensors."""

    def __init__(self):
        self.recorder, self.steps, self.groups = Recorder(list), [], {}

    def compute(self, seconds):
        self.recorder.add((ComputeOp(seconds, purpose="forward"),), self.recorder.current)

    def issue(self, axis="workers"):
        recorder, op = self.recorder, CollectiveOp("all_reduce", axis, "script", "", "fp32", 1000)
        lane = self.groups.setdefault(axis, Lane("group"))
        return recorder.add((op,), lane, recorder.mark(), action="issue", tag=recorder.hold_tag())

    def wait(self, issued):
        self.recorder.add((), self.recorder.current, [issued], action="wait", tag=issued.tag)
        self.recorder.release_tag(issued.tag)

    def end_step(self, trains=True):
        self.steps.append((self.recorder.end_step(), trains))

    def simulate(self, workers=2, **changes):
        """Return the time at which each step ends."""
        rows = []
        record = LaunchRecord(configure_launch({"script": "x.py"}, workers, {**SETTINGS, **changes}), rows.append)
        for number, (waves, trains) in enumerate(self.steps):
            for rank in range(workers):
                record.add(StepRecord(rank, number, waves, {}, trains))
        record.finish(complete=True)
        return pytest.approx([row["simulated_seconds"] for row in rows])


def test_a_wait_blocks_only_its_own_stream():
    script, side = Script(), Lane("device")
    with script.recorder.use(side):
        script.wait(script.issue())
    script.compute(3)
    script.recorder.wait(script.recorder.mark(side))
    script.compute(1)
    script.end_step()
    assert script.simulate() == [4]
    assert script.simulate(**{"overlap.device_streams": False}) == [5]
    assert script.simulate(**{"overlap.policy": "none"}) == [5]


@pytest.mark.parametrize(("reads", "seconds"), [(False, 2), (True, 3)])
def test_reading_a_value_holds_back_all_later_work(reads, seconds):
    script = Script()
    script.compute(2)
    if reads:
        script.recorder.block_host(script.recorder.mark())
    with script.recorder.use(Lane("device")):
        script.wait(script.issue())
    script.end_step()
    assert script.simulate() == [seconds]


@pytest.mark.parametrize(("axis", "seconds"), [("workers", 1 + 5), ("workers[0,1]#1", 2 + 5)])
def test_collectives_of_one_group_run_in_order_and_those_of_two_share_the_link(axis, seconds):
    script = Script()
    first, second = script.issue(), script.issue(axis)
    script.wait(first)
    script.compute(5)
    script.wait(second)
    script.end_step()
    assert script.simulate() == [seconds]


def test_a_collective_stays_in_flight_across_steps_and_equal_steps_are_equal():
    script = Script()
    issued = script.issue()
    for _ in range(4):
        script.compute(0.25)
        script.end_step()
        script.wait(issued)
        issued = script.issue()
    script.end_step(trains=False)
    assert script.simulate() == [0.25, 1.25, 2.25, 4]
    assert script.steps[1] == script.steps[3]


def test_what_follows_the_last_step_is_counted_with_it():
    script = Script()
    script.compute(2)
    script.end_step()
    with script.recorder.use(Lane("device")):
        script.wait(script.issue())
    script.end_step(trains=False)
    assert script.simulate() == [3]


@pytest.mark.parametrize("collectives", ["ring", "nccl", "gloo"])
@pytest.mark.parametrize("delay", [0, 0.7, 50])
def test_deferring_a_collective_does_not_change_times_even_if_another_interrupts_it(monkeypatch, collectives, delay):
    script = Script()
    for _ in range(2):
        first = script.issue()
        script.compute(delay)
        second = script.issue("workers[0,1,2,3]#1")
        for issued in (first, second):
            script.wait(issued)
            script.end_step()
    changes = {"network": {"bandwidth": 8000, "latency": "30ms", "collectives": collectives}}
    by_flows = script.simulate(4, **changes).expected
    monkeypatch.setattr(collective_transfers, "MIN_DEFERRED_RANKS", 2)
    assert script.simulate(4, **changes).expected == pytest.approx(by_flows, rel=1e-12)
