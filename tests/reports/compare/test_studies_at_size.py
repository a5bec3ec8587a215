"""The multipliers, settings and caveats that a study passes to its plans at real size, which are replaced here."""

import json
from dataclasses import replace
from types import SimpleNamespace

import pytest

import simdist
from simdist._src.base.files.import_trust import UntrustedCodeError
from simdist._src.extras.planner.candidates import OWN_METHOD, Candidate
from simdist._src.extras.planner.model_scenarios import build_plan_scenarios, vary_scenario
from simdist._src.extras.studies import real_size
from simdist._src.reports.compare.comparison import compare
from simdist._src.reports.compare.real_size import Choice, RealSizeComparison
from simdist._src.reports.page import real_size_report
from simdist._src.runs.sites import SiteLayout
from simdist.errors import InputError
from tests.runs.resumed_runs import call

__all__ = ["call"]  # a fixture

MUON = {"optimizer": {"name": "muon", "lr": 0.01}}
SIGNS = {"wire.grads": "sign"}


def build_cluster(sites=2, **settings):
    [cluster] = build_plan_scenarios("gpt2-124m", settings, {}, SiteLayout(sites, 1, "1Gbit/s,30ms")).values()
    return cluster


@pytest.fixture(autouse=True)
def replace_plans(monkeypatch):
    """Give every method one second per step, and keep its overrides as its chosen settings. Draw no figure."""

    def compare_plans(cluster, methods, multipliers, given, tokens, aliases, frees_sharding=False, **options):
        assert frees_sharding == ("maps_links" not in options)  # only a ranking's rows were set up for the cluster
        choices = {
            label: Choice(aliases.get(label, label), {1e8: 1.0, 1e10: 1.0}, 1, settings=settings)
            for label, settings in methods.items()
        }
        return RealSizeComparison(choices, multipliers, cluster.name, 10**9, 86400, "tokens", 1e9, exact=["Base"])

    monkeypatch.setattr(real_size, "compare_plans", compare_plans)
    monkeypatch.setattr(real_size, "add_larger_batch", lambda comparison, *_: comparison)
    monkeypatch.setattr(real_size_report, "plot_real_size", lambda comparison: None)
    monkeypatch.setattr(real_size_report, "render_for_page", lambda drawn, *_: ({}, {drawn[0].name: ""}))


@pytest.fixture
def write_study(write_run, tmp_path):
    """Return a function that writes a study on two replicas, in which Rival needs half the steps of Base."""

    def write(changes=MUON, parameters=1000):
        for label, rate, own in (("Base", 0.02, {}), ("Rival", 0.04, changes)):
            scenario = vary_scenario(build_cluster(), own).to_dict()
            settings = {
                key: scenario[key] for key in (*real_size.METHOD_KEYS, "accumulate", "dtype") if key in scenario
            }
            summary = write_run(f"study/{label}", rate=rate, settings={"label": label, **settings}) / "summary.json"
            sizes = {"parameters": parameters, "global_batch": 10 * scenario["accumulate"], "batch_unit": "tokens"}
            summary.write_text(json.dumps(json.loads(summary.read_text()) | sizes))
        return compare([tmp_path / "study"])

    return write


def test_a_method_keeps_its_settings_and_its_multiple_of_the_batch(write_study):
    comparison = real_size.compare_at_size(write_study({**SIGNS, "accumulate": 3}), build_cluster(accumulate=2), {})
    assert [choice.settings["accumulate"] for choice in comparison.choices.values()] == [2, 6]
    assert comparison.choices["Rival"].settings["wire.grads"] == "sign"
    assert comparison.multipliers["Rival"].value == pytest.approx(1.5)
    assert "2k tokens with 1k parameters" in comparison.setup["Multipliers"]
    assert any("30 for Rival" in note for note in comparison.notes)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("study", "sites", "caveat"),
    [
        ({}, 2, None),
        ({"parameters": 0}, 2, "number of parameters"),
    ],
)
def test_only_the_caveats_that_apply_are_given(write_study, study, sites, caveat):
    notes = real_size.compare_at_size(write_study(**study), build_cluster(sites), {}).notes
    expected = ["loss curves", "One seed", *filter(None, [caveat])]
    assert sorted(part for part in expected for note in notes if part in note) == sorted(expected)
    assert len(notes) == len(expected)


def test_a_method_whose_plan_lacks_one_of_its_settings_cannot_win(write_study):
    comparison = real_size.compare_at_size(write_study(changes={"dtype": "float64"}), build_cluster(2), {})
    assert comparison.changed_methods == {"Rival": "the plan lacks its own dtype"}
    assert "Rival" in comparison.race.bounds


@pytest.mark.parametrize("given", [{"optimizer.lr": 0.1}, SIGNS])
def test_an_override_of_the_methods_is_rejected(write_study, given):
    with pytest.raises(InputError, match=f"^{next(iter(given))}"):
        real_size.compare_at_size(write_study(), build_cluster(**given), given)


def build_ranking(**methods):
    """Return the parts of a ranking that multipliers need, with AdamW's rows and the given methods."""
    cluster = build_cluster()
    adamw = Candidate("AdamW", {}, exact=True)
    candidates = [
        replace(adamw, label="AdamW, one site"),
        adamw,
        replace(adamw, label="AdamW, pipeline"),
        *(Candidate(label, settings, None) for label, settings in methods.items()),
    ]
    plans = [SimpleNamespace(scenario=vary_scenario(cluster, one.settings)) for one in candidates]
    rows = [SimpleNamespace(candidate=one, plan=plan) for one, plan in zip(candidates, plans, strict=True)]
    return SimpleNamespace(methods=rows, one_site=rows[0], scenario=vary_scenario(cluster, methods.get(OWN_METHOD, {})))


@pytest.mark.parametrize(
    ("methods", "values", "expected", "note"),
    [
        ({"Muon": MUON | {"wire.grads": "bf16"}, "Signs": SIGNS}, {}, {"Muon": 0.5}, "not compared: Signs"),
        ({"Muon": MUON, "Signs": SIGNS}, {"Muon": 0.7, "Signs": 3}, {"Muon": 0.7, "Signs": 3}, None),
        ({"Rival": MUON | SIGNS}, {}, {"Rival": 0.5}, "another wire.grads"),
        ({OWN_METHOD: MUON}, {}, {OWN_METHOD: 0.5}, None),
    ],
)
def test_a_row_gets_the_given_multiplier_or_that_of_its_method(write_study, methods, values, expected, note):
    comparison = real_size.weigh_ranking(build_ranking(**methods), write_study(), values)
    multipliers = {label: comparison.multipliers[choice.method].value for label, choice in comparison.choices.items()}
    assert multipliers == pytest.approx({"AdamW": 1, "AdamW, pipeline": 1, **expected})
    assert comparison.multipliers.keys() == {"AdamW", *expected}
    assert (note or "loss curves") in comparison.notes[0]


def test_a_row_gets_the_multiplier_of_the_method_that_is_named_after_its_setting(write_study):
    ranking = build_ranking(Signs=SIGNS)
    row = ranking.methods[-1]
    row.candidate = replace(row.candidate, setting=SimpleNamespace(name="Rival"))
    assert real_size.weigh_ranking(ranking, write_study(), {}).multipliers["Signs"].value == pytest.approx(0.5)


def test_without_a_study_multipliers_refer_to_adamw():
    comparison = real_size.weigh_ranking(build_ranking(Muon=MUON), None, {"Muon": 0.5})
    assert {label: curve[1e8] for label, curve in comparison.time_curves.items() if "," not in label} == {
        "AdamW": 86400,
        "Muon": 43200,
    }
    assert comparison.goal.startswith("AdamW")
    for label in ("AdamW", "AdamW, pipeline"):
        with pytest.raises(InputError, match=f"--multiplier.*'{label}'"):
            real_size.weigh_ranking(build_ranking(), None, {label: 0.5})


def test_multipliers_are_folders_or_positive_numbers(tmp_path):
    assert real_size.read_multipliers([str(tmp_path), "Muon = 0.5"]) == ([tmp_path], {"Muon": 0.5})
    for wrong in ("Moun=0.5", "Muon=0", "Muon=-1", "Muon=inf", "Muon"):
        with pytest.raises(InputError, match="--multiplier"):
            real_size.read_multipliers([wrong])


@pytest.mark.parametrize(
    ("option", "parts"),
    [("--csv=tables", ["Fastest", "Report:"]), ("--latex", ["booktabs"]), ("--table=real_size", [])],
)
def test_the_command_prints_the_chosen_form(write_study, call, tmp_path, option, parts):
    low, high = real_size.compare_at_size(write_study(), build_cluster(), {}).find_interval("Rival")
    interval = f"{low:.2f} to {high:.2f}"
    status, printed, errors = call("report", tmp_path / "study", "--model=gpt2-124m", "--sites=2", option)
    assert status == 0, errors
    assert interval in printed
    assert [part for part in ("Fastest", "Report:", "booktabs") if part in printed] == parts
    assert interval in (tmp_path / "study/gpt2-124m/report.html").read_text()
    assert (tmp_path / "tables/real_size.csv").exists() == ("csv" in option)


def test_the_function_imports_a_users_class_only_with_trust(write_study, tmp_path):
    (tmp_path / "mine.py").write_text("from simdist.optimizers import SGD\n\nclass Mine(SGD):\n    pass\n")
    write_study({"optimizer": {"name": f"{tmp_path / 'mine.py'}:Mine", "lr": 0.01}})
    with pytest.raises(UntrustedCodeError, match="Mine"):
        simdist.report(tmp_path / "study", model="gpt2-124m", sites=2)
    page = simdist.report(tmp_path / "study", model="gpt2-124m", sites=2, settings={"accumulate": 7}, trust=True)
    assert page == tmp_path / "study/gpt2-124m/report.html"
    assert "accumulate=7" in page.read_text()


@pytest.mark.slow
def test_a_loaded_study_is_planned_with_the_given_settings(write_study, tmp_path):
    write_study()
    comparison = simdist.load(tmp_path / "study").at_size("gpt2-124m", {"accumulate": 7}, sites=2)
    assert comparison.choices["Rival"].settings["accumulate"] == 7
