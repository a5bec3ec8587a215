"""The demo's settings follow from the committed trials, and it leaves an older demo's folder alone."""

from pathlib import Path

import pytest

from analysis.findings.demo.tuning import tune_demo
from scenarios import bandwidth_vs_convergence as demo
from simdist._src.runs.scenario.loading import extend_sweep
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.sweep.runner import expand_sweep


@pytest.mark.slow(quick=1)
@pytest.mark.parametrize("label", demo.METHODS)
def test_method_has_its_best_trial(label):
    scenario = override(demo.scenario(), demo.METHODS[label])
    assert override(scenario, tune_demo(label)).to_dict() == scenario.to_dict()


def test_demo_trains_into_another_folder_beside_an_older_demo(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert demo.choose_folder() == demo.OUT
    Path(demo.OUT).mkdir(parents=True)
    Path(demo.OUT, "sweep.yaml").write_text(demo.sweep().to_yaml())
    assert demo.choose_folder() == demo.OUT
    Path(demo.OUT, "sweep.yaml").write_text(demo.sweep().to_yaml().replace("budgets: auto\n", ""))
    assert demo.choose_folder() == "runs/bandwidth_vs_convergence_seeds"


@pytest.mark.parametrize(
    ("changes", "actors"), [({}, 2), ({"engine.name": "inline"}, None), ({"engine.actors": 4}, 4), ({"steps": 9}, 2)]
)
def test_each_site_of_orth_dion_has_an_actor_unless_the_user_sets_the_engine(changes, actors):
    points = expand_sweep(extend_sweep(demo.sweep(), changes, {}))
    assert {one.scenario.engine.actors for one in points if one.scenario.optimizer.name == "orth_dion"} == {actors}
