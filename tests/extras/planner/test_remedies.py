"""The changes that are tried for each kind of bottleneck, and the choice among them."""

from types import SimpleNamespace

import pytest

from simdist._src.extras.planner import remedies
from simdist._src.extras.planner.model_scenarios import build_plan_scenarios
from simdist._src.runs.replay.bottleneck import Bottleneck
from simdist._src.runs.sites import SiteLayout
from simdist.errors import InputError

ACCUMULATE = {"accumulate": 12}
FASTER = [{"network.bandwidth": "4Gbit/s"}, {"network.speed": 4.0}]
WINDOW = {"network.window": "1GiB"}
BUFFER = {"network.collectives": "nccl(buffer=64MiB)"}
POWERSGD = {"compression.replicas.name": "powersgd", "compression.replicas.rank": 32}
WHOLE = {"compression.replicas.matrices": "whole"}
BF16 = {"wire.grads": "bf16"}


def build_plan(limit, purpose="grad_reduce", axis="replicas", settings=None, gpus=2, fits=True, **fields):
    settings = {"accumulate": 3, "workload.depth": 2, **(settings or {})}
    (scenario,) = build_plan_scenarios("gpt2-124m", settings, {}, SiteLayout(2, gpus, "1Gbit/s")).values()
    bottleneck = Bottleneck(limit, "bandwidth", 1.0, (SimpleNamespace(purpose=purpose, axis=axis),), **fields)
    memory = SimpleNamespace(fits=lambda: fits)
    return SimpleNamespace(scenario=scenario, bottleneck=bottleneck, step_seconds=6.0, memory=memory)


@pytest.fixture
def list_tried(monkeypatch):
    tried = []

    def reject(scenario, settings):
        tried.append(settings)
        raise InputError("does not apply")

    def list_tried(*args, **kwargs):
        assert remedies.find_remedy(build_plan(*args, **kwargs)) is None
        return tried

    monkeypatch.setattr(remedies, "change_plan", reject)
    return list_tried


@pytest.mark.parametrize(
    ("limit", "options", "expected"),
    [
        ("compute", {}, []),
        ("waiting", {}, [ACCUMULATE]),
        ("latency", {}, [ACCUMULATE]),
        ("bandwidth", {}, [POWERSGD, BF16, ACCUMULATE, *FASTER]),
        ("bandwidth", {"gpus": 1}, [POWERSGD, BF16, ACCUMULATE, *FASTER]),
        ("window", {"purpose": "other"}, [WINDOW, ACCUMULATE]),
        ("window", {"purpose": "other", "has_buffers": True}, [WINDOW | BUFFER, ACCUMULATE]),
        ("buffer", {"purpose": "other"}, [BUFFER, ACCUMULATE]),
    ],
)
def test_the_limit_selects_the_changes(list_tried, limit, options, expected):
    assert list_tried(limit, **options) == expected


@pytest.mark.parametrize(
    ("purpose", "axis", "settings", "expected"),
    [
        ("grad_reduce", "shards", {}, [BF16]),
        ("optimizer", "replicas", {"optimizer": "dion", "optimizer.rank": 30}, [{"optimizer.rank": 7}]),
        ("optimizer", "replicas", {"optimizer": "dion", "optimizer.rank": 3}, [{"optimizer.rank": 1}]),
        (
            "optimizer",
            "replicas",
            {"optimizer": "dion", "optimizer.rank_fraction": 0.5},
            [{"optimizer.rank_fraction": 0.125}],
        ),
        (
            "grad_reduce",
            "replicas",
            {"compression.replicas": {"name": "powersgd", "rank": 8, "matrices": "shard"}},
            [WHOLE, {"compression.replicas.rank": 2}],
        ),
        (
            "outer_sync",
            "replicas",
            {"schedule": {"name": "diloco", "every": 5}},
            [{"wire.outer": "int8"}, {"schedule.every": 20}],
        ),
    ],
)
def test_the_largest_traffic_selects_the_first_changes(list_tried, purpose, axis, settings, expected):
    assert list_tried("bandwidth", purpose, axis, settings) == [*expected, ACCUMULATE, *FASTER]


def test_a_pipeline_tries_a_faster_link_before_more_micro_batches(list_tried):
    codecs = {"wire.activations": "int8", "wire.activation_grads": "int8"}
    tried = list_tried("bandwidth", "activations", "stages", {"mesh.stages": 2})
    assert tried[:4] == [codecs, *FASTER, ACCUMULATE]


def test_shards_across_sites_become_replicas(list_tried):
    first, *_ = list_tried("latency", "param_gather", "shards", {"mesh.replicas": 1, "mesh.shards": 6}, gpus=3)
    assert first == {"mesh.replicas": 2, "mesh.shards": 3}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fitted", "seconds", "fits", "speedup"),
    [(True, 8.0, True, 3.0), (True, 8.0, False, None), (False, 8.0, False, 3.0), (True, 23.0, True, None)],
)
def test_a_remedy_gains_five_percent_per_example_and_keeps_fitting(monkeypatch, fitted, seconds, fits, speedup):
    def estimate(scenario, simulators):
        return SimpleNamespace(scenario=scenario, step_seconds=seconds, memory=SimpleNamespace(fits=lambda: fits))

    monkeypatch.setattr(remedies.core, "plan", estimate)
    assert remedies.find_remedy(build_plan("latency", fits=fitted)) == (speedup and (ACCUMULATE, seconds, speedup))
