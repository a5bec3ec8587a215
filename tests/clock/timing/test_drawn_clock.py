"""On drawn programs, the clock agrees with a reference that keeps one time per worker.

On a star, a round of a ring takes 2 L + 8 S / B for a chunk of S bytes, and rings of different workers share no link.
"""

import random

import numpy as np
import pytest

from simdist._src.clock.communication.algorithms import collectives_named
from simdist._src.clock.communication.descriptors import CollectiveOp, ComputeOp, SleepOp
from simdist._src.clock.timing.lockstep_clock import LockstepClock, collective_times
from simdist._src.clock.timing.step_time import StepSimulator
from simdist.network import Star
from tests.clock.timing.compute_models import model_with_speeds

#: The rounds of a ring, in multiples of the number of its ranks minus one.
ROUNDS = {"all_reduce": 2, "all_gather": 1, "reduce_scatter": 1}
#: The dimensions of [replicas, shards] that each axis spans.
DIMS = {"replicas": (0,), "shards": (1,), "workers": (0, 1)}


def draw_op(draw, workers):
    kind = draw.choice(["compute", "compute", "collective", "collective", "sleep"])
    if kind == "compute":
        return ComputeOp(draw.uniform(1e8, 1e10), purpose="forward")
    if kind == "sleep":
        return SleepOp(draw.uniform(1e-3, 1e-2))
    size = workers * draw.randint(1, 10**5)
    return CollectiveOp(draw.choice([*ROUNDS]), draw.choice([*DIMS]), "optimizer", "w", "fp32", size)


def advance_workers(clocks, ops, speeds, latency, bandwidth):
    """Return the workers' times after a step, their mean compute time, and the collectives' spans."""
    computed = 0.0
    spans = []
    for (op,) in ops:
        if isinstance(op, ComputeOp):
            clocks = clocks + op.flops / speeds
            computed += np.mean(op.flops / speeds)
        elif isinstance(op, SleepOp):
            clocks = clocks + op.seconds
        else:
            starts = clocks.max(axis=DIMS[op.axis], keepdims=True)
            ranks = clocks.size // starts.size
            rounds = ROUNDS[op.op] * (ranks - 1)
            ends = starts + rounds * (2 * latency + 8 * op.payload_bytes / ranks / bandwidth)
            clocks = np.broadcast_to(ends, clocks.shape)
            spans.append((starts.min(), ends.max()))
    return clocks, computed, spans


@pytest.mark.parametrize("exact", [False, True], ids=["closed", "replayed"])
@pytest.mark.parametrize("seed", range(16))
def test_a_drawn_run_takes_the_time_of_its_slowest_chain(seed, exact):
    draw = random.Random(seed)
    mesh = draw.randint(2, 3), draw.randint(2, 4)
    workers = mesh[0] * mesh[1]
    latency, bandwidth = 10 ** draw.uniform(-5, -3), 10 ** draw.uniform(8, 10)
    speeds = np.array([1e12 / (draw.choice([1, 1.5, 4]) if seed % 2 else 1) for _ in range(workers)])
    network = Star(bandwidth=bandwidth, latency=latency).network(workers)
    compute = model_with_speeds(speeds.tolist())
    clock = LockstepClock(StepSimulator(network, mesh, collectives_named("ring"), compute, exact=exact))
    kinds = [tuple((draw_op(draw, workers),) for _ in range(draw.randint(1, 7))) for _ in range(2)]
    clocks = np.zeros(mesh)
    accounted = 0.0
    for ops in draw.choices(kinds, k=6):
        start = clocks.min()
        clocks, computed, spans = advance_workers(clocks, ops, speeds.reshape(mesh), latency, bandwidth)
        assert clock.predict_end(ops) == pytest.approx(clocks.max(), rel=1e-9)
        times = clock.advance(ops)
        found = times.start, times.simulated_seconds, times.compute_seconds, times.hidden_comm_seconds
        assert found == pytest.approx((start, clocks.max(), computed, 0.0), rel=1e-9, abs=1e-15)
        np.testing.assert_allclose([*collective_times(ops, times)], spans, rtol=1e-9)
        accounted += times.compute_seconds + times.exposed_comm_seconds
        assert accounted >= clocks.max() * (1 - 1e-9)
    assert accounted == pytest.approx(clocks.max(), rel=1e-9)
