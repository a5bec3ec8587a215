"""NoLoCo, against the authors' code and a plain loop."""

import pytest
import torch

from simdist._src.runs.builders import build_task
from tests.engines.events import trained
from tests.training.schedules.subgroup_runs import (
    MODEL_BYTES,
    PlainReplica,
    assert_close,
    average,
    count_bytes,
    run,
    scenario,
)

NOLOCO = {"name": "noloco", "every": 2}


@pytest.mark.slow
@pytest.mark.external
def test_it_matches_the_authors_code():
    """``SparseOptimizerC`` of gensyn-ai/noloco at a1b4a42 with Adam(0.01), given this scenario's batches and groups."""
    adam = {"name": "adamw", "lr": 0.01, "betas": [0.9, 0.999], "weight_decay": 0}
    expected = [0.375252190786, 0.403321981816, 0.600655478736, -0.328542807306, -0.592891215106, 0.57042129599]
    assert trained(scenario(NOLOCO, optimizer=adam)).params["bias"].tolist() == pytest.approx(expected, abs=1e-11)


@pytest.mark.slow
@pytest.mark.parametrize(("replicas", "shards"), [(3, 1), pytest.param(5, 2, marks=pytest.mark.slow)])
def test_an_odd_number_of_replicas_matches_a_plain_loop(replicas, shards, tmp_path):
    chosen = scenario(NOLOCO | {"pull": 0.4}, replicas, shards, steps=6)
    task = build_task(chosen)
    models = [PlainReplica(chosen, task, r, task.initial()) for r in range(replicas)]
    slow, momentum = [task.initial() for _ in models], [dict.fromkeys(task.initial(), 0) for _ in models]
    for step in range(1, 7):
        for model in models:
            model.train(step)
        for group in chosen.schedule.draw_groups(replicas, chosen.seed, step) if step % 2 == 0 else ():
            before, after = average([slow[r] for r in group]), average([models[r].params for r in group])
            for r in group:
                for name, x in before.items():
                    momentum[r][name] = 0.5 * momentum[r][name] + 0.7 * (after[name] - x) + 0.4 * (x - slow[r][name])
                    slow[r][name] = slow[r][name] + momentum[r][name]
                models[r].load(slow[r])
    finished = run(chosen, tmp_path / "run")
    assert_close(finished.parameters, average(slow))
    expected = dict.fromkeys((2, 4, 6), 2 * (replicas - replicas // 2) * MODEL_BYTES)
    assert count_bytes(finished, "outer_sync") == count_bytes(finished, "gossip") == expected


def test_one_group_is_diloco_with_heavy_ball_momentum():
    diloco = {"name": "diloco", "every": 2, "outer": {"momentum": 0.5, "nesterov": False}, "membership": []}
    found, expected = (trained(scenario(x, 3, steps=5)).params for x in (NOLOCO | {"group_size": 3}, diloco))
    assert_close(found, expected)


def test_every_pair_of_replicas_meets():
    schedule = scenario(NOLOCO).schedule
    rounds = [schedule.draw_groups(6, 0, step) for step in range(40)]
    assert all(sorted(r for group in groups for r in group) == list(range(6)) for groups in rounds)
    assert len({tuple(group) for groups in rounds for group in groups}) == 15


@pytest.mark.slow
@pytest.mark.parametrize("name", ["median", "majority_vote"])
def test_a_replica_keeps_its_aggregators_momentum_between_rounds(name):
    diloco = {"name": "diloco", "every": 2, "outer": {"momentum": 0.5, "nesterov": False}}
    compression = {"replicas": {"name": name, "beta": 0.9}}
    regrouped = scenario(NOLOCO | {"group_size": 3}, 3, steps=4, compression=compression)
    fixed = scenario(diloco, 3, steps=4, compression=compression)
    assert_close(trained(regrouped).params, trained(fixed).params)


def test_alternating_powersgd_sends_a_new_direction_in_every_round():
    compression = {"replicas": {"name": "powersgd", "alternate": True}}
    chosen = scenario(NOLOCO, 2, steps=8, compression=compression)
    initial = build_task(chosen).initial()
    changes = [x - initial[name] for name, x in trained(chosen).params.items() if x.ndim == 2]
    assert [torch.linalg.matrix_rank(change, rtol=1e-9) for change in changes] == [4, 4]
