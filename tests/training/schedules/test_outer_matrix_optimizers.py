"""Matrix optimizers learn in every place that accepts an optimizer, and a schedule says what it cannot hide."""

from functools import cache
from tempfile import TemporaryDirectory

import pytest

import simdist
from simdist._src.runs.builders import build_job, build_task
from simdist._src.runs.scenario.overrides import override
from simdist._src.training.optimizers.base import optimizers
from simdist.optimizers import SGD, AdamW, Muon, OrthDion

BASE = {
    "steps": 40,
    # The default text, and so each loss, depends on the version of Python.
    "workload": {"name": "byte_gpt", "width": 32, "depth": 1, "heads": 2, "context": 16, "batch": 8, "corpus": "kjv"},
    "mesh": {"replicas": 2},
    "optimizer": {"name": "adamw", "lr": 0.01},
    "engine": {"name": "inline", "threads": 1},
}
NESTEROV = SGD(lr=0.7, momentum=0.9, nesterov=True)
#: Each schedule's key for an optimizer of parameter changes, and its default.
PLACES = {
    "diloco": ("outer", NESTEROV),
    "streaming_diloco": ("outer", NESTEROV),
    "muloco": ("outer", SGD(lr=0.8, momentum=0.9, nesterov=True)),
    "sparseloco": ("outer", SGD(lr=1.0)),
    "fedavg": ("server", SGD(lr=1.0)),
}
#: The optimizers whose default auxiliary optimizer has a learning rate of its own.
WITH_AUXILIARY = [
    name for name in optimizers.names() if getattr(optimizers.get(name).model_fields.get("auxiliary"), "default", None)
]
#: Settings that have no default.
REQUIRED = {"dion": {"rank": 4}, "orth_dion": {"rank": 4}, "ef21_muon": {"rank": 4}}


def build(schedule, rule, **settings):
    section = {"name": schedule, "every": 5, PLACES[schedule][0]: rule, **settings}
    return simdist.Scenario.from_dict({**BASE, "schedule": section})


def build_rule(name):
    return {"name": name, "lr": 0.03, **REQUIRED.get(name, {})}


def train(scenario):
    with TemporaryDirectory() as folder:
        # Such short runs vary by 0.5 with their batches, so the comparisons hold for these particular ones.
        data = {"workload.validation_batches": 2, "workload.sampling": "replacement"}
        run = simdist.run(scenario, f"{folder}/run", settings=data, progress=False)
        return run.summary["final_val_loss"]


@cache
def train_default(schedule):
    return train(build(schedule, PLACES[schedule][1]))


def list_notes(scenario, key):
    notes = scenario.schedule.review(build_job(scenario, build_task(scenario)))
    return [note for note in notes if note.startswith(key)]


@pytest.mark.parametrize("schedule", PLACES)
@pytest.mark.parametrize("rule", [{"name": "grouped_adamw", "lr": 0.1}, Muon(lr=0.1), OrthDion(lr=0.1, rank=2)])
def test_the_default_auxiliary_is_the_schedules_own_optimizer(schedule, rule):
    key, default = PLACES[schedule]
    scenario = build(schedule, rule)
    assert getattr(scenario.schedule, key).auxiliary == default
    assert simdist.Scenario.from_dict(scenario.to_dict()) == scenario


@pytest.mark.parametrize("schedule", ["diloco", "fedavg"])
@pytest.mark.parametrize("lr", [0.001, 0.03])
def test_a_stored_auxiliary_stays(schedule, lr):
    key, _ = PLACES[schedule]
    scenario = build(schedule, Muon(lr=0.1, auxiliary=AdamW(lr=lr)).model_dump())
    assert getattr(override(scenario, {"schedule.every": 2}).schedule, key).auxiliary == AdamW(lr=lr)


def test_an_inner_optimizer_keeps_adamw():
    assert override(build("diloco", NESTEROV), {"optimizer": Muon(lr=0.1)}).optimizer.auxiliary == AdamW(lr=0.1)


@pytest.mark.parametrize(
    ("rule", "delay", "notes"), [(OrthDion(lr=0.1, rank=2), 2, 1), (OrthDion(lr=0.1, rank=2), 0, 0), (NESTEROV, 2, 0)]
)
def test_a_delay_that_cannot_hide_the_outer_step_is_named(rule, delay, notes):
    assert len(list_notes(build("streaming_diloco", rule, delay=delay), "schedule.delay")) == notes


@pytest.mark.parametrize(
    ("schedule", "name"),
    [
        pytest.param(schedule, name, marks=[] if (schedule, name) == ("diloco", "orth_dion") else [pytest.mark.slow])
        for schedule in PLACES
        for name in WITH_AUXILIARY
    ],
)
def test_a_matrix_optimizer_learns_from_parameter_changes(schedule, name):
    # Without training, the loss is 5.55, and with an inner optimizer's auxiliary AdamW it stays above 5.
    assert train(build(schedule, build_rule(name))) < train_default(schedule) + 0.5 < 5


@pytest.mark.slow
@pytest.mark.parametrize("schedule", ["diloco", "fedavg"])
@pytest.mark.parametrize("name", WITH_AUXILIARY)
def test_a_matrix_optimizer_learns_in_local_steps(schedule, name):
    assert train(override(build(schedule, PLACES[schedule][1]), {"optimizer": build_rule(name)})) < 5
