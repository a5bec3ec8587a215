"""A plan without ``steps`` has the steady step and the total of a whole run, from a few traced steps."""

import numpy as np
import pytest
import torch

import simdist
from simdist._src.base.settings.units import SECONDS_PER_DAY
from simdist._src.extras.planner.cache_entries import caching_recordings
from simdist._src.extras.planner.core import plan
from simdist._src.extras.planner.memory_fit import change_plan
from simdist._src.extras.planner.model_scenarios import vary_scenario
from simdist._src.extras.planner.recording_cache import find_recording_key
from simdist._src.runs.scenario.overrides import override
from simdist.aggregation import Compression
from simdist.errors import InputError
from simdist.optimizers import SGD, NAdam
from simdist.program import StepPattern
from tests.training.aggregation.catalogue import CATALOGUE
from tests.training.optimizers.catalogue import CASES as OPTIMIZERS
from tests.training.schedules.test_invariants import MATRIX, MODEL, STAGED, TIMELESS, configure

LOW_RANK = {"name": "orth_dion", "lr": 0.01, "rank": 2}
ONEBIT = {"name": "onebit_adam", "lr": 0.01, "warmup_steps": 9}
PAIR = {"replicas": 2, "shards": 1}
#: Schedules whose steps never repeat. Their plans cover a sample of first steps.
IRREGULAR = ("qsr", "single_merge", "dfedsam", "dadao", "modest", "proxskip", "fedzip", "adadagrad")
#: Optimizers whose ranks follow the gradients. Their plans keep the initial rank.
ADAPTIVE = ("ada_orth_dion",)


def powersgd(start, **settings):
    return {"replicas": {"name": "powersgd", "start": start, "alternate": True, **settings}}


def numuon(**rank_schedule):
    return {"name": "numuon", "lr": 0.01, "rank_schedule": rank_schedule, "krylov": {}}


def plan_default(scenario):
    return plan(vary_scenario(scenario, {}))


def check_against_run(scenario, folder, has_equal_times=True):
    """Train for the start-up and three periods, and compare the run with the plan."""
    estimate = plan_default(scenario)
    startup = estimate.to_dict()["startup"] or {"steps": 0, "sent_bytes_total": 0}
    steps = startup["steps"] + max(3, 8 // estimate.steps) * estimate.steps
    run = simdist.run(override(scenario, {"steps": steps}), out=folder / "run", progress=False)
    sent = np.array([0, *run.steps["sent_bytes_total"]])
    per_step = sum(estimate.sent.values()) * scenario.workers
    if scenario.schedule.drains and not scenario.lockstep:  # a pipeline sends some activations a step early
        sent = sent[: -estimate.steps]
        if not startup["steps"]:
            sent = sent[estimate.steps :] - sent[estimate.steps]
    assert sent[startup["steps"]] == startup["sent_bytes_total"]
    assert np.diff(sent[startup["steps"] :: estimate.steps]) == pytest.approx(per_step * estimate.steps, 1e-12)
    if has_equal_times:
        seconds = estimate.count_days(steps * estimate.global_batch) * SECONDS_PER_DAY
        assert seconds == pytest.approx(run.summary["simulated_seconds"], rel=1e-3)
    return startup["steps"], estimate.steps


@pytest.mark.cover(0)
@pytest.mark.parametrize("name", [name for name in TIMELESS if name not in IRREGULAR])
def test_every_schedule_has_the_bytes_of_a_run(name, tmp_path):
    # Workers that are not in lockstep begin a period at different times.
    scenario = configure(name)
    check_against_run(scenario, tmp_path, has_equal_times=scenario.lockstep and not scenario.schedule.drains)


@pytest.mark.slow
@pytest.mark.cover(0)
@pytest.mark.parametrize(
    "changes",
    [
        *(pytest.param({"optimizer": case.rule}, id=case.id) for case in OPTIMIZERS if case.id not in ADAPTIVE),
        *(pytest.param({"compression": {"replicas": case.method}}, id=name) for name, case in CATALOGUE.items()),
    ],
)
def test_every_optimizer_and_compressor_has_the_bytes_and_time_of_a_run(changes, tmp_path):
    check_against_run(configure("every_step", mesh={"replicas": 8, "shards": 1}, **changes), tmp_path)


@pytest.mark.slow
@pytest.mark.cover(1)
@pytest.mark.parametrize(
    ("name", "changes", "startup", "period"),
    [
        ("every_step", {"compression": powersgd(11)}, 11, 2),
        ("every_step", {"compression": {"shards": powersgd(7)["replicas"]}}, 7, 2),
        ("every_step", {"compression": {"replicas": {"groups": {"matrix": powersgd(6)["replicas"]}}}}, 6, 2),
        ("every_step", {"compression": {"replicas": {"name": "ef21", "start": "dense"}}}, 1, 1),
        ("every_step", {"optimizer": ONEBIT}, 9, 1),
        ("every_step", {"optimizer": {"name": "sam", "lr": 0.01, "base": {"name": "muon_bp", "period": 4}}}, 0, 4),
        ("every_step", {"optimizer": {"name": "ef21_muon", "lr": 0.01, "rank": 1, "start": "dense"}}, 1, 1),
        ("every_step", {"optimizer": {"name": "sgd_sai", "lr": 0.01}}, 1, 1),
        ("every_step", {"optimizer": {**LOW_RANK, "average_buffers_every": 9}}, 0, 9),
        ("every_step", {"optimizer": {**LOW_RANK, "left_factor": "cqr", "cqr_warmup": 9}}, 9, 1),
        ("every_step", {"optimizer": numuon(shape="piecewise", pieces=[[5, 0.5], [12, 0.25]])}, 12, 1),
        ("every_step", {"evaluation": {"swa": {"start": 9, "every": 4}}}, None, 4),
        ("lookahead", {"compression": powersgd(6)}, 6, 6),
        ("diloco", {"compression": powersgd(5)}, 15, 6),
        ("local_sgd", {"schedule": {"name": "local_sgd", "every": 3, "warmup": 11}}, 11, 3),
        ("local_sgd", {"compression": powersgd(4)}, 10, 4),
        ("streaming_diloco", {"compression": powersgd(4)}, 12, 6),
        ("streaming_diloco", {**STAGED, "compression": powersgd(4)}, 12, 6),
        ("pipeline", {"compression": powersgd(11)}, 11, 2),
        ("async_pipeline", {"compression": powersgd(11)}, 11, None),
        ("fedavg", {"optimizer": {**LOW_RANK, "left_factor": "cqr", "cqr_warmup": 8}}, None, 3),
    ],
)
def test_start_ups_and_periods_have_the_bytes_and_time_of_a_run(name, changes, startup, period, tmp_path):
    # FedAvg needs one more replica for its server.
    scenario = override(configure(name, **changes), {"mesh.replicas": 3 if name == "fedavg" else 2})
    found = check_against_run(scenario, tmp_path, scenario.lockstep and not scenario.schedule.drains)
    assert found == (found[0] if startup is None else startup, period or found[1])


#: The step of each call of :class:`Refreshing` that was executed.
CALLS = []


class Refreshing(Compression):
    """Sends everything in the first ``start`` steps and at ``position`` of every ``every``, and else one element."""

    name: str = "refreshing"
    every: int = 1
    position: int = 0
    start: int = 0
    is_declared: bool = True

    axes = ("replicas",)

    @property
    def step_pattern(self):
        return StepPattern(self.every, self.start) if self.is_declared else StepPattern()

    def takes(self, shape):
        return len(shape) == 2

    def init(self, link, x):
        return {"step": torch.zeros((), dtype=torch.int64), "position": 0, "kept": x.new_zeros(0)}

    async def mean(self, x, state, link):
        step = int(state["step"])
        CALLS.append(step)
        is_dense = step < self.start or (self.every > 1 and state["position"] == self.position)
        await link.axis.mean(x if is_dense else x.flatten()[:2], wire="grads")
        kept = x.new_zeros(1000 * (step < self.start))
        return x, {"step": state["step"] + 1, "position": (state["position"] + 1) % self.every, "kept": kept}


def plan_refreshing(**settings):
    CALLS.clear()
    return plan_default(configure("every_step", mesh=PAIR, compression={"replicas": Refreshing(**settings)}))


def count_mean_bytes(dense_fraction):
    """Return what a worker sends per step with :class:`Refreshing`."""
    return MODEL - 2 * MATRIX + 2 * (dense_fraction * MATRIX + (1 - dense_fraction) * 16)


@pytest.mark.slow
@pytest.mark.cover(1)
@pytest.mark.parametrize("is_declared", [True, False])
@pytest.mark.parametrize(("every", "position", "start"), [(20, 0, 0), (7, 3, 0), (1, 0, 12), (1, 0, 1)])
def test_a_users_class_is_planned_over_its_pattern(is_declared, every, position, start):
    estimate = plan_refreshing(every=every, position=position, start=start, is_declared=is_declared)
    assert estimate.steps == estimate.scenario.steps == every
    assert sum(estimate.sent.values()) == pytest.approx(count_mean_bytes((every > 1) / every))
    assert (estimate.startup.sent_bytes if estimate.startup else 0) == 2 * start * MODEL
    assert any("Refreshing" in note for note in estimate.notes) != is_declared


@pytest.mark.slow
@pytest.mark.parametrize(("every", "start"), [(1, 3000), (3000, 0)])
def test_thousands_of_steps_are_planned_from_a_few(every, start):
    estimate = plan_refreshing(every=every, start=start)
    assert len(set(CALLS)) < 140
    assert sum(estimate.sent.values()) == pytest.approx(count_mean_bytes((every > 1) / every))
    assert (estimate.startup.sent_bytes if estimate.startup else 0) == 2 * start * MODEL


def test_a_built_in_optimizers_decaying_product_does_not_prevent_skipping(monkeypatch):
    calls = []
    update = NAdam.update
    monkeypatch.setattr(NAdam, "update", lambda *args: calls.append(None) or update(*args))
    estimate = plan_default(configure("every_step", mesh=PAIR, optimizer=NAdam(lr=0.1), compression=powersgd(500)))
    assert len(estimate.startup.ends) == 500
    assert len(calls) < 40


def test_memory_covers_the_start_up():
    early = plan_refreshing(start=4).memory.reserved()
    assert early - plan_refreshing(every=2).memory.reserved() == 2 * 1000 * 8
    scenario = configure("every_step", optimizer=ONEBIT)
    assert plan_default(scenario).memory.reserved() >= plan(override(scenario, {"steps": 1})).memory.reserved()


@pytest.mark.slow
def test_a_subclass_that_changes_nothing_has_the_same_plan():
    class Copy(SGD):
        pass

    own, original = (plan_default(configure("diloco", optimizer=kind(lr=0.1))) for kind in (Copy, SGD))
    assert (own.to_dict(), own.notes) == (original.to_dict(), original.notes)


@pytest.mark.slow
def test_a_long_start_up_that_keeps_changing_is_sampled():
    scenario = configure("every_step", mesh=PAIR, optimizer=numuon(shape="cosine", final=0.1, steps=400))
    estimate = plan_default(scenario)
    whole = plan(override(scenario, {"steps": 420}))
    assert estimate.count_days(420 * whole.global_batch) == pytest.approx(
        whole.count_days(420 * whole.global_batch), 0.01
    )
    assert any("sample" in note for note in estimate.notes)


def test_days_include_as_much_of_the_start_up_as_the_tokens_reach():
    scenario = configure("every_step", mesh=PAIR, optimizer=ONEBIT)
    estimate = simdist.plan(scenario)
    first = simdist.plan(scenario, {"steps": 1})
    batch = estimate.global_batch
    assert first.startup is None
    assert first.step_seconds != estimate.step_seconds
    assert estimate.count_days(4.5 * batch) == pytest.approx(first.count_days(4.5 * batch))
    assert estimate.count_days(1) * batch * SECONDS_PER_DAY == pytest.approx(estimate.step_seconds)
    assert estimate.count_days(20 * batch) == pytest.approx(
        (9 * first.count_days(1) + 11 * estimate.count_days(1)) * batch
    )
    assert estimate.notes == (estimate.startup.describe(2), *first.notes)


def test_given_steps_are_the_first_steps_and_default_steps_follow_other_changes():
    scenario = configure("local_sgd", mesh=PAIR, schedule={"name": "local_sgd", "every": 3, "warmup": 4})
    given = simdist.plan(scenario, {"steps": 3})
    assert (given.steps, given.startup, sum(given.sent.values())) == (3, None, MODEL)
    changed = plan(change_plan(simdist.plan(scenario).scenario, {"schedule.every": 5, "accumulate": 2}))
    assert (changed.steps, len(changed.startup.ends)) == (5, 4)
    assert sum(changed.sent.values()) == pytest.approx(MODEL / 5)


def test_a_start_up_beyond_the_limit_is_rejected():
    with pytest.raises(InputError, match="steps"):
        plan_default(configure("every_step", compression=powersgd(2_000_000)))


@pytest.mark.slow
def test_the_cache_keeps_the_start_up_apart_from_given_steps(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.delenv("SIMDIST_PLAN_CACHE", raising=False)
    settings = {"workload.depth": 1, "mesh.replicas": 2, "compression": powersgd(3)}
    with caching_recordings():
        fresh, cached = (simdist.plan("gpt2-124m", settings) for _ in range(2))
        given = simdist.plan("gpt2-124m", {**settings, "steps": 2})
        assert list(tmp_path.rglob(f"{find_recording_key(fresh.scenario)}.gz"))
    assert cached.to_dict() == fresh.to_dict()
    assert given.to_dict()["sent_bytes_total"] * 3 == fresh.startup.sent_bytes
