"""Without a list of keys, every method tunes all its learning rates and momenta."""

import pytest

from simdist import Scenario, TuningSettings

BASE = Scenario(steps=2, workload="teacher", mesh={"replicas": 2}, optimizer={"name": "sgd", "lr": 0.1})


def build_grids(**changes):
    return TuningSettings.for_methods(BASE, {"method": changes}).grids("method")


def test_a_local_method_tunes_its_outer_optimizer_before_the_auxiliary_rate_and_the_momenta():
    grids = build_grids(optimizer={"name": "muon", "lr": 0.02, "auxiliary": {"lr": 0.004}}, schedule="diloco")
    assert [*grids.items()] == [
        ("optimizer.lr", [0.01, 0.02, 0.04]),
        ("schedule.outer.lr", [0.35, 0.7, 1.4]),
        ("schedule.outer.momentum", [0.8, 0.9, 0.95]),
        ("optimizer.auxiliary.lr", [0.002, 0.004, 0.008]),
        ("optimizer.auxiliary.betas.0", [0.8, 0.9, 0.95]),
        ("optimizer.auxiliary.betas.1", [0.9, 0.95, 0.975]),
        ("optimizer.mu", [0.9, 0.95, 0.975]),
    ]


@pytest.mark.parametrize(("beta", "grid"), [(1.0, [0.5, 1.0]), (0.5, [0.25, 0.5, 1.0]), (0.75, [0.5, 0.75, 0.875])])
def test_a_grid_has_only_valid_values(beta, grid):
    assert build_grids(optimizer={"name": "orth_dion", "lr": 0.1, "rank": 1, "beta": beta})["optimizer.beta"] == grid


def test_a_momentum_that_is_switched_off_stays_off_and_a_compressions_decay_is_tuned():
    assert [*build_grids(compression={"replicas": "demo"})] == ["optimizer.lr", "compression.replicas.decay"]
