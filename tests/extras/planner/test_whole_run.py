"""A plan that records one cycle has the bytes and times of a plan that records every step."""

import numpy as np
import pytest
import torch

from simdist._src.extras.planner.core import build_meta_task, plan
from simdist._src.extras.planner.whole_run import plan_whole_run
from simdist._src.reports.simulation.required_bandwidth import search_bandwidths, skip_linear_ranges
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.storage.step_columns import TIME_COLUMNS
from simdist.errors import InputError
from simdist.optimizers import SGD
from tests.training.aggregation.catalogue import CATALOGUE
from tests.training.optimizers.catalogue import CASES as OPTIMIZERS
from tests.training.schedules.test_invariants import DEVICE, TIMELESS, configure

LOW_RANK = {"name": "orth_dion", "lr": 0.01, "rank": 2}
POWERSGD = {"replicas": {"name": "powersgd", "start": 5, "alternate": True}}
PAIR = {"replicas": 2, "shards": 1}


def extend(scenario):
    _, steps = plan_whole_run(scenario, build_meta_task(override(scenario, {"steps": 1})))
    return steps.replay(scenario, traced=False), steps.repetition


def check_extension(scenario):
    (extended, repetition), whole = extend(scenario), plan(scenario)
    assert extended.summarize()["estimated_from_steps"] is None
    assert extended.columns["sent_bytes_total"].tolist() == np.cumsum([step.sent for step in whole.times]).tolist()
    assert extended.count_link_bytes() == pytest.approx(whole.bottleneck_bytes_per_step, rel=1e-12)
    for name in TIME_COLUMNS:
        expected = [getattr(step, name) for step in whole.times]
        np.testing.assert_allclose(extended.columns[name], expected, rtol=1e-9, atol=1e-12, err_msg=name)
    return repetition


@pytest.mark.slow
@pytest.mark.cover(1, ids=["^gossip", "streaming", "async", "qsr", "local_sgd", "fedavg", "des_loc"])
@pytest.mark.parametrize("name", [name for name in TIMELESS if name != "fedzip"])
def test_every_schedule_extends_exactly(name):
    repetition = check_extension(configure(name, steps=32))
    irregular = ("qsr", "noloco", "single_merge", "dfedsam", "dadao", "modest", "proxskip")
    assert bool(repetition.added_steps) != (name in irregular)


@pytest.mark.slow
@pytest.mark.cover(0)
@pytest.mark.parametrize(
    "changes",
    [
        *(pytest.param({"optimizer": case.rule}, id=case.id) for case in OPTIMIZERS),
        *(pytest.param({"compression": {"replicas": case.method}}, id=name) for name, case in CATALOGUE.items()),
    ],
)
def test_every_optimizer_and_compressor_extends_exactly(changes):
    check_extension(configure("every_step", steps=16, mesh={"replicas": 8, "shards": 1}, **changes))


@pytest.mark.slow
@pytest.mark.cover(1)
@pytest.mark.parametrize(
    ("name", "changes"),
    [
        ("every_step", {"compression": POWERSGD}),
        ("diloco", {"compression": POWERSGD}),
        ("diloco", {"schedule": {"name": "diloco", "every": 3, "outer": {"name": "muon_bp", "lr": 1, "period": 3}}}),
        ("every_step", {"optimizer": {**LOW_RANK, "average_buffers_every": 7}}),
        ("every_step", {"optimizer": {**LOW_RANK, "left_factor": "cqr", "cqr_warmup": 9}}),
        ("every_step", {"optimizer": {"name": "onebit_adam", "lr": 0.01, "warmup_steps": 9}}),
        ("every_step", {"evaluation": {"swa": {"start": 9, "every": 4}}}),
        ("local_sgd", {"schedule": {"name": "local_sgd", "every": 3, "warmup": 11}}),
        ("streaming_diloco", {"compute": {**DEVICE, "speeds": {1: 0.7}}, "network": {"bandwidth": "1Mbit/s"}}),
    ],
)
def test_late_changes_and_long_periods_extend_exactly(name, changes):
    assert check_extension(configure(name, steps=35, **changes)).added_steps


@pytest.mark.slow
def test_a_link_that_slows_down_late_is_simulated_throughout(tmp_path):
    (trace := tmp_path / "trace.csv").write_text("seconds,bandwidth\n0,100Mbit/s\n0.02,1Mbit/s\n")
    scenario = configure(
        "every_step", steps=60, mesh=PAIR, network={"bandwidth": "100Mbit/s", "trace": {"path": str(trace)}}
    )
    durations = np.diff(extend(scenario)[0].columns["simulated_seconds"])
    assert durations[-1] > 5 * durations[10]
    assert check_extension(scenario).added_steps


class RareBarrier(SGD):
    """SGD with a message in every eighth step, which it does not declare."""

    def init(self, stack, x, worker):
        return torch.tensor(0, device="cpu")

    async def update(self, stack, x, grad, state, lr, worker):
        if int(state) % 8 == 7:
            await worker.mesh.replicas.mean(x)
        return x - lr * grad, state + 1


@pytest.mark.slow
def test_an_undeclared_period_is_sampled_and_reported():
    (extended, _), (plain, _) = (
        extend(configure("every_step", steps=8000, mesh=PAIR, optimizer=rule(lr=0.1))) for rule in (RareBarrier, SGD)
    )
    assert extended.summarize()["estimated_from_steps"] == 240
    assert extended.summarize()["sent_bytes_total"] == plain.summarize()["sent_bytes_total"] * 9 // 8


@pytest.mark.slow
def test_random_stragglers_are_sampled_and_reported():
    compute = {**DEVICE, "stragglers": {"name": "lognormal", "sigma": 0.3}}
    scenario = configure("every_step", steps=9604, mesh=PAIR, compute=compute)
    summary = extend(scenario)[0].summarize()
    assert summary["estimated_from_steps"] == 480
    assert summary["simulated_seconds"] / 9604 == pytest.approx(
        plan(override(scenario, {"steps": 200})).step_seconds, 0.05
    )


def test_a_long_run_without_a_period_is_rejected():
    with pytest.raises(InputError, match=r"'qsr'.*50,000"):
        extend(configure("qsr", steps=50_000))


@pytest.mark.parametrize("bits", [1e5, 3e8, 1e12])
def test_skipping_linear_ranges_finds_the_same_bandwidths_with_fewer_simulations(bits):
    calls = []

    def seconds(rate):
        calls.append(rate)
        return max(1.0, 0.7 + bits / rate) + 0.1 * bits / rate

    quick, count = search_bandwidths(skip_linear_ranges(seconds), 1.0, 1.0), len(calls)
    exact = search_bandwidths(seconds, 1.0, 1.0)
    assert {**quick.needed, **quick.within} == pytest.approx({**exact.needed, **exact.within}, rel=0.01)
    assert 3 * count < len(calls)
