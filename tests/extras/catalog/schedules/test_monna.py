"""MoNNA: a plain loop of the paper's algorithm, byzfl's averaging rule, and Byzantine replicas."""

import pytest
import torch

from simdist._src.runs.builders import build_job, build_task
from simdist._src.runs.scenario import Scenario
from simdist.errors import InputError
from tests.engines.events import trained
from tests.training.aggregation.robust_references import UNTIED

BETA, GAMMA = 0.9, 0.5
#: byzfl 0.0.11: ``MoNNA(f=2, idx=i)`` on UNTIED, by i.
BYZFL = {0: [-0.775, 0.276, 0.402, 0.178], 3: [-0.275, 0.432, 0.664, -0.154], 5: [1.935, 1.79, 3.345, -0.3]}
#: Each attack's settings, and what it makes of an attacker's parameters and those of the honest replicas.
ATTACKS = {
    "sign_flip": ({}, lambda own, honest: -own),
    "inner_product": ({"scale": 0.5}, lambda own, honest: -0.5 * honest.mean(0)),
    "a_little": ({"z": 0.5}, lambda own, honest: honest.mean(0) - 0.5 * honest.std(0, correction=0)),
}


def configure(faulty=2, **changes):
    settings = {
        "steps": 3,
        "dtype": "float64",
        "workload": {"name": "teacher", "rows": 5, "columns": 4, "batch": 3, "heterogeneity": 0.1},
        "optimizer": {"name": "sgd", "lr": GAMMA * (1 - BETA), "momentum": BETA},
        "mesh": {"replicas": 5},
        "schedule": {"name": "monna", "faulty": faulty},
    }
    return Scenario.from_dict({**settings, **changes})


def average_nearest(vectors, rank, faulty):
    order = sorted(range(len(vectors)), key=lambda other: float((vectors[other] - vectors[rank]).norm()))
    return vectors[order[: len(vectors) - faulty]].mean(0)


def train_plain_loop(scenario, corrupt, attackers):
    """Return the honest replicas' mean parameters, last training loss and own validation losses."""
    task, mesh = build_task(scenario), scenario.mesh
    initial = task.initial()

    def unflatten(flat):
        parts = flat.split([x.numel() for x in initial.values()])
        return {name: part.view(x.shape) for (name, x), part in zip(initial.items(), parts, strict=True)}

    def compute_loss(flat, replica, step):
        slots = range(replica * mesh.shards, (replica + 1) * mesh.shards)
        return sum(task.loss(unflatten(flat), task.batch(slot, step)) for slot in slots) / mesh.shards

    params = torch.cat([x.flatten() for x in initial.values()]).repeat(mesh.replicas, 1)
    momenta = torch.zeros_like(params)
    for step in range(1, scenario.steps + 1):
        losses = torch.stack([compute_loss(x, i, step) for i, x in enumerate(params.requires_grad_())])
        momenta = BETA * momenta + (1 - BETA) * torch.autograd.grad(losses.sum(), params)[0]
        half = params.detach() - GAMMA * momenta
        sent = [corrupt(x, half[attackers:]) if i < attackers else x for i, x in enumerate(half)]
        views = [torch.stack([*sent[:i], x, *sent[i + 1 :]]) for i, x in enumerate(half)]
        params = torch.stack([average_nearest(view, i, scenario.schedule.faulty) for i, view in enumerate(views)])
    each = [task.loss(unflatten(x), batch) for x in params[attackers:] for batch in task.validation]
    return unflatten(params[attackers:].mean(0)), losses.detach()[attackers:].mean(), torch.stack(each).mean()


@pytest.mark.external
@pytest.mark.parametrize("rank", BYZFL)
def test_the_reference_rule_equals_byzfl(rank):
    assert average_nearest(UNTIED, rank, 2).tolist() == pytest.approx(BYZFL[rank], abs=1e-8)


@pytest.mark.cover(4)
@pytest.mark.slow
@pytest.mark.parametrize(("shards", "workers"), [(1, 2), (2, 3)])
@pytest.mark.parametrize("attack", ATTACKS)
def test_honest_replicas_follow_a_plain_loop_under_attack(attack, shards, workers):
    settings, corrupt = ATTACKS[attack]
    scenario = configure(
        attack={"name": attack, "workers": workers, **settings},
        mesh={"replicas": 5, "shards": shards},
        evaluation={"of": "each", "every": 0},
    )
    run, (params, train_loss, val_loss) = trained(scenario), train_plain_loop(scenario, corrupt, attackers=2)
    torch.testing.assert_close(run.params, params, rtol=0, atol=1e-12)
    last = [report for report in run.reports if report["val_loss"] is not None]
    assert sum(report["train_loss"] for report in last) / len(last) == pytest.approx(float(train_loss))
    assert [report["val_loss"] for report in last] == pytest.approx([float(val_loss)] * 3 * shards)


@pytest.mark.slow
def test_without_faulty_replicas_it_is_data_parallel_training():
    torch.testing.assert_close(trained(configure(0)).params, trained(configure(schedule="every_step")).params)


def test_one_attacker_more_than_assumed_breaks_it_after_a_warning():
    def run(workers):
        scenario = configure(1, attack={"name": "noise", "workers": workers, "scale": 1e6})
        warned = any(note.startswith("attack.workers") for note in build_job(scenario, build_task(scenario)).notes)
        return warned, trained(scenario).reports[-1]["train_loss"] > 1e3

    assert (run(1), run(2)) == ((False, False), (True, True))


@pytest.mark.parametrize(
    ("changes", "error"),
    [
        ({"faulty": 3}, "schedule.faulty: got 3"),
        ({"mesh": {"replicas": 5, "shards": 2}, "attack": {"name": "noise", "workers": 9}}, "attack.workers: got 5"),
    ],
)
def test_impossible_settings_are_rejected(changes, error):
    with pytest.raises(InputError, match=error):
        trained(configure(**changes))
