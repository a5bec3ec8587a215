"""Selected steps of an event log receive exactly the messages that they send."""

import pytest

from simdist._src.clock.communication.descriptors import ReceiveOp, SendOp, SleepOp
from simdist._src.clock.communication.event_log import EventLog
from simdist._src.runs.replay.events import EventSteps

SEND = SendOp(1, 100, "activations", "x", "fp32", "forward", False)
RECEIVE = ReceiveOp(0, "forward")


@pytest.mark.parametrize(
    ("delay", "selected", "receives"),
    [(0, [2, 3], [1, 1]), (1, [1, 2], [0, 2]), (1, [2, 3, 4], [0, 1, 2]), (2, [3, 4, 5, 6], [0, 0, 1, 3])],
)
def test_messages_in_flight_are_dropped_at_the_start_and_received_at_the_end(delay, selected, receives):
    log = EventLog(2)
    for step in range(1, 7):
        for worker, ops in enumerate([[SEND], [SleepOp(1.0)] + [RECEIVE] * (step > delay)]):
            log.wave_indices[worker].extend(log.intern_wave((op,)) for op in ops)
            log.add_reports(worker, [(step, {})])
    part = EventSteps(log).select(selected).stored

    def list_ops(worker):
        return [[op for wave in waves for op in part.waves[wave]] for _, waves in part.iter_steps(worker)]

    assert list_ops(0) == [[SEND]] * len(selected)
    assert list_ops(1) == [[SleepOp(1.0)] + [RECEIVE] * count for count in receives]
