"""SPARTA: a plain PyTorch loop, its limiting cases, and the properties of its subsets."""

from __future__ import annotations

import pytest
import torch

from simdist._src.runs.builders import build_job, build_task
from tests.training.schedules.test_cross_replica_traffic import rows
from tests.training.schedules.test_moment_methods import SGD, TEACHER, run_torch, train
from tests.training.schedules.test_training_pass import Trained, close, scenario

CPU = torch.device("cpu")
#: The number of parameter elements in TEACHER.
SIZE = 153


def build_program(**settings):
    chosen = scenario((2, 1), workload=TEACHER, schedule={"name": "sparta", **settings})
    return chosen.schedule.program(build_job(chosen, build_task(chosen)))


@pytest.mark.slow
@pytest.mark.parametrize("selector", ["random", "rotation"])
def test_sparta_is_the_plain_loop(selector):
    program, seen = build_program(fraction=0.3, selector=selector), {}

    def exchange(step, group, states):
        start = seen.get(step, 0)
        seen[step] = start + group[0].numel()
        mask = torch.isin(torch.arange(start, seen[step]), program.subsets.select(step - 1, CPU)).view_as(group[0])
        mean = torch.stack(group).mean(0)
        for p in group:
            p[mask] = mean[mask]

    trained = train({"name": "sparta", "fraction": 0.3, "selector": selector}, (3, 1), optimizer=SGD)
    close(trained.params, run_torch(trained, lambda p: torch.optim.SGD(p, 0.01), None, exchange))


@pytest.mark.slow
def test_exchanging_everything_is_synchronous_sgd():
    sparta = train({"name": "sparta", "fraction": 1}, (2, 2), optimizer=SGD)
    close(sparta.params, Trained(scenario((2, 2), workload=TEACHER, steps=7, optimizer=SGD)).params)


@pytest.mark.slow
def test_without_exchanges_sparta_diloco_is_diloco():
    sparta = train({"name": "sparta", "every": 100, "diloco": {"every": 3}})
    close(sparta.params, train({"name": "diloco", "every": 3}).params, 0)


def test_an_exchange_sends_values_only_and_an_outer_step_replaces_it():
    sent = [0] * 4
    for (step, _, axis, *_), size in rows(
        train({"name": "sparta", "fraction": 0.1, "diloco": {"every": 3}}, steps=4)
    ).items():
        sent[step - 1] += size if axis == "replicas" else 0
    assert sent == [2 * 8 * count for count in (16, 16, SIZE, 16)]


@pytest.mark.slow
@pytest.mark.parametrize(("fraction", "exchanges"), [(0.1, 10), (0.3, 4), (1, 1)])
def test_each_rotation_covers_every_parameter(fraction, exchanges):
    program = build_program(fraction=fraction, selector="rotation")
    first, second = (
        torch.cat([program.subsets.select(n * exchanges + i, CPU) for i in range(exchanges)]) for n in (0, 1)
    )
    assert set(first.tolist()) == set(second.tolist()) == set(range(SIZE))
    assert not first.equal(second)


@pytest.mark.slow
def test_random_subsets_are_uniform():
    program = build_program(fraction=0.2)
    subsets = [program.subsets.select(exchange, CPU) for exchange in range(2000)]
    assert {len(subset.unique()) for subset in subsets} == {31}
    assert (torch.cat(subsets).bincount() / 2000 - 31 / SIZE).abs().max() < 0.04


def test_a_dry_run_draws_no_permutation(monkeypatch):
    program = build_program(fraction=0.1)
    monkeypatch.delattr(torch, "randperm")
    assert program.subsets.select(0, torch.device("meta")).shape == (16,)
