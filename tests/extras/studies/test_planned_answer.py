"""The folders that stand for a planned study, and what their plans may load."""

import pytest

from simdist._src.base.files.import_trust import UntrustedCodeError
from simdist._src.extras.planner.model_scenarios import build_plan_scenarios
from simdist._src.extras.studies.planned_answer import build_planned_cluster, find_study_plan
from simdist._src.reports.compare.one_site import list_redundant_on_one_site
from simdist._src.reports.compare.planned_studies import StudyPlan
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.sites import SiteLayout


@pytest.mark.parametrize(
    ("names", "is_found"),
    [([""], True), (["runs"], True), (["runs/a", "runs/b"], True), (["runs/a"], False), (["tuning"], False)],
)
def test_a_plan_is_found_for_a_whole_study_or_several_of_its_runs(tmp_path, names, is_found):
    (tmp_path / "runs").mkdir()
    (tmp_path / "study.yaml").write_text("scaled_from: {cluster: {steps: 1}}")
    assert find_study_plan([tmp_path / name for name in names]) is None
    (tmp_path / "runs/sweep.yaml").touch()
    assert bool(find_study_plan([tmp_path / name for name in names])) == is_found


@pytest.mark.parametrize(
    "planned",
    [
        {"cluster": {"workload": {"name": "transformers", "model": "some/model"}}},
        {"cluster": {"network": {"collectives": "/mine.py:Ring"}}},
        {"cluster": {"steps": 1}, "given": {"overlap": "mine:Policy"}},
    ],
)
def test_a_stored_plan_loads_no_model_or_code_without_trust(planned):
    with pytest.raises(UntrustedCodeError, match="expected --trust"):
        build_planned_cluster(StudyPlan(**planned), {}, SiteLayout(), trusted=False)


def test_a_link_and_settings_change_the_stored_cluster():
    [cluster] = build_plan_scenarios("gpt2-124m", {}, {}, SiteLayout(2, 1, "100Gbit/s,1ms")).values()
    planned = StudyPlan(cluster=cluster.to_dict())
    changed = build_planned_cluster(planned, {"accumulate": 3}, SiteLayout(link="1Gbit/s"), trusted=False)
    assert changed.to_dict() == override(cluster, {"accumulate": 3, "network.bandwidth": 1e9}).to_dict()


def test_one_site_leaves_a_compressed_method_to_its_plain_form():
    encoded = {"compression": {"replicas": {"name": "error_feedback", "codec": "int8"}}}
    scenarios = {
        "Muon": {
            "optimizer": {"name": "muon", "lr": 0.02},
            "schedule": {"name": "every_step"},
            "compression": {"replicas": None},
        },
        "Encoded Muon": {"optimizer": {"name": "muon", "lr": 0.01}, "steps": 14, **encoded},
        "MuLoCo": {"optimizer": {"name": "muon"}, "schedule": {"name": "muloco", "every": 4}},
        "Encoded AdamW": {"optimizer": {"name": "adamw"}, **encoded},
    }
    assert list_redundant_on_one_site(scenarios) == ["Encoded Muon", "MuLoCo"]
