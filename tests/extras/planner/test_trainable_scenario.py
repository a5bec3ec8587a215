"""The scenario of an answer trains on the user's tokens, with a usable schedule, and asks for its data."""

import pytest

import simdist
from simdist._src.extras.planner.trainable_scenario import describe_training
from simdist.errors import InputError

MODEL = {"name": "decoder", "width": 16, "depth": 1, "heads": 2, "hidden": 32, "vocabulary": 256, "context": 8}
PLANNED = {"workload": MODEL, "optimizer": {"name": "adamw", "lr": 0.01}, "mesh": {"replicas": 2}}


def prepare(**settings):
    return simdist.Scenario.from_dict(describe_training(simdist.Scenario(**PLANNED | settings), 100, 100_001))


def test_whole_rounds_cover_the_tokens_under_a_warmup_and_a_decay():
    assert prepare().steps == 1001
    scenario = prepare(schedule={"name": "diloco", "every": 30})
    assert scenario.steps == 1020
    assert scenario.lr_schedule == simdist.LearningRate(warmup=20, shape="linear", decay_fraction=0.2)


def test_it_can_be_planned_but_a_run_asks_for_the_data():
    scenario = prepare()
    assert simdist.plan(scenario).step_seconds > 0
    with pytest.raises(InputError, match=r"workload\.corpus: .* asks for your data"):
        simdist.run(scenario, progress=False)


def test_the_users_own_data_and_schedule_are_kept():
    scenario = prepare(workload=MODEL | {"corpus": "kjv"}, lr_schedule={"shape": "cosine"})
    assert (scenario.workload.corpus, scenario.lr_schedule) == ("kjv", simdist.LearningRate(shape="cosine"))
    assert prepare(workload="teacher").steps == 1001
