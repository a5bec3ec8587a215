"""Gossip, single_merge and DFedSAM: a reference loop, mixing weights, communication and reported results."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow.parquet as pq
import pytest
import torch
from torch import Tensor

import simdist
from simdist._src.extras.catalog.schedules.decentralized.gossip import MixingSchedule
from simdist._src.extras.planner.core import plan
from simdist._src.runs.builders import build_job, build_task
from simdist._src.runs.progress import print_summary
from simdist._src.runs.runner import run
from simdist._src.runs.scenario import Scenario
from simdist._src.training.schedules.decentralized.graphs import GraphSequence, mixing_matrix
from simdist.errors import InputError
from simdist.schedules import DFedSAM, Gossip, SingleMerge
from tests.engines.events import trained

TEACHER = {"name": "teacher", "rows": 5, "columns": 4, "matrices": 2, "batch": 3}
#: The teacher's gradient is linear, so the mean of its replicas does not depend on how they mix.
NONLINEAR = {"name": "digits", "hidden": 5, "depth": 0, "batch": 3, "validation_batches": 1}
NUMBERS = 2 * 5 * 4 + 5
GRAPHS = ["ring", "complete", "star", "exponential"]


def mixing_weights(settings, replicas, me, step, way, seed=0):
    """Return the mixing weight of each neighbor that replica ``me`` receives from or sends to (``way``) in ``step``."""
    sources, targets = GraphSequence(settings, replicas, seed).get_mixing(step // settings.every - 1)
    return sources[me] if way == "from" else {j: sources[j][me] for j in targets[me]}


def scenario(replicas: int = 4, shards: int = 1, steps: int = 5, **changes: Any) -> Scenario:
    schedule = {"name": "gossip", **changes.pop("schedule", {})}
    return Scenario.from_dict(
        {
            "steps": steps,
            "dtype": "float64",
            "workload": TEACHER,
            "optimizer": {"name": "sgd", "lr": 0.05, "momentum": 0.9},
            "mesh": {"replicas": replicas, "shards": shards},
            "schedule": schedule,
            "network": {"bandwidth": "1Mbit/s", "latency": "1ms"},
            "compute": {"device": "custom", "peak_flops": 1e5, "mfu": 1.0},
            **changes,
        }
    )


def matrix(settings: Gossip, replicas: int, step: int) -> Any:
    """Return the mixing matrix of a round."""
    found = np.zeros((replicas, replicas))
    for me in range(replicas):
        for other, weight in mixing_weights(settings, replicas, me, step, "from").items():
            found[me, other] = weight
        found[me, me] = 1 - found[me].sum()
    return found


@pytest.mark.slow
@pytest.mark.parametrize("graph", GRAPHS)
@pytest.mark.parametrize("replicas", [2, 4, 8])
def test_weights_keep_the_mean(graph: Any, replicas: int) -> None:
    settings = Gossip(graph=graph)
    for step in range(1, 5):
        mixing = matrix(settings, replicas, step)
        assert (mixing >= 0).all()
        np.testing.assert_allclose(mixing.sum(0), 1)
        np.testing.assert_allclose(mixing.sum(1), 1)
        told = {(j, me) for me in range(replicas) for j in mixing_weights(settings, replicas, me, step, "to")}
        assert told == {(me, j) for me in range(replicas) for j in mixing_weights(settings, replicas, me, step, "from")}


def test_one_peer_a_round_averages_exactly_in_log2_rounds() -> None:
    settings = Gossip(graph="exponential")
    product = np.linalg.multi_dot([matrix(settings, 8, step) for step in (3, 2, 1)])
    np.testing.assert_allclose(product, 1 / 8)


def get_round_matrix(chosen: Scenario, step: int) -> Any:
    """Return the product of all mixing matrices that a schedule applies after ``step``."""
    settings, replicas = chosen.schedule, chosen.mesh.replicas
    assert isinstance(settings, MixingSchedule)
    index, ends_round = step // settings.every - 1, step % settings.every == 0
    if isinstance(settings, SingleMerge) and (
        step == chosen.steps or (ends_round and step > (1 - settings.window) * chosen.steps)
    ):
        return np.full((replicas, replicas), 1 / replicas)
    product, count = np.eye(replicas), getattr(settings, "gossip_steps", 1)
    for repeat in range(count * ends_round):
        product = mixing_matrix(settings, replicas, index * count + repeat, chosen.seed).numpy() @ product
    return product


def by_hand(chosen: Scenario) -> dict[str, Tensor]:
    """Return the mean of the replicas, trained one after the other by SGD with momentum and mixed by the matrix."""
    settings = chosen.schedule
    replicas, shards = chosen.mesh.replicas, chosen.mesh.shards
    task = build_task(chosen)
    models = [task.initial() for _ in range(replicas)]
    speeds = [{name: torch.zeros_like(x) for name, x in models[0].items()} for _ in range(replicas)]

    def differentiate(model: dict[str, Tensor], replica: int, step: int) -> dict[str, Tensor]:
        given = {name: x.clone().requires_grad_() for name, x in model.items()}
        mine = range(replica * shards, (replica + 1) * shards)
        loss = sum(task.loss(given, task.batch(worker, step)) for worker in mine) / shards
        return dict(zip(given, torch.autograd.grad(loss, list(given.values())), strict=True))

    for step in range(1, chosen.steps + 1):
        moves = []
        for replica, model in enumerate(models):
            found = differentiate(model, replica, step)
            if isinstance(settings, DFedSAM):
                scale = settings.radius / torch.cat([x.flatten() for x in found.values()]).norm()
                found = differentiate({name: x + scale * found[name] for name, x in model.items()}, replica, step)
            speeds[replica] = {name: 0.9 * v + found[name] for name, v in speeds[replica].items()}
            moves.append({name: -0.05 * v for name, v in speeds[replica].items()})
        first = getattr(settings, "order", "adapt_combine") == "adapt_combine"
        told = [{name: x + first * move[name] for name, x in m.items()} for m, move in zip(models, moves, strict=True)]
        models = [
            {name: sum(w * x[name] for w, x in zip(row, told, strict=True)) + (not first) * move[name] for name in move}
            for row, move in zip(get_round_matrix(chosen, step), moves, strict=True)
        ]
    return {name: sum(m[name] for m in models) / replicas for name in models[0]}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("schedule", "shards"),
    [
        ({}, 1),
        ({"order": "adapt_combine", "graph": "star"}, 1),
        ({"graph": "exponential", "every": 2}, 2),
        ({"graph": "complete", "order": "adapt_combine"}, 2),
    ],
)
def test_parameters_are_those_of_a_plain_loop(schedule: dict[str, Any], shards: int) -> None:
    chosen = scenario(4, shards, schedule=schedule, workload=NONLINEAR)
    found, expected = trained(chosen).params, by_hand(chosen)
    assert found.keys() == expected.keys()
    for name, x in found.items():
        torch.testing.assert_close(x, expected[name], rtol=0, atol=1e-12)


@pytest.mark.slow
@pytest.mark.parametrize(("graph", "edges"), [("ring", 8), ("complete", 12), ("star", 6), ("exponential", 4)])
def test_a_round_sends_the_model_once_over_every_edge(tmp_path: Path, graph: str, edges: int) -> None:
    steps, every = 4, 2
    chosen = scenario(4, 1, steps, schedule={"graph": graph, "every": every}, wire={"params": "bf16"})
    ledger = pq.read_table(run(chosen, tmp_path / "run", progress=False) / "ledger.parquet").to_pylist()
    assert {(row["op"], row["purpose"], row["codec"]) for row in ledger} == {("send", "gossip", "bf16")}
    assert [row["sent_bytes_total"] for row in ledger] == [2 * NUMBERS] * edges * (steps // every)
    assert [row["step"] for row in ledger] == [step for step in (2, 4) for _ in range(edges)]


@pytest.mark.slow
@pytest.mark.cover(3)
@pytest.mark.parametrize(
    ("schedule", "replicas", "shards"),
    [
        ({"graph": "exponential"}, 6, 1),
        ({"graph": "torus"}, 6, 1),
        ({"graph": "matching", "order": "adapt_combine"}, 5, 1),
        ({"graph": "erdos_renyi", "redraw": True}, 4, 2),
        ({"edges": [[[0, 1]], [], [[1, 2], [0, 2]]]}, 3, 1),
        ({"name": "single_merge", "every": 2, "edge_probability": 0.6}, 4, 2),
        ({"name": "single_merge", "every": 1, "graph": "ring", "window": 0.6}, 5, 1),
        ({"name": "dfedsam", "every": 2, "radius": 0.3}, 4, 2),
        ({"name": "dfedsam", "every": 2, "radius": 0.3, "gossip_steps": 3, "graph": "matching"}, 5, 1),
        ({"name": "dfedsam", "every": 1, "radius": 0, "gossip_steps": 2}, 5, 1),
    ],
)
def test_any_graph_and_method_equals_a_plain_loop(schedule: dict[str, Any], replicas: int, shards: int) -> None:
    # The straggler lets other replicas send several rounds ahead of it.
    compute = {"device": "custom", "peak_flops": 1e5, "mfu": 1.0, "speeds": {1: 0.1}}
    chosen = scenario(replicas, shards, schedule=schedule, seed=3, compute=compute, workload=NONLINEAR)
    torch.testing.assert_close(trained(chosen).params, by_hand(chosen), rtol=0, atol=1e-12)


@pytest.mark.slow
def test_only_adapt_then_combine_on_the_complete_graph_is_data_parallel_sgd() -> None:
    expected = trained(scenario(workload=NONLINEAR, schedule={"name": "every_step"}, engine={"lockstep": False})).params
    for order, equal in (("adapt_combine", True), ("combine_adapt", False)):
        found = trained(scenario(workload=NONLINEAR, schedule={"graph": "complete", "order": order})).params
        assert all(torch.allclose(x, expected[name], rtol=0, atol=1e-12) for name, x in found.items()) == equal


@pytest.mark.slow
def test_bytes_follow_the_drawn_graphs_in_the_run_and_in_its_plan(tmp_path: Path) -> None:
    chosen = scenario(5, steps=9, schedule={"name": "single_merge", "every": 2, "edge_probability": 0.4})
    found = simdist.run(chosen, tmp_path / "run", progress=False)
    edges = [int((mixing_matrix(chosen.schedule, 5, index) > 0).sum()) - 5 for index in range(4)]
    assert len(set(edges)) > 1
    by_purpose = found.ledger.groupby("purpose", observed=True).sent_bytes_total.sum().to_dict()
    assert by_purpose == {"gossip": sum(edges) * 8 * NUMBERS, "merge": 2 * (5 - 1) * 8 * NUMBERS}
    assert plan(chosen).ledger.sha256() == found.summary["ledger_sha256"]


def test_validation_shows_the_mean_model_and_the_merge_gives_it_to_every_replica(tmp_path: Path) -> None:
    schedule = {"name": "single_merge", "every": 2}
    chosen = scenario(schedule=schedule, steps=4, evaluation={"every": 3, "of": "both"})
    steps = simdist.run(chosen, tmp_path / "long", progress=False).steps.set_index("step")
    merged_early = simdist.run(scenario(schedule=schedule, steps=3), tmp_path / "short", progress=False)
    assert steps.val_loss[3] == pytest.approx(merged_early.summary["final_val_loss"], rel=1e-12)
    assert steps.val_loss[3] < steps.val_loss_each[3]
    assert steps.val_loss[4] == pytest.approx(steps.val_loss_each[4], rel=1e-12)
    assert steps.replica_drift[4] > 1e-3


def test_the_summary_shows_the_gap_and_the_distance_that_it_bounds(tmp_path: Path, capsys: Any) -> None:
    def train(count: int) -> Any:
        chosen = scenario(6, steps=2, schedule={"name": "dfedsam", "every": 2, "gossip_steps": count})
        return simdist.run(chosen, tmp_path / str(count), progress=False)

    once, often = train(1), train(9)
    assert once.summary["spectral_gap"] == pytest.approx(1 / 3)
    assert once.summary["final_replica_drift"] == once.steps.replica_drift.iloc[-1]
    assert 0 < often.summary["final_replica_drift"] <= (2 / 3) ** 8 * once.summary["final_replica_drift"]
    print_summary(tmp_path, once.summary)
    assert re.search(r"spectral gap\W+0\.333\W+consensus distance", capsys.readouterr().out)


@pytest.mark.parametrize(
    ("schedule", "keys"),
    [
        ({"edges": [[0, 1], [2, 3]]}, ["schedule.graph:"]),
        ({"name": "single_merge", "every": 3, "window": 0.2}, ["schedule.window:"]),
        ({"name": "single_merge", "every": 3, "window": 0.6, "graph": "ring"}, []),
    ],
)
def test_a_disconnected_graph_and_an_empty_window_cause_warnings(schedule: dict[str, Any], keys: list[str]) -> None:
    chosen = scenario(schedule=schedule)
    assert Scenario.from_dict(chosen.to_dict()) == chosen
    assert [note.split()[0] for note in chosen.schedule.review(build_job(chosen, build_task(chosen)))] == keys


def test_numbers_of_replicas_that_do_not_fit() -> None:
    for replicas, schedule, key in ((1, {}, "mesh.replicas: got 1"), (3, {"edges": [[0, 3]]}, "schedule.edges")):
        chosen = scenario(replicas, schedule=schedule)
        with pytest.raises(InputError, match=key):
            chosen.schedule.program(build_job(chosen, build_task(chosen)))
