"""Ledger rows match the algorithms' closed forms, and the ledger hash covers everything except times."""

from __future__ import annotations

import hashlib
import random

import pytest

from simdist._src.clock.communication.algorithms import Direct, Plan, Ring
from simdist._src.clock.communication.algorithms.base import OPS
from simdist._src.clock.communication.descriptors import CollectiveOp, ComputeOp, SendOp
from simdist._src.clock.communication.ledger import COLUMNS, Ledger
from simdist.program import MeshShape
from tests.clock.communication.helpers import one_plan


def ledger(plan: Plan | None = None) -> Ledger:
    mesh = MeshShape(2, 4)
    return Ledger(mesh, one_plan(mesh, plan or Ring()))


#: The bytes that a ring of n ranks sends in all, in multiples of the payload.
RING_FORMS = {
    "all_reduce": lambda n: 2 * (n - 1),
    "all_gather": lambda n: n - 1,
    "reduce_scatter": lambda n: n - 1,
    "broadcast": lambda n: n - 1,
}


def draw_collective(draw: random.Random) -> CollectiveOp:
    names = (RING_FORMS, ("replicas", "shards", "workers"), ("optimizer", "grad_reduce"), "vw", ("fp32", "bf16"))
    return CollectiveOp(*(draw.choice([*choices]) for choices in names), draw.choice([0, 7, 1000, 2**40 + 1]))


@pytest.mark.parametrize("seed", range(20))
def test_a_drawn_ledger_has_the_rows_totals_and_hash_of_the_closed_forms(seed: int) -> None:
    draw = random.Random(seed)
    mesh = MeshShape(draw.randint(2, 4), draw.randint(2, 5))
    sizes = {"replicas": mesh.replicas, "shards": mesh.shards, "workers": mesh.replicas * mesh.shards}
    book = Ledger(mesh, one_plan(mesh, Ring()))
    # As in a run, steps repeat, and so do the collectives within one.
    pool = [draw_collective(draw) for _ in range(4)]
    kinds = [tuple((draw.choice(pool), ComputeOp(1.0)) for _ in range(draw.randint(1, 5))) for _ in range(2)]
    rows = []
    for step in range(1, 7):
        ops = draw.choice(kinds)
        times = [(draw.random(), draw.random()) for _ in ops]
        if draw.random() < 0.5:
            book.add_step(step, ops, times)
        else:
            book.defer_step(step, ops, times.copy)
        for (op, _), span in zip(ops, times, strict=True):
            size = sizes[op.axis]
            groups = sizes["workers"] // size
            total = groups * RING_FORMS[op.op](size) * op.payload_bytes
            sent = op.payload_bytes, total / groups / size, total
            rows.append((step, op.op, op.purpose, op.tensor, op.axis, size, groups, *sent, op.codec, "ring", *span))
        assert book.step_bytes(ops) == sum(row[9] for row in rows if row[0] == step)
        for size in draw.choices(range(1, 99), k=draw.randint(0, 2)):
            book.add(
                step, book.make_send_entry(SendOp(1, size, "outer_sync", "x", "fp16", "tag", wait=True)), 0.5, 0.75
            )
            rows.append(
                (step, "send", "outer_sync", "x", "", 2, 1, size, float(size), size, "fp16", "direct", 0.5, 0.75)
            )

    table = book.columns()
    assert (tuple(table), list(zip(*table.values(), strict=True)), len(book)) == (COLUMNS, rows, len(rows))
    assert book.sum_bytes_by_step() == {step: sum(row[9] for row in rows if row[0] == step) for step in range(1, 7)}
    assert book.total_bytes == sum(row[9] for row in rows)
    for count in (book.count_entries, book.count_transfers):
        weighted = count(lambda step: 10**step)
        assert sum(n for _, n in weighted) == sum(10 ** row[0] for row in rows)
        assert sum(n * entry.sent_bytes_total for entry, n in weighted) == sum(10 ** row[0] * row[9] for row in rows)
    text = "".join("\x1f".join(map(str, row[:-2])) + "\n" for row in rows)
    assert book.sha256("prefix") == hashlib.sha256(f"prefix{text}".encode()).hexdigest()


@pytest.mark.cover("pairs")
@pytest.mark.parametrize("plan", [Ring(), Direct()], ids=lambda plan: plan.name)
@pytest.mark.parametrize("axis", ["replicas", "shards", "workers"])
@pytest.mark.parametrize("op", OPS)
@pytest.mark.parametrize("size", [0, 7, 1000])
def test_sent_bytes_are_the_plans_over_all_groups(plan: Plan, op: str, axis: str, size: int) -> None:
    book = ledger(plan)
    members = {"replicas": 2, "shards": 4, "workers": 8}[axis]
    entry = book.make_collective_entry(
        CollectiveOp(op, axis, "optimizer", "w", "fp32", size, root=1), [plan] * (8 // members)
    )
    sent = plan.sent(op, size, members, 1)
    assert entry.sent_bytes_total == sum(sent) * entry.groups
    assert entry.groups * entry.group_size == 8
    assert entry.sent_bytes_per_worker == pytest.approx(sum(sent) / members, rel=1e-15)


def test_the_number_of_times_must_match() -> None:
    with pytest.raises(ValueError, match="zip"):
        ledger().add_step(1, ((draw_collective(random.Random(0)),),), [])
