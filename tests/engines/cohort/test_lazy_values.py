"""Lazy cohort values are computed a few groups at a time and match eager evaluation bitwise."""

from __future__ import annotations

import weakref
from typing import Any

import pytest
import torch
from torch import Tensor

from simdist._src.engines.cohort import chunked_collective_inputs as lazy
from simdist.program import MeshShape, Worker, together
from tests.engines.cohort.test_stacked import AXES, CASTS, CODERS, HELD, OPS, per_worker, run, values

COLLECTIVES = [name for name in OPS if name != "share"]
MESH = MeshShape(3, 2)


def product(x: Tensor, y: Tensor) -> Tensor:
    return x.mT @ y


@pytest.fixture(autouse=True)
def two_groups_a_piece(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lazy, "PIECE_BYTES", 2 * 24 * 24 * 8)


@pytest.mark.slow
@pytest.mark.cover("values")
@pytest.mark.parametrize("codec", [*CASTS, *CODERS])
@pytest.mark.parametrize("name", COLLECTIVES)
def test_lazy_equals_eager_bitwise(name: str, codec: str) -> None:
    """Over each axis in turn, whoever holds values of their own, with noise, and where operands differ in that."""
    turn = COLLECTIVES.index(name) + [*CASTS, *CODERS].index(codec)
    for at, held in enumerate(HELD):

        async def ask(worker: Worker, late: bool, axis: str = AXES[(turn + at) % 3], held: str = held) -> Any:
            operands = values(worker, MESH, held), values(worker, MESH, "alike on replicas")
            x = worker.ops.lazily(product, *operands) if late else product(*operands)
            return await OPS[name](getattr(worker.mesh, axis), x)

        (late,), late_ops = run("stacked", lambda worker, ask=ask: ask(worker, True), MESH, codec)
        (once,), once_ops = run("stacked", lambda worker, ask=ask: ask(worker, False), MESH, codec)
        assert late_ops == once_ops
        for one, other in zip(per_worker(late, MESH), per_worker(once, MESH), strict=True):
            assert torch.equal(one, other)


@pytest.mark.parametrize("engine", ["inline", "stacked"])
def test_stacked_engine_materializes_one_lazy_value_at_a_time(engine: str) -> None:
    """Inline every worker's own is computed at once: there it is one worker's, not all workers'."""
    alive: list[weakref.ref[Tensor]] = []
    most = 0

    def noted(x: Tensor) -> Tensor:
        nonlocal most
        made = 2 * x
        alive.append(weakref.ref(made))
        most = max(most, sum(ref() is not None for ref in alive))
        return made

    async def ask(worker: Worker) -> Any:
        x = values(worker, MESH, "each its own")
        return await together(*(worker.mesh.shards.sum(worker.ops.lazily(noted, x)) for _ in range(4)))

    run(engine, ask, MESH)
    assert most == (4 * MESH.workers if engine == "inline" else 1)


@pytest.mark.parametrize(("budget", "lengths"), [(1, [1] * 5), (64, [1, 2, 2]), (128, [2, 3]), (320, [5])])
def test_the_pieces_are_as_long_as_the_budget_allows(budget, lengths, monkeypatch):
    monkeypatch.setattr(lazy, "PIECE_BYTES", budget)
    x = torch.arange(40.0).view(5, 2, 4)  # 32 bytes per replica, and twice as many at most in a value of two shards
    pieces = []
    joined, _ = lazy.LazyValue(torch.neg, (x,)).map_pieces(0, lambda piece: (piece, pieces.append(len(piece))))
    assert pieces == lengths
    assert torch.equal(joined, -x)
