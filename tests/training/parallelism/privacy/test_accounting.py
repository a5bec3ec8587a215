"""When a run has an epsilon, and for which sampling rate and number of steps."""

import math
from collections import Counter

import pytest
from scipy.stats import norm

import simdist
from simdist._src.base.errors import SimdistError
from simdist._src.extras.catalog.schedules.federated.fedspeed import FedSpeed
from simdist._src.runs import privacy_accounting
from simdist._src.runs.privacy_accounting import compute_epsilon, find_obstacle, summarize_privacy
from simdist._src.runs.progress import print_summary
from simdist._src.training.parallelism.privacy.sampling import PoissonSampler
from simdist._src.training.schedules.every_step import EveryStep
from tests.training.parallelism.privacy.models import EXAMPLES, configure, describe_module, make_job

CENTRAL = {"privacy": {"noise": "central"}}
PARTITIONED = {"workload": describe_module(partition="iid")}


class Derived(EveryStep):
    """A user's schedule, which might use the data in other ways."""


@pytest.mark.external
@pytest.mark.slow
def test_epsilon_matches_known_values():
    pytest.importorskip("opacus")
    # From the RdpAccountant of Google's dp-accounting 0.6.0.
    assert compute_epsilon(1.1, 256 / 60_000, 14_063, 1e-5) == pytest.approx(2.5966555295)
    # Without sampling, 16 steps are one Gaussian mechanism with mu = 1, whose exact delta is known.
    epsilon = compute_epsilon(4.0, 1.0, 16, 1e-5)
    deltas = [norm.cdf(0.5 - x) - math.exp(x) * norm.cdf(-0.5 - x) for x in (epsilon, 0.9 * epsilon)]
    assert deltas[0] < 1e-5 < deltas[1]


@pytest.mark.cover(2)
@pytest.mark.slow
@pytest.mark.parametrize(
    "changes",
    [
        {"mesh": {"replicas": 2, "shards": 2}, "accumulate": 2},
        {"schedule": {"name": "diloco", "every": 2}, "workload": describe_module(partition="label")},
        {
            "schedule": {"name": "scaffold", "clients": 6, "every": 2},
            "mesh": {"replicas": 3, "shards": 2},
            "workload": describe_module(partition="dirichlet", batch=2),
        },
    ],
    ids=["hsdp", "diloco", "scaffold"],
)
def test_the_accountant_covers_the_most_exposed_example(changes, tmp_path, monkeypatch, capsys):
    draws, draw = set(), PoissonSampler._draw

    def record(self, shard, key, places, *, assigned):
        draws.add((shard, self.compute_rate(shard, assigned=assigned), key))
        return draw(self, shard, key, places, assigned=assigned)

    monkeypatch.setattr(PoissonSampler, "_draw", record)
    monkeypatch.setattr(privacy_accounting, "find_missing_accountant", lambda: None)
    monkeypatch.setattr(privacy_accounting, "compute_epsilon", lambda noise, rate, steps, delta: rate * steps)
    run = simdist.run(configure(steps=7, **changes), tmp_path / "run", progress=False)
    uses = Counter((shard, rate) for shard, rate, _ in draws)
    assert run.summary["privacy"]["epsilon"] == max(rate * steps for (_, rate), steps in uses.items())
    if "accumulate" in changes:
        assert (run.summary["privacy"]["sample_rate"], run.summary["privacy"]["steps"]) == (32 / EXAMPLES, 7)
    print_summary(tmp_path, run.summary)
    assert "at delta 1e-05" in capsys.readouterr().out


@pytest.mark.slow(quick=3)
@pytest.mark.parametrize(
    ("changes", "cause"),
    [
        ({"privacy": {"noise_multiplier": 0}}, "noise_multiplier"),
        ({"privacy": {"sampling": "replacement"}}, "replacement"),
        ({"workload": {"name": "teacher"}}, "synthetic"),
        ({"workload": {"name": "byte_gpt", "width": 8, "depth": 1, "heads": 2, "context": 4}}, "windows"),
        ({"schedule": "fedspeed", **PARTITIONED}, "'fedspeed'"),
        ({"schedule": "delta_sgd", **PARTITIONED}, "'delta_sgd'"),
        ({"optimizer": {"name": "sam", "lr": 0.1}}, "SAM"),
        ({"schedule": "dfedsam"}, "'dfedsam'"),
        ({"schedule": "async_local_sgd"}, "'async_local_sgd'"),
        ({"schedule": Derived()}, "samples_once"),
        ({"schedule": "fedavg"}, "workload.partition"),
        ({**CENTRAL, "wire": {"grads": "int8"}}, "wire.grads"),
        ({**CENTRAL, "precision": {"reduce_dtype": "bfloat16"}}, "precision.reduce_dtype"),
        ({**CENTRAL, "precision": {"param_dtype": "bfloat16"}}, "precision.param_dtype"),
        ({**CENTRAL, "compression": {"replicas": "powersgd"}}, "compression.replicas"),
        ({**CENTRAL, "clip_grad_norm": 1, "clip_grad_scope": "replica"}, "clip_grad_scope"),
        ({**CENTRAL, "optimizer": {"name": "dion", "lr": 0.01, "rank": 2}}, "'dion'"),
    ],
)
def test_no_epsilon_where_it_does_not_apply(changes, cause):
    scenario = configure(**changes)
    job = make_job(scenario)
    entry = summarize_privacy(scenario, job)["privacy"]
    assert entry["epsilon"] is None
    assert cause in entry["reason"]
    assert any(entry["reason"] in note for note in job.notes)


@pytest.mark.slow
def test_independent_noise_survives_compression():
    scenario = configure(wire={"grads": "int8"}, compression={"replicas": "powersgd"})
    assert find_obstacle(scenario, make_job(scenario)) is None


def test_an_undeclared_second_gradient_is_an_error(tmp_path, monkeypatch):
    monkeypatch.setattr(FedSpeed, "samples_once", True)
    monkeypatch.setattr(privacy_accounting, "compute_epsilon", lambda *arguments: 1.0)
    with pytest.raises(SimdistError, match="samples_once"):
        simdist.run(configure(schedule="fedspeed", **PARTITIONED), tmp_path / "run", progress=False)


def test_a_missing_accountant_names_the_extra(monkeypatch):
    scenario = configure()
    job = make_job(scenario)
    monkeypatch.setattr(privacy_accounting, "find_spec", lambda name: None)
    assert "simdist-testbed[privacy]" in summarize_privacy(scenario, job)["privacy"]["reason"]
