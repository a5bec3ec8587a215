"""The hub, driven directly: results that do not depend on arrival order, and the reasons why a run cannot continue."""

import itertools

import pytest
import torch

from simdist._src.engines.collective_ops import pairwise_sum
from simdist._src.extras.launcher.arena import Arena
from simdist._src.extras.launcher.collectives import name_ranks
from simdist._src.extras.launcher.hub import Hub
from simdist._src.extras.launcher.protocol import Call, Exit, Reply, StepRecord, StoreRequest, Wait

SIZE = 3


class Port:
    def __init__(self):
        self.outputs, self.replies = [], []

    def write(self, call, output):
        self.outputs.append(output)

    def reply(self, value):
        self.replies.append(value)


def start_hub():
    ports = [Port() for _ in range(SIZE)]
    return Hub(ports, 0, lambda record: None), ports


def call(hub, rank, op, inputs=(4,), outputs=(4,), data=None, number=0, **fields):
    request = Call(number, op, "workers", tuple(range(SIZE)), "float32", inputs, outputs, **fields)
    hub.handle(rank, request, torch.ones(sum(inputs)) if data is None else data)
    hub.handle(rank, Wait(number))


@pytest.mark.parametrize("order", list(itertools.permutations(range(SIZE))))
def test_sums_have_the_fixed_order_of_a_scenario(order):
    (hub, ports), values = start_hub(), [torch.full((4,), x) for x in (1e8, 1.0, -1e8)]
    for rank in order:
        call(hub, rank, "all_reduce", data=values[rank], detail="SUM")
    assert all(port.outputs[0].equal(pairwise_sum(values)) and len(port.replies) == 1 for port in ports)


@pytest.mark.parametrize("order", [(1, 2), (2, 1)])
def test_a_receive_from_any_rank_takes_the_lowest_sender(order):
    hub, ports = start_hub()
    call(hub, 0, "receive", inputs=(), peer=None)
    for rank in order:
        call(hub, rank, "send", outputs=(), peer=0)
        hub.handle(rank, Exit(None))
    assert ports[0].replies == [1]


@pytest.mark.parametrize(
    ("op", "fields", "expected"),
    [
        ("broadcast", {}, "rank 1 called broadcast"),
        ("all_reduce", {"inputs": (5,), "detail": "SUM"}, "rank 1 called all_reduce of 5 float32"),
        ("all_reduce", {"detail": "MAX"}, "MAX"),
    ],
)
def test_a_mismatched_collective_names_both_ranks(op, fields, expected):
    hub, _ = start_hub()
    call(hub, 1, op, **fields)
    call(hub, 0, "all_reduce", detail="SUM", site="train.py:7")
    assert hub.failed
    assert all(part in hub.conclude().error for part in ("rank 0 called all_reduce of 4", "train.py:7", expected))


def test_a_message_of_another_size_is_a_mismatch():
    hub, _ = start_hub()
    call(hub, 2, "send", outputs=(), peer=0)
    call(hub, 0, "receive", inputs=(), outputs=(9,), peer=2)
    assert all(part in hub.conclude().error for part in ("rank 0 called receive of 9", "rank 2 called send of 4"))


@pytest.mark.parametrize(
    ("block", "expected"),
    [
        (lambda hub: call(hub, 0, "barrier", (), ()), ("rank 0", "barrier", "ranks 1, 2")),
        (lambda hub: call(hub, 0, "receive", (), peer=2, detail="5"), ("rank 0", "tag 5", "from rank 2")),
        (lambda hub: hub.handle(0, StoreRequest("get", "address")), ("rank 0", "'address'")),
    ],
)
def test_a_rank_that_waits_in_vain_is_named_once_no_other_is_running(block, expected):
    hub, _ = start_hub()
    block(hub)
    hub.handle(1, Exit(None))
    assert not hub.is_idle
    hub.handle(2, Exit(None))
    assert hub.is_idle
    assert all(part in hub.conclude().error for part in expected)


@pytest.mark.parametrize("order", list(itertools.permutations(range(SIZE))))
def test_ranks_take_turns_at_a_counter(order):
    hub, ports = start_hub()
    for rank in (*order, 0, 1, 2):
        hub.handle(rank, StoreRequest("add", "ticket", (1,)))
    assert [port.replies for port in ports] == [[1, 4], [2], [3]]


def test_the_shortest_timeout_expires_even_while_another_rank_polls():
    hub, ports = start_hub()
    hub.handle(0, StoreRequest("get", "key", timeout=300))
    hub.handle(1, StoreRequest("get", "key", timeout=5))
    for _ in range(100):
        if not ports[1].replies:
            hub.handle(2, StoreRequest("check", "key"))
    assert (ports[0].replies, ports[1].replies) == ([], [Reply.TIMEOUT])


@pytest.mark.slow
def test_endless_retries_are_a_deadlock():
    hub, _ = start_hub()
    hub.handle(1, Exit(None))
    hub.handle(2, Exit(None))
    for _ in range(2000):
        hub.handle(0, StoreRequest("wait", "address", timeout=1))
    assert hub.is_idle
    assert "'address'" in hub.conclude().error


def test_tensors_in_the_store_are_noted():
    hub, _ = start_hub()
    hub.handle(0, StoreRequest("set", "gradient", (bytes(40000),)))
    assert "40000 bytes" in hub.conclude().notes[0]


def test_a_collective_that_cannot_be_computed_names_its_line():
    hub, _ = start_hub()
    for rank in range(SIZE):
        call(hub, rank, "all_reduce", detail="BOR", site="train.py:5")
    assert all(part in hub.conclude().error for part in ("ranks 0, 1, 2", "BOR", "train.py:5"))


def test_an_unused_codec_is_explained_by_the_calls_of_its_operation():
    hub, _ = start_hub()
    call(hub, 0, "all_reduce", detail="MAX", exemption="the reduction MAX")
    assert ["MAX" in hub.conclude().explain_unencoded(op) for op in ("all_reduce", "send")] == [True, False]


def test_the_arena_reuses_freed_memory_without_overlap():
    arena = Arena()
    first, second, third = (arena.allocate(size) for size in (100, 0, 1000))
    assert first + 100 <= second < third
    arena.free(first)
    assert arena.allocate(200) >= third + 1000
    assert arena.allocate(90) == first


def test_an_exception_of_a_codec_names_the_users_line(monkeypatch):
    def encode(*args):
        raise ValueError("no scale")

    monkeypatch.setattr("simdist._src.extras.launcher.collectives.run_encoded", encode)
    hub, _ = start_hub()
    for rank in range(SIZE):
        call(hub, rank, "all_reduce", detail="SUM", codec="int8")
    line = f"test_hub.py, line {encode.__code__.co_firstlineno + 1}"
    assert all(part in hub.conclude().error for part in ("ValueError: no scale", line))


@pytest.mark.parametrize("op", ["all_reduce", "receive"])
def test_a_rank_stops_waiting_for_one_that_has_reached_max_steps(op):
    ports = [Port() for _ in range(SIZE)]
    hub = Hub(ports, 0, lambda record: None, max_steps=2)
    for rank, steps in enumerate((2, 1, 0)):
        for step in range(steps):
            hub.handle(rank, StepRecord(rank, step, (), {}))
    call(hub, 1, op)
    call(hub, 2, op)
    hub.handle(0, Exit(None))
    assert [port.replies for port in ports] == [[], [], [Reply.STOP]]
    hub.handle(2, Exit(None))
    hub.handle(1, Exit(None))
    assert (ports[1].replies, hub.conclude().error) == ([Reply.STOP], None)


def test_unread_messages_and_the_largest_peak_are_reported():
    hub, _ = start_hub()
    for number in range(2):
        call(hub, 1, "send", outputs=(), number=number)
    for rank in range(SIZE):
        hub.handle(rank, Exit(None, ("shared",), 10 * rank))
    assert hub.conclude()[:3] == (None, ("shared", "2 messages were sent but never received"), 20)


@pytest.mark.parametrize(
    ("ranks", "name"),
    [([1], "rank 1"), ([1, 2, 3], "ranks 1, 2, 3"), ([2, 3, 4, 5], "ranks 2 to 5"), ([0, 2, 3, 4], "ranks 0, 2, 3, 4")],
)
def test_only_long_runs_of_ranks_are_abbreviated(ranks, name):
    assert name_ranks(ranks) == name
