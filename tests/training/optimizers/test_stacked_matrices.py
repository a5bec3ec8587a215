"""Matrices stacked in one parameter (experts) are trained separately, each entirely on one shard."""

from __future__ import annotations

from functools import cache
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor

from simdist._src.clock.communication.descriptors import CollectiveOp
from simdist._src.models.workload import Task
from simdist._src.runs.builders import build_engine, build_job, build_task
from simdist._src.runs.scenario import Scenario
from simdist.errors import InputError

FILE = Path(__file__).with_name("stacked_model.py")
MESHES = [(1, 1), (1, 4), (4, 1), (2, 2)]
RULES: dict[str, dict[str, Any]] = {
    "muon": {},
    "muon gathered": {"form": "gather"},
    "muon by svd": {"kernel": "svd"},
    "normuon": {},
    "numuon": {},
    "numuon krylov": {"krylov": {"oversampling": 1}},
    # by default another side where no shard cuts
    "dion": {"rank": 2, "left_side": "columns"},
    "orth_dion": {"rank": 2},
    "orth_dion polar": {"rank": 2, "right_factor": "polar"},
    "orth_dion all to all": {"rank": 2, "orthonormalization": "all_to_all"},
    "orth_dion svd all to all": {"rank": 2, "right_factor": "exact_svd", "orthonormalization": "all_to_all"},
    # by default each shard chooses among its own rows
    "dion2": {"select_dim": "rows", "scope": "global"},
    "dion3": {"scope": "global"},
}


def scenario(
    rule: str, mesh: tuple[int, int], model: str = "stacked", engine: str = "inline", **changes: Any
) -> Scenario:
    optimizer = {"name": rule.split()[0], "lr": 0.05, "weight_decay": 0.1, **RULES.get(rule, {})}
    return Scenario.from_dict(
        {
            "steps": 3,
            "dtype": "float64",
            "workload": {
                "name": "module",
                **{key: f"{FILE}:{name}" for key, name in (("model", model), ("loss", "loss"), ("dataset", "data"))},
                "batch": 8 // (mesh[0] * mesh[1]),
                "validation_batches": 1,
            },
            "mesh": {"replicas": mesh[0], "shards": mesh[1]},
            "optimizer": optimizer,
            "engine": {"name": engine},
            **changes,
        }
    )


@cache
def trained(
    rule: str, mesh: tuple[int, int], model: str = "stacked", engine: str = "inline"
) -> tuple[Task, dict[str, Tensor], list[CollectiveOp]]:
    chosen = scenario(rule, mesh, model, engine)
    task = build_task(chosen)
    with build_engine(chosen, build_job(chosen, task)) as running:
        ops = [op for outcome in running.steps(1, 3) for wave in outcome.ops for op in wave]
        return task, running.parameters(), [op for op in ops if isinstance(op, CollectiveOp)]


def as_stacked(params: dict[str, Tensor]) -> dict[str, Tensor]:
    """Parameters of the model with a parameter for each matrix, under the names of the other one's."""
    found = {name: x for name, x in params.items() if "[" not in name}
    for whole in ("up", "down"):
        found[whole] = torch.stack([params[f"{whole}[{i}]"] for i in range(5)])
    return found


def close(one: dict[str, Tensor], other: dict[str, Tensor]) -> None:
    assert one.keys() == other.keys()
    for name, x in one.items():
        torch.testing.assert_close(x, other[name], rtol=0, atol=1e-9)


def test_expert_parameters_keep_their_3d_shape() -> None:
    task, params, _ = trained("muon", (1, 4))
    specs = {spec.name: (spec.role, spec.shape) for unit in task.units for spec in unit.params}
    assert specs["up"] == ("matrix", (5, 6, 9))
    assert params["up"].shape == (5, 6, 9)


@pytest.mark.slow
@pytest.mark.cover(2)
@pytest.mark.parametrize(("engine", "mesh"), [("inline", (1, 4)), ("stacked", (2, 2))], ids=str)
@pytest.mark.parametrize("rule", RULES)
def test_stacked_matrices_train_like_separate_parameters(rule: str, mesh: tuple[int, int], engine: str) -> None:
    """With more shards than experts hold, too, and from the same random starts."""
    _, expected, _ = trained(rule, (1, 1), "apart")
    _, found, _ = trained(rule, mesh, "stacked", engine)
    close(found, as_stacked(expected))
    start = build_task(scenario(rule, (1, 1))).initial()
    assert all((found[name] - x).abs().max() > 1e-3 for name, x in start.items())


@pytest.mark.slow
def test_every_shard_owns_its_whole_matrices() -> None:
    close(trained("orth_dion all to all", (1, 4))[1], trained("orth_dion", (1, 4))[1])


@pytest.mark.slow(quick=2)
@pytest.mark.cover(5)
@pytest.mark.parametrize("rule", RULES)
def test_stacked_matrices_need_no_optimizer_communication(rule: str) -> None:
    """microsoft/dion: what is sharded along a batch dimension needs no communication."""
    _, _, ops = trained(rule, (1, 4))
    about = {op.tensor for op in ops if op.purpose == "optimizer"}
    assert about
    assert not any(tensor.startswith(("up", "down")) for tensor in about)


@pytest.mark.slow
@pytest.mark.parametrize("rule", ["ada_orth_dion", "adadion_v1", "adadion_v2", "adadion_v3"])
def test_adaptive_rank_optimizers_reject_stacked_matrices(rule: str) -> None:
    with pytest.raises(InputError, match=r"'up'.*adaptive ranks.*workload.roles \{up: vector\}"):
        build_task(scenario(rule, (1, 2), optimizer={"name": rule, "lr": 0.1}))


@pytest.mark.slow
def test_adamw_on_stacked_matrices_matches_separate_parameters() -> None:
    for mesh in MESHES:
        close(trained("adamw", mesh)[1], as_stacked(trained("adamw", (1, 1), "apart")[1]))


def test_roles_can_flatten_or_stack() -> None:
    workload = scenario("muon", (1, 1)).to_dict()["workload"]
    task = build_task(scenario("muon", (1, 1), workload={**workload, "roles": {"up": "matrix", "down": "stacked"}}))
    shapes = {spec.name: spec.shape for unit in task.units for spec in unit.params}
    assert (shapes["up"], shapes["down"]) == ((5, 54), (5, 9, 6))
