"""DADAO: a dense reference, the authors' results, a known optimum, the event rates and rejected settings."""

import math
from collections import Counter

import pytest
import torch

from simdist._src.extras.catalog.schedules.decentralized.dadao_events import EventProcess
from simdist._src.runs.builders import build_job, build_task
from simdist._src.training.schedules.decentralized.graphs import GraphSequence
from simdist.errors import InputError
from simdist.schedules import DADAO
from tests.engines.events import trained
from tests.training.schedules.subgroup_runs import MODEL_BYTES, build, count_bytes, run, scenario

SGD = {"name": "sgd", "lr": 0.25}
#: The curvature of the teacher's loss ranges from 1/4 to 1.
SCHEDULE = {"name": "dadao", "strong_convexity": 0.25}
EXACT = {"name": "teacher", "rows": 3, "columns": 4, "matrices": 1, "bias": False, "noise": 0, "heterogeneity": 0.3}
PATHS = [[[0, 1], [1, 2], [2, 3]], [[0, 2], [0, 3], [1, 3]]]


def configure(schedule=(), optimizer=SGD, **changes):
    return scenario({**SCHEDULE, **dict(schedule)}, optimizer=optimizer, **changes)


def build_process(replicas, **settings):
    return EventProcess(GraphSequence(DADAO(strong_convexity=1, **settings), replicas), 0)


def list_events(process, step):
    """Return a step's events as (time, replica, peer), with each exchange once."""
    events = process.draw_events(step).items()
    return sorted((time, i, j) for i, own in events for time, j in own if j is None or i < j)


def train_dense(chosen, process):
    """Return each replica's x from a loop that advances all replicas to every event, with mu = 1/4 and L = 1."""
    task, shards, nu = build_task(chosen), chosen.mesh.shards, 1 / 8
    root, initial = math.sqrt(nu), task.initial()
    x, x_tilde, y, y_tilde, z, z_tilde = basis = torch.eye(6, dtype=torch.float64)
    derivatives = [
        root / 8 * (x_tilde - x),
        root / 8 * (x - x_tilde),
        root / 4 * (y_tilde - y),
        -(nu * x_tilde + y + z) / (2 * root),
        root / 4 * (z_tilde - z),
        root / 8 * (z - z_tilde),
    ]
    flow, now, counts = torch.stack(derivatives), 0.0, Counter()
    v = torch.outer(basis[0], torch.cat([p.flatten() for p in initial.values()])).repeat(chosen.mesh.replicas, 1, 1)

    def split(flat):
        parts = flat.split([p.numel() for p in initial.values()])
        return {name: part.view(p.shape) for part, (name, p) in zip(parts, initial.items(), strict=True)}

    for step in range(1, chosen.steps + 1):
        for time, i, j in list_events(process, step):
            v, now = torch.linalg.matrix_exp(flow * (step - 1 + time - now)) @ v, step - 1 + time
            if j is None:
                counts[i] += 1
                point = v[i, 0].clone().requires_grad_()
                batches = [task.batch(i * shards + shard, counts[i]) for shard in range(shards)]
                (sum(task.loss(split(point), batch) for batch in batches) / shards).backward()
                decay = torch.cat([p.flatten() * (p.ndim == 2) for p in split(v[i, 0]).values()])
                r = point.grad + chosen.optimizer.weight_decay * decay - nu * v[i, 0] - v[i, 3]
                v[i] += torch.outer(-x / 4 - x_tilde / (4 * root) + (1 + root / 4) * y_tilde, r)
            else:
                q = v[i, 2] + v[i, 4] - v[j, 2] - v[j, 4]
                jump = torch.outer(z / 2 + 2 * process.chi_1 / process.edge_rate / root * z_tilde, q)
                v[i], v[j] = v[i] - jump, v[j] + jump
    final = (torch.linalg.matrix_exp(flow * (chosen.steps - now)) @ v)[:, 0]
    return final, split(final.mean(0))


@pytest.mark.slow(quick=1)
@pytest.mark.parametrize(
    ("replicas", "shards", "graph"), [(4, 1, {"edges": PATHS}), (3, 2, {"graph": "star"}), (1, 1, {})]
)
def test_training_equals_a_dense_loop(replicas, shards, graph, tmp_path):
    optimizer = {**SGD, "weight_decay": 0.1}
    chosen, process = configure(graph, optimizer, replicas=replicas, shards=shards), build_process(replicas, **graph)
    finished, (each, mean) = run(chosen, tmp_path / "run"), train_dense(chosen, process)
    torch.testing.assert_close(dict(finished.parameters), mean, rtol=0, atol=1e-11)
    drift = (each - each.mean(0)).square().sum(1).mean().sqrt() / each.mean(0).norm()
    assert finished.steps.replica_drift.iloc[-1] == pytest.approx(drift.item())
    exchanges = Counter(step for step in range(1, 10) for _, _, j in list_events(process, step) if j is not None)
    assert count_bytes(finished, "gossip") == {step: 2 * MODEL_BYTES * count for step, count in exchanges.items()}


@pytest.mark.external
@pytest.mark.slow
def test_the_authors_code_gives_the_same_parameters():
    # From DADAO_optimizer of AdelNabli/DADAO eed1ed1 with the same events. It rounds the flow's matrix to float32.
    expected = [-0.1570175016200341, 1.1057689106297681, 0.1288129501328914, -0.0071112824026895545]
    params = trained(configure(steps=30, workload=EXACT)).params
    assert params["matrices.0"][0].tolist() == pytest.approx(expected, abs=1e-7)


@pytest.mark.slow
def test_heterogeneous_replicas_all_reach_the_optimum(tmp_path):
    workload = {**EXACT, "spectrum": 0, "heterogeneity": 1.0}
    evaluation = {"of": "each", "every": 50}
    chosen = configure({"strong_convexity": 1}, replicas=2, steps=150, workload=workload, evaluation=evaluation)
    finished = run(chosen, tmp_path / "run")
    # The loss of a replica is half its squared distance from the optimum of the mean loss.
    first, second, third = finished.steps.val_loss.dropna()
    assert second < first / 10
    assert third < min(second / 10, 1e-5)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("graph", "replicas", "chi_1", "chi_2"),
    [("ring", 9, 9 / (2 - 2 * math.cos(2 * math.pi / 9)), 4), ("complete", 6, 2.5, 2.5), ("star", 5, 4, 2)],
)
def test_the_graph_determines_the_rates(graph, replicas, chi_1, chi_2):
    process, steps = build_process(replicas, graph=graph), 1000
    assert (process.chi_1, process.chi_2) == pytest.approx((chi_1, chi_2))
    counts = Counter((i, j) for step in range(steps) for _, i, j in list_events(process, step + 1))
    (edges,) = process.edges
    expected = {(i, None): steps for i in range(replicas)}
    expected |= dict.fromkeys(edges, steps * math.sqrt(2 * chi_1 * chi_2) / len(edges))
    assert counts.keys() == expected.keys()
    assert all(abs(counts[key] - mean) < 4 * math.sqrt(mean) for key, mean in expected.items())


def test_a_sequence_of_graphs_changes_every_inverse_chi_1_steps():
    process = build_process(4, edges=PATHS)
    exchanges = [(s + time, [i, j]) for s in range(20) for time, i, j in list_events(process, s + 1) if j is not None]
    assert len(exchanges) > 20
    assert all(edge in PATHS[int(time * process.chi_1) % 2] for time, edge in exchanges)


@pytest.mark.parametrize(
    ("changes", "key"),
    [
        ({"schedule": {"strong_convexity": 2}}, "schedule.strong_convexity: got 2"),
        ({"schedule": {"graph": "exponential"}}, "schedule.graph: got 'exponential'"),
        ({"schedule": {"graph": "erdos_renyi", "edge_probability": 1, "redraw": True}}, "schedule.graph"),
        ({"schedule": {"edges": [[0, 1], [2, 3]]}}, "schedule.graph: got 'custom'"),
    ],
)
def test_settings_outside_the_method_are_rejected(changes, key):
    with pytest.raises(InputError, match=key):
        build(configure(**changes))


@pytest.mark.parametrize(("smoothness", "warns"), [(None, False), (1, False), (2, True)])
def test_a_learning_rate_that_differs_from_the_papers_gives_a_warning(smoothness, warns):
    chosen = configure({"smoothness": smoothness})
    notes = chosen.schedule.review(build_job(chosen, build_task(chosen)))
    assert any(note.startswith("optimizer.lr") for note in notes) == warns


@pytest.mark.parametrize(("codec", "warns"), [(None, False), ("fp64", False), ("int8", True)])
def test_a_lossy_codec_gives_a_warning(codec, warns):
    chosen = configure(wire={"params": codec})
    assert any(note.startswith("wire.params") for note in build_job(chosen, build_task(chosen)).notes) == warns
