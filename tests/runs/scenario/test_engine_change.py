"""Choosing another engine keeps the settings that it supports."""

import pytest

from simdist._src.runs.scenario import Scenario
from simdist._src.runs.scenario.overrides import override

COMMON = {"deterministic": True, "lockstep": False, "streaming": False, "other_arithmetic": "refuse", "threads": 2}
STACKED_ACTORS = {"name": "ray", "actors": 2, "block": "stacked", "chunk": 1}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("old", "new", "dropped"),
    [
        ({}, {"name": "ray"}, []),
        ({"name": "stacked", "chunk": 1}, {"name": "ray"}, ["chunk"]),
        ({"name": "stacked", "chunk": 1}, {"name": "ray", "block": "stacked"}, []),
        (STACKED_ACTORS, {"name": "stacked"}, ["actors", "block"]),
        (STACKED_ACTORS, {"name": "inline", "threads": 1}, ["actors", "block", "chunk"]),
    ],
)
def test_a_new_engine_keeps_what_it_supports(old, new, dropped, capsys):
    base = {"steps": 1, "workload": {"name": "teacher"}, "optimizer": {"name": "sgd", "lr": 0.1}}
    scenario = Scenario.from_dict(base | {"mesh": {"replicas": 2}, "engine": COMMON | old})
    engine = override(scenario, {f"engine.{key}": value for key, value in new.items()}).engine
    assert engine == type(engine)(**{key: x for key, x in (COMMON | old | new).items() if key not in dropped})
    assert not capsys.readouterr().err
