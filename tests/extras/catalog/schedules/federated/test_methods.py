"""The federated methods against plain loops, Flower's strategies and a known optimum."""

import json
from pathlib import Path

import numpy as np
import pytest
import torch

import simdist
from simdist._src.runs.builders import build_job, build_task
from simdist._src.runs.scenario import Scenario
from simdist.errors import InputError
from simdist.program.random import stream
from simdist.workloads import ParamSpec, Task, Unit, Workload
from tests.extras.catalog.schedules.federated.quadratics import (
    CURVATURES,
    EVERY,
    LR,
    ROUNDS,
    SIZES,
    TARGETS,
    compute_gradient,
    find_optimum,
)
from tests.training.schedules import subgroup_runs

CLIENTS = len(SIZES)
MU, RADIUS, ALPHA = 0.4, 0.2, 0.7
SETTINGS = {"fedprox": {"mu": MU}, "fedspeed": {"mu": MU, "radius": RADIUS, "alpha": ALPHA}}


class Quadratics(Workload):
    name: str = "quadratics"

    def build(self, seed, dtype, device):
        return QuadraticsTask()


class QuadraticsTask(Task):
    units = (Unit("root", (ParamSpec("w", (5,), "vector"),), 1e3, 2e3, root=True),)
    data_hash, samples_per_step = "none", 1
    validation = ((torch.from_numpy(CURVATURES), torch.from_numpy(TARGETS)),)

    def initial(self):
        return {"w": torch.zeros(5, dtype=torch.float64)}

    def batch(self, slot, step):
        return self.validation[0]

    def shard_sizes(self, default_count):
        return SIZES

    def shard_batch(self, data_shard, slot, step):
        return tuple(x[data_shard : data_shard + 1] for x in self.validation[0])

    def loss(self, params, batch):
        return (batch[0] * (params["w"] - batch[1]) ** 2).sum(-1).mean() / 2


def train(name, slots, rounds=ROUNDS, shards=1, changes=None, **schedule):
    settings = {
        "steps": rounds * EVERY,
        "dtype": "float64",
        "workload": Quadratics(),
        "mesh": {"replicas": 1 + slots, "shards": shards},
        "optimizer": {"name": "sgd", "lr": LR},
        "schedule": {"name": name, "every": EVERY, **SETTINGS.get(name, {}), **schedule},
        **(changes or {}),
    }
    return simdist.run(Scenario.from_dict(settings), progress=False)


def train_client(name, client, server, memory, control):
    """Return the client's model after a round, with each method written as in its paper."""
    w, previous, eta, theta = server, None, LR, 1.0
    for _ in range(EVERY):
        g = compute_gradient(client, w)
        if name == "fedprox":
            g = g + MU * (w - server)
        elif name == "scaffold":
            g = g - memory + control
        elif name == "fedspeed":
            ascended = compute_gradient(client, w + RADIUS * g / np.linalg.norm(g))
            g = (1 - ALPHA) * g + ALPHA * ascended + MU * (w - server + memory)
        elif name == "delta_sgd" and previous is not None:
            bound = np.linalg.norm(w - previous) / np.linalg.norm(g - compute_gradient(client, previous))
            new = min(bound, np.sqrt(1 + 0.02 * theta) * eta)
            eta, theta = new, new / eta
        w, previous = w - eta * g, w
    return w


def train_plainly(name, slots, weights):
    server, control, memories = np.zeros(5), np.zeros(5), np.zeros((CLIENTS, 5))
    for index in range(ROUNDS):
        clients = torch.randperm(CLIENTS, generator=stream(0, "clients", 0, index))[:slots].tolist()
        models = np.stack([train_client(name, client, server, memories[client], control) for client in clients])
        mean = np.average(models, axis=0, weights=weights[clients])
        if name == "scaffold":  # option II
            memories[clients] += (server - models) / (EVERY * LR) - control
            control = np.average(memories, axis=0, weights=weights)
        elif name == "fedspeed":
            memories[clients] += models - server
            mean += np.average(memories, axis=0, weights=weights)
        server = mean
    return server


@pytest.mark.slow
@pytest.mark.cover(4)
@pytest.mark.parametrize(("weighting", "shards"), [("samples", 1), ("uniform", 2)])
@pytest.mark.parametrize("name", ["fedavg", "fedprox", "scaffold", "fedspeed", "delta_sgd"])
def test_a_method_equals_its_plain_loop(name, weighting, shards):
    run = train(name, 2, shards=shards, weighting=weighting)
    weights = np.array(SIZES if weighting == "samples" else [1] * CLIENTS)
    np.testing.assert_allclose(run.parameters["w"], train_plainly(name, 2, weights), rtol=0, atol=1e-11)


@pytest.mark.external
@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "settings"),
    [
        ("FedAvg", {}),
        ("FedAvgM", {"server": {"lr": 0.8, "momentum": 0.6}}),
        ("FedAdagrad", {"server": {"name": "torch.optim:Adagrad", "lr": 0.3, "eps": 1e-3}}),
        ("FedMedian", {"aggregator": "median"}),
        ("Krum", {"aggregator": {"name": "krum", "faulty": 1}, "shards": 2}),
    ],
)
def test_the_server_equals_the_flower_strategy(strategy, settings):
    recorded = json.loads(Path(__file__).with_name("flower.json").read_text())
    np.testing.assert_allclose(train("fedavg", CLIENTS, **settings).parameters["w"], recorded[strategy], atol=1e-12)


@pytest.mark.slow
@pytest.mark.parametrize("attack", [{"name": "sign_flip", "scale": 20}, {"name": "a_little", "z": 40}])
def test_a_robust_server_withstands_an_attacking_client(attack):
    honest = train("fedavg", CLIENTS).summary["final_val_loss"]
    mean, median = (train("fedavg", CLIENTS, changes={"attack": attack}, aggregator=x) for x in (None, "median"))
    assert median.summary["final_val_loss"] < 1.5 * honest < mean.summary["final_val_loss"]


@pytest.mark.cover(1)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "settings", "converges"),
    [("fedavg", {}, False), ("scaffold", {}, True), ("fedspeed", {"radius": 0, "mu": 3.0}, True)],
)
def test_corrected_methods_reach_the_optimum_with_sampled_clients(name, settings, converges):
    run = train(name, 3, rounds=40, weighting="uniform", **settings)
    error = np.abs(run.parameters["w"].numpy() - find_optimum(np.ones(CLIENTS))).max()
    assert error < 1e-3 if converges else error > 1e-2


def test_the_step_size_of_delta_sgd_stays_below_the_inverse_curvature():
    run = train("delta_sgd", 2, changes={"optimizer": {"name": "sgd", "lr": 5.0}})
    assert run.steps.lr.iloc[0] == 5.0
    assert run.steps.lr.iloc[1] <= 1 / CURVATURES.min()


@pytest.mark.slow
def test_a_round_takes_a_download_and_a_slower_upload():
    network = {
        "topology": "client-server",
        "download": 3200,
        "bandwidth": 320,
        "server_bandwidth": 1e15,
        "latency": 0.25,
    }
    run = train("fedavg", 3, rounds=1, changes={"network": network})
    assert run.summary["simulated_seconds"] == pytest.approx(5 * 64 / 3200 + 5 * 64 / 320 + 2 * 0.25, rel=1e-3)


def test_each_client_has_its_own_data_shard():
    workload = {"name": "digits", "hidden": 8, "depth": 0, "batch": 4, "partition": "label"}
    run = train("fedavg", 1, rounds=1, clients=10, changes={"workload": workload})
    assert len(json.loads((run.folder / "environment.json").read_text())["data_partition"]["shards"]) == 10
    # The only client has seen one label, so only that label's bias has grown.
    assert (run.parameters["head.bias"] > 0).sum() == 1


@pytest.mark.parametrize(
    ("name", "slots", "settings", "words"),
    [
        ("fedavg", 6, {}, "schedule.clients: got 5"),
        ("fedavg", 2, {"clients": 4}, "workload.partition.shards: got 5"),
        ("fedavg", 3, {"aggregator": {"name": "krum", "faulty": 1}}, "schedule.aggregator.faulty: got 1"),
        ("fedavg", 2, {"changes": {"attack": {"name": "sign_flip", "workers": 2}}}, "attack.workers: got 2 of 2"),
    ],
)
def test_impossible_settings_are_rejected(name, slots, settings, words):
    with pytest.raises(InputError, match=words):
        train(name, slots, **settings)


@pytest.mark.parametrize(("workers", "warns"), [(2, False), (3, True)])
def test_more_attacking_clients_than_the_aggregator_tolerates_give_a_warning(workers, warns):
    schedule, attack = {"name": "fedavg", "aggregator": "median"}, {"name": "sign_flip", "workers": workers}
    chosen = subgroup_runs.scenario(schedule, replicas=4, shards=2, attack=attack)
    assert any(note.startswith("attack.workers") for note in build_job(chosen, build_task(chosen)).notes) == warns


@pytest.mark.parametrize("clients", [None, 1])
def test_a_single_sharded_client_holds_all_the_data(clients):
    workload = {"name": "digits", "hidden": 8, "depth": 0, "batch": 4, "partition": "iid"}
    chosen = subgroup_runs.scenario({"name": "fedavg", "clients": clients}, replicas=2, shards=2, workload=workload)
    assert len(build_task(chosen).data_shards.sizes) == 1


def test_extending_a_finished_run_advises_checkpoints():
    run = train("fedavg", 1, rounds=1)
    with pytest.raises(InputError, match=r"steps: got 99 .*checkpoint\.every"):
        simdist.resume(run, steps=99, progress=False)
