"""Private training against Opacus and plain loops, on every engine and family of schedules."""

import pandas as pd
import pytest
import torch

import simdist
from simdist._src.engines.forward_backward import compute_gradients
from simdist._src.extras.planner.core import plan
from simdist._src.runs.scenario.overrides import override
from simdist._src.training.parallelism.privacy.per_example import split_batch
from simdist.errors import InputError
from tests.training.parallelism.privacy.models import compute_loss, configure, describe_module, make_job, make_model

TEACHER = {"name": "teacher", "rows": 8, "columns": 8, "batch": 3}
TEXT = {"name": "byte_gpt", "width": 8, "depth": 1, "heads": 2, "hidden": 8, "context": 4, "batch": 3}
DROPOUT = describe_module("make_dropout_model", partition="iid")
FAMILIES = {
    "hsdp": {"mesh": {"replicas": 2, "shards": 2}, "accumulate": 2, "privacy": {"noise": "central"}},
    "diloco": {"schedule": {"name": "diloco", "every": 2}, "privacy": {"noise": "decor"}},
    "gossip": {"schedule": "gossip", "mesh": {"replicas": 4}, "privacy": {"noise": "corn_dsgd"}},
    "fedavg": {"schedule": {"name": "fedavg", "every": 1, "clients": 5}, "mesh": {"replicas": 3}},
}


@pytest.fixture
def train(tmp_path_factory, monkeypatch):
    monkeypatch.setattr("simdist._src.runs.privacy_accounting.compute_epsilon", lambda *arguments: 1.0)  # saves time

    def train(on_step=None, **changes):
        return simdist.run(configure(**changes), tmp_path_factory.mktemp("run") / "r", progress=False, on_step=on_step)

    return train


def assert_same_run(first, second):
    for key in ("params_sha256", "ledger_sha256", "simulated_seconds", "privacy"):
        assert first.summary[key] == second.summary[key], key
    pd.testing.assert_series_equal(first.steps.train_loss, second.steps.train_loss, check_exact=True)


@pytest.mark.external
@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:Full backward hook is firing")
def test_central_noise_under_hsdp_equals_opacus(train, monkeypatch):
    opacus = pytest.importorskip("opacus")
    changes = {**FAMILIES["hsdp"], "privacy": {"noise": "central", "clip": 2.0, "noise_multiplier": 0.7}}
    job = make_job(configure(**changes))
    model, sampler = make_model().double(), job.privacy.sampler
    initial = job.task.initial()
    model.load_state_dict(initial)
    wrapped = opacus.GradSampleModule(model)
    optimizer = opacus.optimizers.DPOptimizer(
        torch.optim.SGD(model.parameters(), lr=0.1), noise_multiplier=0.7, max_grad_norm=2.0, expected_batch_size=32
    )
    noises, norms, sizes = {}, [], [x.numel() for x in initial.values()]
    monkeypatch.setattr("opacus.optimizers.optimizer._generate_noise", lambda **given: noises.pop(next(iter(noises))))
    for step in (1, 2, 3):
        flat = sum(job.privacy.draw_noise(worker, step, sum(sizes)) for worker in range(4))
        assert flat.std() == pytest.approx(0.7 * 2.0, rel=0.2)
        drawn = dict(zip(initial, flat.split(sizes), strict=True))
        noises.update({name: drawn[name].view_as(x) for name, x in model.named_parameters()})
        examples = [x for slot in range(8) for x in sampler.load(sampler.select(slot, step), slot, step)]
        inputs, targets = (torch.cat(parts) for parts in zip(*examples, strict=True))
        optimizer.zero_grad()
        compute_loss(wrapped(inputs), targets).backward()
        norms += torch.cat([x.grad_sample.flatten(1) for x in model.parameters()], 1).norm(dim=1).tolist()
        optimizer.step()
    assert min(norms) < 2.0 < max(norms)
    torch.testing.assert_close(train(**changes).parameters, dict(model.state_dict()), rtol=0, atol=1e-12)


@pytest.mark.slow(quick=1)
@pytest.mark.parametrize("vectorized", [True, False])
@pytest.mark.parametrize("workload", [TEACHER, TEXT], ids=["teacher", "text"])
def test_built_in_gradients_equal_a_plain_loop(workload, vectorized):
    job = make_job(configure(workload=workload, privacy={"clip": 0.01, "noise_multiplier": 0}))
    job.task.vectorises = vectorized
    params = {name: x.requires_grad_() for name, x in job.task.initial().items()}
    expected = 0
    for i in range(3):
        loss = job.task.loss(params, tuple(x[i : i + 1] for x in job.task.batch(1, 2)))
        gradient = torch.cat([x.flatten() for x in torch.autograd.grad(loss, list(params.values()))])
        expected += gradient * 0.01 / (gradient.norm() + 1e-6) / 3
    found = compute_gradients(job.objective(2), params, {}, 1).gradients
    torch.testing.assert_close(torch.cat([found[name].flatten() for name in params]), expected, rtol=0, atol=1e-13)


@pytest.mark.slow
def test_without_clipping_and_noise_it_is_ordinary_training(train):
    private = train(accumulate=2, privacy={"clip": 1e9, "noise_multiplier": 0, "sampling": "replacement"})
    ordinary = train(accumulate=2, privacy=None)
    torch.testing.assert_close(private.parameters, ordinary.parameters, rtol=0, atol=1e-12)
    assert private.steps.train_loss.tolist() == pytest.approx(ordinary.steps.train_loss.tolist())
    assert private.summary["ledger_sha256"] == ordinary.summary["ledger_sha256"]
    assert "privacy" not in ordinary.summary
    assert ordinary.scenario.privacy is None


def test_an_empty_batch_gives_noise_alone():
    job = make_job(configure(workload=describe_module(batch=1)))
    step = next(step for step in range(1, 50) if not len(job.privacy.sampler.select(0, step)))
    result = compute_gradients(job.objective(step), job.task.initial(), {}, 0)
    flat = torch.cat([x.flatten() for x in result.gradients.values()])
    assert torch.equal(flat, job.privacy.draw_noise(0, step, len(flat)))
    assert result.loss.isfinite().all()


def test_a_batch_with_strings_is_split():
    first, second = split_batch({"x": torch.tensor([[1], [2]]), "name": ["a", "b"], "scale": 2})
    assert (first["name"], second["name"], second["x"].tolist(), second["scale"]) == (["a"], ["b"], [[2]], 2)


@pytest.mark.slow
@pytest.mark.cover(1)
@pytest.mark.parametrize("family", FAMILIES)
def test_engines_resume_and_plan_agree(family, train):
    changes = {"workload": DROPOUT, "overlap": "fsdp", **FAMILIES[family]}
    inline = train(**changes)
    assert inline.summary["privacy"]["epsilon"] is not None
    assert_same_run(simdist.resume(train(lambda row: row["step"] == 1, **changes), progress=False), inline)
    torch.testing.assert_close(train(**changes, engine={"name": "stacked"}).parameters, inline.parameters)
    estimate = plan(inline.scenario)
    assert estimate.ledger.sha256() == inline.summary["ledger_sha256"]
    assert estimate.times[-1].simulated_seconds == inline.summary["simulated_seconds"]


@pytest.mark.slow
def test_ray_equals_inline(train, cluster):
    changes = {"workload": DROPOUT, **FAMILIES["gossip"]}
    assert_same_run(train(**changes, engine={"name": "ray", "actors": 2}), train(**changes))


@pytest.mark.slow
def test_the_cost_is_a_second_backward_pass_and_the_noise(train):
    device = {"device": "custom", "peak_flops": 1e6, "mfu": 1.0}
    changes = {"workload": TEACHER, "mesh": {"shards": 2}, "compute": device, "steps": 1}
    ordinary, private = train(**changes, privacy=None), train(**changes)
    # Backward gathers the two 8 x 8 matrices again; the root unit stays gathered.
    assert private.summary["sent_bytes_total"] - ordinary.summary["sent_bytes_total"] == 2 * 64 * 8
    flops = sum(unit.backward_flops for unit in make_job(private.scenario).task.units) + 2 * (2 * 64 + 8)
    extra = private.summary["compute_seconds_per_step"] - ordinary.summary["compute_seconds_per_step"]
    assert extra == pytest.approx(flops / 1e6)


def test_pairwise_noise_follows_the_gossip_graph():
    streams = make_job(configure(schedule="gossip", mesh={"replicas": 5}, privacy={"noise": "decor"})).privacy.streams
    assert [replica for replica in range(1, 5) if streams[0].keys() & streams[replica].keys()] == [1, 4]


def test_overrides_enable_the_section_and_survive_saving():
    scenario = override(configure(privacy=None), {"privacy.noise": "decor", "privacy.noise.ratio": 2})
    assert scenario.privacy.noise.ratio == 2
    assert type(scenario).from_dict(scenario.to_dict()) == scenario
    assert override(scenario, {"privacy.noise": "central"}).privacy.noise.name == "central"


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"workload": describe_module("make_batch_norm_model")}, r"privacy: .*'1\.num_batches_tracked'"),
        ({"workload": describe_module("make_stateless_batch_norm_model")}, "privacy: .*ValueError"),
        ({"workload": TEACHER, "privacy": {"sampling": "poisson"}}, r"privacy\.sampling: got 'poisson'"),
        ({"privacy": {"delta": 1}}, r"privacy\.delta"),
    ],
)
def test_impossible_settings_are_rejected_before_training(changes, message):
    with pytest.raises(InputError, match=message):
        make_job(configure(**changes))
