"""Cross-replica traffic: gradients reduced per unit or once, and matrices sent together or in batches.

These settings change only how often the slow links are crossed, not the training result or the total bytes.
"""

from __future__ import annotations

import re
from collections import Counter
from math import ceil
from pathlib import Path
from typing import Any

import pytest
import torch

from simdist._src.clock.communication.descriptors import CollectiveOp
from simdist._src.clock.communication.ledger import Ledger
from simdist._src.extras.planner.core import plan
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.timing_builders import build_step_simulator
from simdist._src.training.optimizers import optimizers
from simdist._src.training.optimizers.low_rank.adaptive_rank import AdaptiveRankOptimizer
from tests.engines.needs import NEEDS
from tests.training.schedules.test_training_pass import GPT, Trained, close

CATALOGUE = (Path(__file__).parents[3] / "docs" / "catalogue.md").read_text(encoding="utf-8")


def scenario(mesh: tuple[int, int], rule: dict[str, Any] | None = None, **changes: Any) -> Scenario:
    """Two steps; changes of the mesh are those of its keys ``gradient_sync`` and ``matrix_batches``."""
    more = {key: changes.pop(key) for key in ("gradient_sync", "matrix_batches") if key in changes}
    return Scenario.from_dict(
        {
            "steps": 2,
            "dtype": "float64",
            "workload": GPT,
            "mesh": {"replicas": mesh[0], "shards": mesh[1], **more},
            "optimizer": {"name": "adamw", "lr": 0.01, **(rule or {})},
            **changes,
        }
    )


SETTINGS: dict[str, dict[str, Any]] = {
    "adamw": {},
    "dion": {"rule": {"name": "dion", "rank": 2}},
    "vectors apart, in 8 bits": {
        "wire": {"grads": "int8", "vectors": "bf16"},
        "rule": {"name": "orth_dion", "rank": 2},
    },
    "every micro-batch": {"accumulate": 2, "accumulate_sync": "every"},
    "powersgd": {"compression": {"replicas": {"name": "powersgd", "rank": 2}}},
    "both axes compressed": {
        "compression": {
            axis: {"name": "error_feedback", "codec": "topk(fraction=0.1)"} for axis in ("shards", "replicas")
        }
    },
}


def rows(trained: Trained) -> Counter[tuple[object, ...]]:
    """Bytes that all workers send, by everything that the ledger says of them but the time."""
    ledger = Ledger(trained.scenario.mesh.shape, build_step_simulator(trained.scenario).plans)
    for step, ops in enumerate(trained.ops, 1):
        ledger.add_step(step, ops, [(0.0, 0.0)] * sum(isinstance(op, CollectiveOp) for wave in ops for op in wave))
    table, found = ledger.columns(), Counter[tuple[object, ...]]()
    names = ("step", "purpose", "axis", "op", "tensor", "codec")
    for *row, sent in zip(*(table[name] for name in (*names, "sent_bytes_total")), strict=True):
        assert isinstance(sent, int)
        found[tuple(row)] += sent
    return found


@pytest.mark.cover(3)
@pytest.mark.slow
@pytest.mark.parametrize(("engine", "mesh"), [("inline", (2, 2)), ("stacked", (3, 1))], ids=str)
@pytest.mark.parametrize("setting", SETTINGS)
def test_when_gradients_cross_changes_no_bit_and_no_byte(setting: str, mesh: tuple[int, int], engine: str) -> None:
    by_unit, once = (
        Trained(scenario(mesh, engine={"name": engine}, gradient_sync=sync, **SETTINGS[setting]))
        for sync in ("by_unit", "once")
    )
    assert all(torch.equal(x, once.params[name]) for name, x in by_unit.params.items())
    assert rows(by_unit) == rows(once)
    assert len(by_unit.ops[-1]) > len(once.ops[-1])


BATCHED = ["muon", "normuon", "dion", "orth_dion", "dion2", "ef21_muon"]


@pytest.mark.cover(1)
@pytest.mark.slow
@pytest.mark.parametrize("mesh", [(2, 2), (3, 1)], ids=str)
@pytest.mark.parametrize("optimizer", BATCHED)
def test_batches_of_matrices_learn_the_same_and_send_the_same(optimizer: str, mesh: tuple[int, int]) -> None:
    rule = {"name": optimizer, **NEEDS.get(optimizer, {})}
    merged = Trained(override(scenario(mesh, rule), {"mesh.send_padding": True}))
    owners = Trained(scenario(mesh, rule, matrix_batches="owners"))
    close(merged.params, owners.params, 1e-9)

    def totals(trained: Trained) -> Counter[tuple[object, ...]]:
        found = Counter[tuple[object, ...]]()
        for (step, purpose, axis, op, _, codec), sent in rows(trained).items():
            found[step, purpose, axis, op, codec] += sent
        return found

    assert totals(merged) == totals(owners)


# -- how often --------------------------------------------------------------------------------------------------------


def stated() -> dict[str, tuple[str, str]]:
    """Crossings of a step by optimizer, on HSDP and under DDP, as the catalogue says them."""
    _, _, section = CATALOGUE.partition("\n## Collectives between replicas")
    found = {}
    for line in section.splitlines():
        cells = [cell.strip() for cell in line.strip("|").split("|")] if line.startswith("| `") else []
        for name in re.findall(r"`(\w+)`", cells[0]) if cells else ():
            found[name] = (cells[1], cells[2])
    return found


def crossings(mesh: tuple[int, int], optimizer: str, depth: int, **changes: Any) -> int:
    """Collectives over replicas in the first step of a decoder with so many blocks."""
    rule = {"name": optimizer, **NEEDS.get(optimizer, {})}
    if issubclass(optimizers.get(optimizer), AdaptiveRankOptimizer):
        # so small that factors replace all matrices' gradients
        rule["rank_max_fraction"] = 0.25
    chosen = scenario(mesh, rule, workload={**GPT, "depth": depth}, steps=1, dtype="float32", **changes)
    serial = {"overlap.policy": "none"}  # buckets divide a collective into several
    return plan(override(chosen, serial)).times[0].collectives["replicas"]


@pytest.mark.cover(6)
@pytest.mark.slow
@pytest.mark.parametrize("optimizer", optimizers.names())
def test_a_step_crosses_as_often_as_the_catalogue_says(optimizer: str) -> None:
    """U is the number of units, blocks and root; where it does not stand, more blocks cross no more often."""
    hsdp, ddp = stated()[optimizer]
    for mesh, cell, depth in (((2, 2), hsdp, 1), ((2, 2), hsdp, 2), ((3, 1), ddp, 3)):
        expected = sum(depth + 1 if term == "U" else int(term) for term in cell.split(" + "))
        assert crossings(mesh, optimizer, depth) == expected, (mesh, depth)


@pytest.mark.slow
@pytest.mark.cover(18)
@pytest.mark.parametrize("optimizer", optimizers.names())
def test_asked_to_average_once_no_rule_crosses_more_often_for_more_blocks(optimizer: str) -> None:
    cell, _ = stated()[optimizer]
    expected = sum(1 if term == "U" else int(term) for term in cell.split(" + "))
    assert crossings((2, 2), optimizer, 2, gradient_sync="once") == expected


@pytest.mark.slow
@pytest.mark.parametrize("depth", [1, 3])
def test_batches_cross_twice_each(depth: int) -> None:
    """As microsoft/dion's Dion: P and W of each batch of F matrices of equal shape, and all other gradients once."""
    shards = 2
    batches = sum(ceil(depth * count / shards) for count in (4, 2, 1))  # q k v out, gate up, down
    assert crossings((2, shards), "dion", depth, matrix_batches="owners") == 1 + 2 * batches


@pytest.mark.slow
def test_a_communicator_carries_one_batch_at_a_time() -> None:
    chosen = scenario((2, 2), {"name": "dion", "rank": 2}, matrix_batches="owners", steps=1)
    waves = [[op for op in wave if isinstance(op, CollectiveOp)] for wave in plan(chosen).ops[0]]
    updates = [[op.axis for op in wave] for wave in waves if wave and wave[0].purpose == "optimizer"]
    assert all(len(axes) == len(set(axes)) for axes in updates)
    assert ["replicas", "shards"] in [sorted(axes) for axes in updates], "one batch is on each"
