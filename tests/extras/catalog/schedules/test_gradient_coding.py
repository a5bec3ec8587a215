"""Gradient coding: the codes, the sequential schemes, exact gradients under stragglers, and the time saved."""

from collections import defaultdict
from itertools import combinations

import pytest
import torch

import simdist
from simdist._src.extras.catalog.schedules.robust.gradient_codes import CyclicRepetition, FractionalRepetition
from simdist._src.runs.builders import build_task
from simdist._src.runs.scenario import Scenario
from simdist.errors import InputError
from simdist.schedules import GradientCoding

WORKERS, LR = 4, 0.05
#: The teacher below has two 5 x 4 matrices and a bias, in float64.
MODEL = 8 * (2 * 20 + 5)
DEVICE = {"device": "custom", "peak_flops": 1e5, "mfu": 1.0}
OCCASIONAL = {"stragglers": {"name": "occasional", "probability": 0.2, "factor": 10}}
#: Each form's settings, and the delay of its gradients.
FORMS = {
    "cyclic": ({"stragglers": 2}, 0),
    "fractional": ({"code": "fractional"}, 0),
    "selective_repeat": ({"stragglers": 2, "sequential": {}}, 1),
    "multiplexed": ({"stragglers": 2, "sequential": {"scheme": "multiplexed"}}, 1),
    "long_bursts": ({"stragglers": 4, "sequential": {"scheme": "multiplexed", "burst": 2, "window": 3}}, 3),
}


def list_subsets(count):
    return [set(subset) for size in range(count + 1) for subset in combinations(range(count), size)]


def build_scheme(workers, scheme, burst, window, stragglers):
    sequential = {"scheme": scheme, "burst": burst, "window": window}
    return GradientCoding(stragglers=stragglers, sequential=sequential).build_scheme(workers)


def play_round(scheme, round, late, delivered):
    """Return each worker's tasks, and the deliveries after those who are not ``late`` have finished them."""
    workers = range(scheme.parts[0].code.workers)
    tasks = [scheme.assign(round, worker, lambda *task: delivered.get(task, ())) for worker in workers]
    after = defaultdict(frozenset, delivered)
    for worker in set(workers) - late:
        for task in tasks[worker]:
            after[task] |= {worker}
    return tasks, after


def configure(schedule, compute=None, **changes):
    settings = {
        "steps": 5,
        "dtype": "float64",
        "workload": {"name": "teacher", "rows": 5, "columns": 4, "batch": 3, "heterogeneity": 0.1},
        "optimizer": {"name": "sgd", "lr": LR},
        "mesh": {"replicas": WORKERS + 1},
        "schedule": {"name": "gradient_coding", **schedule},
        "network": {"bandwidth": "100Mbit/s", "latency": "10us"},
        "compute": {**DEVICE, **(compute or {})},
    }
    return Scenario.from_dict({**settings, **changes})


@pytest.fixture
def train(tmp_path_factory):
    return lambda scenario: simdist.run(scenario, tmp_path_factory.mktemp("coded") / "run", progress=False)


def train_plain_loop(scenario, delay):
    """Return the parameters and losses of SGD on all workers' batches, with gradients that are ``delay`` steps old."""
    task, count = build_task(scenario), scenario.accumulate
    versions, losses = [task.initial()], []
    for step in range(1, scenario.steps + 1):
        old = {name: x.clone().requires_grad_() for name, x in versions[max(0, step - 1 - delay)].items()}
        slots = range(count, (WORKERS + 1) * count)
        loss = torch.stack([task.loss(old, task.worker_batch(slot, count, step)) for slot in slots]).mean()
        loss.backward()
        versions.append({name: x - LR * old[name].grad for name, x in versions[-1].items()})
        losses.append(loss.item())
    return versions[-1], losses


@pytest.mark.parametrize(
    ("code", "workers", "stragglers"),
    [(CyclicRepetition, *x) for x in [(1, 0), (4, 0), (4, 3), (5, 2), (7, 1), (9, 4)]]
    + [(FractionalRepetition, *x) for x in [(3, 0), (4, 3), (6, 1), (9, 2)]],
)
def test_every_set_of_enough_survivors_decodes_the_sum(code, workers, stragglers):
    code = code(workers, stragglers)
    rows = [code.encode(worker) for worker in range(workers)]
    assert all(len(row) == stragglers + 1 for row in rows)
    matrix = torch.tensor([[row.get(chunk, 0.0) for chunk in range(workers)] for row in rows], dtype=torch.float64)
    for survivors in list_subsets(workers):
        assert code.can_decode(survivors) or len(survivors) < workers - stragglers
        if code.can_decode(survivors):
            weights = code.decode(survivors)
            assert weights.keys() <= survivors
            assert (sum(weight * matrix[worker] for worker, weight in weights.items()) - 1).abs().max() < 1e-10


def test_loads_equal_the_formulas_of_the_papers():
    sequential = [build_scheme(20, scheme, 1, 3, 8).load for scheme in ("selective_repeat", "multiplexed")]
    assert [GradientCoding(stragglers=8).build_scheme(20).load, *sequential] == pytest.approx([0.45, 0.2, 27 / 380])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("settings", "rounds"),
    [
        ((3, "selective_repeat", 1, 2, 2), 4),
        ((3, "selective_repeat", 1, 3, 3), 4),
        ((2, "selective_repeat", 2, 3, 2), 7),
        ((3, "multiplexed", 1, 2, 2), 5),
        ((3, "multiplexed", 2, 3, 1), 7),
        ((2, "multiplexed", 2, 4, 2), 7),
    ],
    ids=str,
)
def test_every_tolerated_pattern_is_decoded_in_time(settings, rounds):
    scheme = build_scheme(*settings)

    def count_patterns(pattern, delivered):
        if (job := len(pattern) - scheme.delay) >= 1:
            assert all(code.can_decode(delivered[job, part]) for part, (code, _) in enumerate(scheme.parts)), pattern
        if len(pattern) == rounds:
            return 1
        assert scheme.tolerates([*pattern, set()])
        return sum(
            count_patterns([*pattern, late], play_round(scheme, len(pattern) + 1, late, delivered)[1])
            for late in list_subsets(settings[0])
            if scheme.tolerates([*pattern, late])
        )

    assert count_patterns([], {}) > 100


#: Rounds recorded from mamaj/Sequential-Gradient-Coding eca6bd0, with one word per worker and "-" for a straggler.
#: SR-SGC gives the job, and M-SGC a digit per task: 0 if it is uncoded, and otherwise the number of the coded part.
RECORDED = {
    (4, "selective_repeat", 1, 2, 2): "1 - 1 1, 2 2 2 2, - - 3 3, 3 4 4 4, 5 5 5 -, 6 6 6 6",
    (6, "multiplexed", 2, 3, 3): (
        "- 0 - 0 0 0, 00 00 - 00 - 00, 000 001 000 001 000 001, 0012 0012 0000 0012 0002 0012, "
        "0012 - 0012 - 0012 0012, 0012 0002 0012 0002 - 0012, 0012 0002 0012 0002 0002 0012"
    ),
}


@pytest.mark.external
@pytest.mark.parametrize("settings", RECORDED, ids=str)
def test_assignments_equal_those_of_the_public_simulation(settings):
    scheme, pattern, delivered = build_scheme(*settings), [], {}
    for round, row in enumerate(map(str.split, RECORDED[settings].split(", ")), 1):
        pattern.append({worker for worker, word in enumerate(row) if word == "-"})
        assert scheme.tolerates(pattern)
        tasks, delivered = play_round(scheme, round, pattern[-1], delivered)
        for own, word in zip(tasks, row, strict=True):
            digits = [job if len(scheme.parts) == 1 else max(0, part - scheme.window + 2) for job, part in own]
            assert word in ("-", "".join(map(str, digits)))


@pytest.mark.cover(3)
@pytest.mark.slow
@pytest.mark.parametrize("form", FORMS)
def test_the_gradient_is_exact_under_stragglers(form, train):
    schedule, delay = FORMS[form]
    scenario = configure(schedule, OCCASIONAL, accumulate=GradientCoding(**schedule).build_scheme(WORKERS).size)
    run, (params, losses) = train(scenario), train_plain_loop(scenario, delay)
    torch.testing.assert_close(dict(run.parameters), params, rtol=0, atol=1e-12)
    assert run.steps.train_loss.tolist() == pytest.approx(losses)


@pytest.mark.slow
def test_the_fractional_code_is_bitwise_independent_of_the_network_and_the_stragglers(train):
    other = configure({"code": "fractional"}, OCCASIONAL, network={"bandwidth": "1Mbit/s", "collectives": "gloo"})
    assert train(other).summary["params_sha256"] == train(configure({"code": "fractional"})).summary["params_sha256"]


@pytest.mark.cover(2)
@pytest.mark.slow
@pytest.mark.parametrize(("form", "vectors"), [("cyclic", 1), ("selective_repeat", 1), ("multiplexed", 2)])
def test_bytes_and_compute_equal_the_closed_form(form, vectors, train):
    schedule = FORMS[form][0]
    run, plain = (train(configure(x, steps=2, accumulate=4)) for x in (schedule, {"stragglers": 0}))
    sent = run.ledger.groupby("purpose").sent_bytes_total.sum()
    assert (sent["param_pull"], sent["grad_push"]) == (2 * WORKERS * MODEL, 2 * vectors * WORKERS * MODEL)
    load = run.steps.compute_seconds.sum() / plain.steps.compute_seconds.sum() / WORKERS
    assert load == pytest.approx(GradientCoding(**schedule).build_scheme(WORKERS).load, rel=0.1)


def test_a_slow_worker_costs_no_time_and_sends_nothing(train):
    slow = {"speeds": {2: 0.1}}
    runs = [train(configure({"stragglers": s}, compute, steps=3)) for s, compute in [(1, slow), (1, None), (0, slow)]]
    coded, undisturbed, uncoded = (run.summary["simulated_seconds"] for run in runs)
    assert coded == pytest.approx(undisturbed, rel=0.05)
    assert coded < uncoded / 4
    assert runs[0].summary["sent_bytes_total"] == 3 * (2 * WORKERS - 1) * MODEL


@pytest.mark.slow
def test_sequential_coding_beats_plain_coding_when_two_workers_straggle_at_once(train, tmp_path):
    trace = tmp_path / "slow.csv"
    trace.write_text("step,worker,slowness\n2,1,10\n2,2,10\n")
    forms = [FORMS[form][0] for form in ("multiplexed", "selective_repeat", "cyclic")] + [{"stragglers": 0}]
    compute = {"stragglers": {"name": "trace", "path": str(trace)}}
    seconds = [train(configure(x, compute, steps=3, accumulate=4)).summary["simulated_seconds"] for x in forms]
    assert seconds == sorted(set(seconds))


@pytest.mark.slow
def test_clipping_and_averaging_equal_synchronous_training(train):
    # Without a partition, the workers' batches differ from those of a mesh without a server, so the batch is fixed.
    workload = {"name": "module", "model": build_model, "dataset": build_dataset, "batch": 2}
    settings = {"workload": {**workload, "loss": "torch.nn.functional:mse_loss"}, "clip_grad_norm": 0.1}
    coded = configure({}, OCCASIONAL, **settings, evaluation={"ema": 0.5})
    plain = Scenario.from_dict({**coded.to_dict(), "schedule": "every_step"})
    first, second = train(coded), train(plain)
    torch.testing.assert_close(first.parameters, second.parameters, rtol=0, atol=1e-10)
    assert first.steps.grad_norm.tolist() == pytest.approx(second.steps.grad_norm.tolist())


class ClampedModel(torch.nn.Module):
    """A model with a buffer, a frozen and an unused parameter, and one that its forward pass clamps."""

    def __init__(self):
        super().__init__()
        self.linear, self.unused = torch.nn.Linear(3, 2), torch.nn.Linear(2, 2)
        self.linear.bias.requires_grad_(False)
        self.scale = torch.nn.Parameter(torch.full((1,), 3.0))
        self.register_buffer("calls", torch.zeros(()))

    def forward(self, x):
        with torch.no_grad():
            self.scale.clamp_(max=2.0)
            self.calls += self.training
        return self.scale * self.linear(x)


def build_model():
    return ClampedModel()


def build_dataset():
    return torch.utils.data.TensorDataset(torch.ones(128, 3), torch.ones(128, 2))


@pytest.mark.parametrize(
    ("schedule", "changes", "error"),
    [
        ({"stragglers": 4}, {}, "schedule.stragglers: got 4"),
        ({"stragglers": 5, "sequential": {}}, {}, "schedule.stragglers: got 5"),
        ({"stragglers": 2, "code": "fractional"}, {}, "schedule.stragglers: got 2"),
        ({"sequential": {"burst": 2}}, {}, "schedule.sequential: got window 2"),
        ({"sequential": {"burst": 2, "window": 4}}, {}, "schedule.sequential: got window 4"),
        ({"sequential": {"scheme": "multiplexed"}}, {}, "accumulate: got 1"),
    ],
)
def test_impossible_settings_are_rejected(schedule, changes, error, train):
    with pytest.raises(InputError, match=error):
        train(configure(schedule, **changes))
