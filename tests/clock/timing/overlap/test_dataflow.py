"""The dataflow policy on hand-made steps whose times can be worked out by hand."""

import json

import pytest

from simdist._src.base.compute_types import Scope
from simdist._src.clock.communication.descriptors import CollectiveOp, ComputeOp
from simdist._src.runs.replay.core import open_recording, replay
from simdist._src.runs.scenario.timing_config import Conditions
from simdist._src.runs.storage.operation_log import ProgramFile
from simdist.timing.overlap import FSDP, Dataflow

UNITS = ("a", "b", "c", "d")
#: Bytes that each of two replicas sends in one second.
SECOND = 10**6
#: The backward pass takes four seconds, and completes the unit ``a`` last.
BACKWARD = tuple((ComputeOp(1e9, purpose="backward", tensor=unit),) for unit in reversed(UNITS))


def make_scope(units=UNITS, grain=1, first=0, **options):
    return Scope(tuple(range(first, first + len(units))), tuple(units), grain, **options)


def exchange(seconds, scope, purpose="optimizer"):
    return (CollectiveOp("all_gather", "replicas", purpose, "w", "fp32", round(2 * seconds * SECOND), scope=scope),)


def work(seconds, scope, kernels=0):
    return (ComputeOp(seconds * 1e9, purpose="optimizer", kernels=kernels, scope=scope),)


def simulate(waves, buckets=4, latency=0.0, passes=BACKWARD, in_turn=True, communicators=None):
    network = {"topology": "full-mesh", "bandwidth": 8 * SECOND, "latency": latency, "window": "1TB"}
    compute = {"device": "custom", "peak_flops": 1e9, "mfu": 1.0, "launch": 0.25}
    overlap = Dataflow(buckets=buckets, in_turn=in_turn, communicators=communicators)
    conditions = Conditions(mesh={"replicas": 2}, network=network, compute=compute, overlap=overlap)
    return replay(open_recording([(*passes, *waves)]), conditions).seconds


@pytest.mark.parametrize(("buckets", "exposed"), [(1, 2.0), (2, 1.0), (3, 0.5), (4, 0.5), (9, 0.5)])
def test_only_the_last_bucket_of_a_short_transfer_is_exposed(buckets, exposed):
    assert simulate([exchange(2, make_scope())], buckets) == pytest.approx(4 + exposed)


def test_a_long_transfer_starts_with_the_first_bucket():
    assert simulate([exchange(20, make_scope())]) == pytest.approx(1 + 20)


@pytest.mark.parametrize("buckets", [1, 4])
def test_latency_is_paid_once_for_each_dependent_message(buckets):
    factor = exchange(0, make_scope())
    table = exchange(0, make_scope(["a"], first=4), "grad_reduce")
    assert simulate([table], buckets, latency=10) == pytest.approx(4 + 10)
    assert simulate([table, factor], buckets, latency=10) == pytest.approx(4 + 10)
    assert simulate([factor + factor], buckets, latency=10) == pytest.approx(4 + 10)
    assert simulate([table, factor, factor], buckets, latency=10, in_turn=False) == pytest.approx(4 + 20)


@pytest.mark.parametrize(("buckets", "seconds"), [(1, 4 + 20), (2, 2 + 30), (4, 1 + 50)])
def test_a_bucket_starts_when_the_previous_one_has_begun_its_last_exchange(buckets, seconds):
    factor = exchange(0, make_scope())
    assert simulate([factor, factor], buckets, latency=10) == pytest.approx(seconds)


@pytest.mark.parametrize(("communicators", "seconds"), [(1, 1 + 40), (2, 2 + 20), (3, 1 + 20), (4, 4 + 10)])
def test_an_exchange_waits_for_the_previous_one_on_its_communicator(communicators, seconds):
    assert simulate([exchange(0, make_scope())], latency=10, communicators=communicators) == pytest.approx(seconds)


def test_final_updates_follow_the_backward_pass_and_precede_the_last_buckets_second_exchange():
    factor = exchange(0, make_scope())
    update = work(8, make_scope())
    # The last bucket's first exchange leaves at 4 and takes 0.5, which the three other updates of 2 each hide.
    assert simulate([factor, factor, update], latency=0.5) == pytest.approx(4 + 3 * 2 + 0.5 + 2)
    assert simulate([factor, update], latency=0.5) == pytest.approx(4 + 4 * 2)
    assert simulate([factor, update], latency=10) == pytest.approx(1 + 10 + 4 * 2)


def test_messages_leave_together_without_any_passes():
    waves = [exchange(0, make_scope(first=4)), exchange(0, make_scope()), exchange(0, make_scope())]
    assert simulate(waves, latency=10, passes=()) == pytest.approx(20)


@pytest.mark.parametrize("scope", [None, make_scope(grain=4)], ids=["unknown", "indivisible"])
def test_work_on_all_parameters_holds_back_what_follows(scope):
    assert simulate([work(0.5, scope), exchange(2, make_scope())]) == pytest.approx(4 + 0.5 + 2)


@pytest.mark.parametrize(("grain", "exposed"), [(2, 1.0), (3, 1.0), (4, 2.0)])
def test_parameters_wait_until_their_batch_is_complete(grain, exposed):
    assert simulate([exchange(2, make_scope(grain=grain))]) == pytest.approx(4 + exposed)


@pytest.mark.parametrize(
    ("options", "kernels", "seconds"),
    [
        ({}, 0, 2),
        ({"owners": 2}, 0, 4),  # one of two owners is idle in each bucket
        ({"owners": 4}, 0, 8),
        ({}, 4, 4),  # each bucket launches four kernels
        ({"is_batched": False}, 4, 2),
    ],
)
def test_dividing_a_computation_costs_idle_owners_and_further_launches(options, kernels, seconds):
    waves = [work(2, make_scope(**options), kernels), exchange(0, make_scope())]
    assert simulate(waves) == pytest.approx(4 + seconds)
    assert simulate(waves, buckets=1) == pytest.approx(4 + 2)


def test_a_unit_without_a_backward_pass_is_in_the_last_bucket():
    assert simulate([exchange(2, make_scope(["frozen"]))]) == pytest.approx(4 + 2)


def test_the_parts_of_a_message_add_up_to_its_bytes():
    op = CollectiveOp("all_gather", "replicas", "optimizer", "w", "fp32", 1003, scope=make_scope())
    sizes = [task.payload_bytes for task in Dataflow().graph((*BACKWARD, (op,))).tasks if task.collective]
    assert (len(sizes), sum(sizes)) == (4, 1003)


@pytest.mark.parametrize("waves", [[work(1, make_scope())], [exchange(1, None, "grad_reduce"), exchange(1, None)]])
def test_it_is_fsdp_unless_a_message_between_replicas_has_a_scope(waves):
    step = (*BACKWARD, *waves)
    assert Dataflow().graph(step).tasks == FSDP().graph(step).tasks


def save_and_edit(**changes):
    program = ProgramFile()
    program.add((exchange(1, make_scope(grain=2, owners=3, is_batched=False)),))
    data = json.loads(json.dumps(program.to_plain()))
    data["structures"][0][0][0]["scope"] |= changes
    return program, data


def test_scopes_are_stored_with_the_run():
    program, data = save_and_edit()
    assert ProgramFile.from_plain(data).ops() == program.ops()


@pytest.mark.parametrize(
    "changes", [{"grain": 0}, {"grain": 5}, {"owners": 0}, {"units": ["a"]}, {"parameters": [0, 1, 2, "x"]}], ids=str
)
def test_a_damaged_scope_is_rejected(changes):
    with pytest.raises(ValueError, match="scope"):
        ProgramFile.from_plain(save_and_edit(**changes)[1])
