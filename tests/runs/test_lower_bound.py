"""No replay may beat a link or a device, and none that obeys them raises an alarm."""

import numpy as np
import pytest

from simdist._src.clock.communication.descriptors import CollectiveOp, ComputeOp, HandleOp, ReceiveOp, SendOp
from simdist._src.clock.communication.event_log import EventLog, WorkerTurn
from simdist._src.runs.replay import core
from simdist._src.runs.replay.core import open_recording, replay
from simdist._src.runs.replay.lower_bound import LowerBoundError, check_lower_bound
from simdist._src.runs.scenario.timing_config import Conditions

SIZE = 12_000
FORWARD = (ComputeOp(1e3, purpose="forward"),)
AVERAGE = (CollectiveOp("all_reduce", "replicas", "outer_sync", "x", "raw", SIZE),)
OVERLAPPED = (FORWARD, (HandleOp(),), (HandleOp(action="begin"),), AVERAGE, (HandleOp(action="detach"),))


def describe(replicas=2, shards=1, compute=None, **network):
    return Conditions.model_validate(
        {
            "mesh": {"replicas": replicas, "shards": shards},
            "network": {"topology": "star", "bandwidth": 8 * SIZE, "latency": 0, **network},
            "compute": {"device": "custom", "peak_flops": 1e6, "mfu": 1.0, **(compute or {})},
        }
    )


def log_steps(*workers):
    """Return a log in which each worker repeats its waves for three steps."""
    log = EventLog(len(workers))
    for worker, waves in enumerate(workers):
        for step in (1, 2, 3):
            for wave in waves:
                log.add(worker, WorkerTurn((), wave))
            log.add_reports(worker, [(step, {})])
        log.add(worker, WorkerTurn((), None))
    return log


def send(wait):
    return (SendOp(1, SIZE, "outer_sync", "x", "raw", "", wait),)


@pytest.mark.parametrize(
    ("steps", "conditions", "least", "cause"),
    [
        (3 * [(AVERAGE,)], describe(4), 1.5, "link"),
        (3 * [(AVERAGE,)], describe(4, collectives="direct"), 1.5, "link"),
        (3 * [(AVERAGE,)], describe(duplex="half"), 2, "link"),
        (3 * [(AVERAGE,)], describe(2, 3, topology="sites", site_size=3), 3, "link"),
        (3 * [(AVERAGE,)], describe(outages=[{"start": 1e-3, "duration": 1e-3}]), 1, "link"),
        (3 * [(FORWARD,)], describe(compute={"speeds": {1: 0.25}}), 0.004, "passes"),
        (log_steps([send(True)], [(ReceiveOp(0, ""),)]), describe(), 1, "link"),
        (log_steps([FORWARD], [FORWARD, FORWARD]), describe(), 0.002, "passes"),
    ],
)
def test_one_step_that_ends_too_early_is_a_bug(steps, conditions, least, cause):
    recording = open_recording(steps)
    replayed = replay(recording, conditions)
    ends = replayed.columns["simulated_seconds"]
    ends[1] *= 0.97
    replayed.list_ends = lambda: np.array(ends)[:, None]
    with pytest.raises(LowerBoundError, match=f"1 to 2.* {2 * least:g},.*{cause}.*bug in simdist"):
        check_lower_bound(recording, replayed, conditions)


def test_a_period_that_is_timed_from_an_idle_link_is_a_bug(monkeypatch):
    cycle = open_recording([OVERLAPPED]).select_cycle([1])
    assert replay(cycle, describe()).seconds == pytest.approx(1)
    monkeypatch.setattr(core, "time_cycle", lambda cycle, *settings: cycle.simulate(*settings))
    with pytest.raises(LowerBoundError, match="steady period"):
        replay(cycle, describe())


def test_a_transfer_counts_once_it_has_arrived():
    replayed = replay(open_recording(3 * [OVERLAPPED]), describe())
    assert replayed.list_arrivals() == pytest.approx([1.001, 2.001, np.inf])
    assert replay(open_recording(log_steps([FORWARD, send(False)], [FORWARD])), describe()).seconds < 0.01


@pytest.mark.slow
@pytest.mark.parametrize("every", [100.0, 1e-3])
def test_a_link_may_vary_above_its_nominal_rate(every):
    jitters = ({"sigma": 1.0, "every": every, "seed": seed, "common": True} for seed in range(6))
    assert min(replay(open_recording([(AVERAGE,)]), describe(jitter=one)).seconds for one in jitters) < 0.98


def test_lockstep_steps_that_share_a_link_unnoticed_get_a_warning():
    conditions = describe(3, 3, topology="tree", arity=2, duplex="half", workers_per_host=2, collectives="mpi")
    within = (CollectiveOp("all_reduce", "shards", "grad_reduce", "x", "raw", 9_000_000),)
    with pytest.warns(UserWarning, match=r"engine\.lockstep=false"):
        replay(open_recording(4 * [(FORWARD, within)]), conditions)
    replay(open_recording(log_steps(*9 * [[FORWARD, within]])), conditions)
