"""The hub, driven directly: results that do not depend on arrival order, and the reasons why a run cannot continue."""

import itertools

import pytest
import torch

from simdist.engines.collective_ops import pairwise_sum
from simdist.launcher.arena import Arena
from simdist.launcher.hub import Hub
from simdist.launcher.protocol import Call, Exit, StoreRequest, Wait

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


def test_the_arena_reuses_freed_memory_without_overlap():
    arena = Arena()
    first, second, third = (arena.allocate(size) for size in (100, 0, 1000))
    assert first + 100 <= second < third
    arena.free(first)
    assert arena.allocate(200) >= third + 1000
    assert arena.allocate(90) == first
