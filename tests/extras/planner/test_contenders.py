"""The study that a plan writes has the settings that could be fastest, and states what it cannot evaluate."""

import math
from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import pytest
import torch
from torch import nn

import simdist
from simdist._src.base.files.yaml_io import dump_yaml
from simdist._src.extras.planner.candidates import BASELINE, OWN_METHOD, Candidate
from simdist._src.extras.planner.contenders import (
    TOY_SETTINGS,
    build_study,
    choose_contenders,
    describe_toy,
    describe_toy_method,
    list_ladder,
)
from simdist._src.extras.planner.core import plan
from simdist._src.extras.planner.families import ADAMW, FAMILIES, ORTH_DION, Knobs, ModelShape, Setting
from simdist._src.extras.planner.family_search import FamilySearch
from simdist._src.extras.planner.model_scenarios import build_plan_scenarios, vary_scenario
from simdist._src.extras.planner.site_spans import measure_spans
from simdist._src.extras.studies.loading import load_study
from simdist._src.extras.studies.neighbors import add_neighbors
from simdist._src.extras.studies.real_size import carry_settings
from simdist._src.frontend.commands.plan_compare import _write_study
from simdist._src.reports.compare.comparison import compare
from simdist._src.reports.compare.planned_studies import TOY_TIMES_NOTE, describe_few_rounds, read_study_plan
from simdist._src.reports.compare.token_multipliers import choose_reference
from simdist._src.reports.page.headline import state_conclusion
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.scenario.default_grids import build_default_grids
from simdist._src.runs.site_specs import parse_cluster
from simdist._src.runs.sites import SiteLayout
from simdist._src.runs.storage.run_reader import Run
from simdist.errors import InputError
from simdist.optim import build_optimizer
from simdist.optimizers import GroupedAdamW

SETTINGS = {setting.name: setting for family in FAMILIES for setting in family.settings}
LOW_RANK = "Orth-Dion (rank 1/16, 4-bit, low-rank tables)"
REFERENCES = {LOW_RANK: 3.0, "AdamW": 60.0, "Muon": 61.0}
SMALL = {"workload.depth": 4, "workload.vocabulary": 8192, "workload.context": 64}


def build_cluster(settings, sites=2, gpus=2, specs=None, model="gpt2-124m"):
    layout = SiteLayout(sites, gpus, "1Gbit/s,20ms", parse_cluster(specs))
    [cluster] = layout.split_batches(build_plan_scenarios(model, settings, {}, layout), settings).values()
    return cluster


def rank(days, settings=None, **layout):
    """Return a ranking of the named settings, whose unlisted neighbors take 5 days per token."""
    cluster = build_cluster(SMALL | (settings or {}), **layout)
    shape = ModelShape(768, has_head=False)

    def build_candidate(setting):
        return Candidate(setting.family.label, setting.build_overrides(shape), setting)

    def build_row(name):
        candidate = Candidate(name, {}) if name == OWN_METHOD else build_candidate(SETTINGS[name])
        return SimpleNamespace(candidate=candidate, plan=SimpleNamespace(count_days=lambda _: days[name]))

    search = SimpleNamespace(shape=shape, estimate_days=lambda one: days.get(one.name, 5.0))
    search.build_candidate = build_candidate
    search.list_settings = partial(FamilySearch.list_settings, SimpleNamespace(_scenario=cluster))
    rows = [*map(build_row, sorted(days, key=days.get))]
    baseline = SimpleNamespace(global_batch=10, parameters=10**9)
    return SimpleNamespace(
        scenario=cluster, rivals=rows, one_site=None, search=search, baseline=baseline, own_label=ADAMW.label
    )


@pytest.mark.parametrize(
    ("settings", "layout", "sizes", "sites"),
    [
        ({}, {}, (2, 1, 1), [0, 1]),
        ({}, {"sites": 64, "gpus": 1}, (32, 1, 1), [*range(32)]),
        ({"mesh.shards": 1}, {"gpus": 8}, (16, 1, 1), [0] * 8 + [1] * 8),
        ({}, {"sites": None, "gpus": None, "specs": ["8xh100", "4xh100"]}, (3, 1, 1), [0, 0, 1]),
        ({"mesh.replicas": 1}, {}, (1, 1, 2), [0, 1]),
        ({"mesh.replicas": 2}, {"sites": 4}, (2, 1, 2), [0, 1, 2, 3]),
        ({"mesh.stages": 2, "mesh.replicas": 1}, {}, (1, 2, 1), [0, 1]),
        ({"mesh.stages": 2, "mesh.shards": 1}, {}, (2, 1, 1), [0, 1]),
        ({"network.placement": "spread"}, {}, (2, 1, 2), [0, 1, 0, 1]),
    ],
)
def test_the_same_axes_cross_the_slow_links(settings, layout, sizes, sites):
    cluster = build_cluster(SMALL | settings, **layout)
    small = Scenario.from_dict(describe_toy(cluster))
    assert (small.mesh.replicas, small.mesh.stages, small.mesh.shards) == sizes
    assert [*small.network.network(small.workers).islands] == sites
    assert measure_spans(small).keys() == measure_spans(cluster).keys()


def test_the_base_has_the_plans_encodings_exchange_and_clipping():
    settings = {"wire.vectors": "fp32", "precision.reduce_dtype": "float16", "wire.grads": None}
    settings |= {"mesh.one_hop": True, "clip_grad_norm": 1.0, "accumulate": 2, "accumulate_sync": "every"}
    cluster = build_cluster(SMALL | settings)
    small = Scenario.from_dict(describe_toy(cluster))
    assert small.codecs | {"params": "bf16"} == cluster.codecs
    assert (small.mesh.one_hop, small.clip_grad_norm) == (True, 1.0)
    assert (small.accumulate, small.accumulate_sync, small.workload.batch) == (2, "every", 2)


def test_shards_that_span_sites_gather_as_in_the_plan():
    cluster = build_cluster(SMALL | {"mesh.replicas": 1, "mesh.reshard_after_forward": False})
    small = Scenario.from_dict(describe_toy(cluster))
    assert (small.codecs["params"], small.mesh.reshard_after_forward) == ("bf16", False)


@pytest.mark.parametrize(
    ("days", "one_site", "expected"),
    [
        # Muon may need half the tokens, so it can win from four times the time, and AdamW from twice.
        (
            {"DiLoCo (every 4)": 1, "PowerSGD (rank 1/16)": 2.1, "MuLoCo (every 4)": 3.9, "Encoded Muon (8-bit)": 4.1},
            math.inf,
            ["DiLoCo (every 4)", "MuLoCo (every 4)"],
        ),
        (
            {"DiLoCo (every 4)": 1, "SparseLoCo (every 4)": 1.1, "DeMo (k 8)": 1.2, "MuLoCo (every 4)": 1.3},
            math.inf,
            ["MuLoCo (every 4)", "DiLoCo (every 4)", "SparseLoCo (every 4)"],
        ),
        ({"DiLoCo (every 4)": 1, "DeMo (k 8)": 1.2}, 1.1, ["DiLoCo (every 4)"]),
        # Nothing can beat one site, so no long interval is worth its steps.
        (
            {"DiLoCo (every 96, 2-bit)": 1, "DiLoCo (every 12, 2-bit)": 1.2},
            0.5,
            ["DiLoCo (every 12, 2-bit)"],
        ),
        (
            {"SparseLoCo (every 24)": 1, "DiLoCo (every 96, 2-bit)": 1.1, "DiLoCo (every 24, 2-bit)": 1.9},
            math.inf,
            ["SparseLoCo (every 24)", "DiLoCo (every 24, 2-bit)"],
        ),
    ],
)
def test_the_contenders_are_the_references_and_the_settings_that_could_be_fastest(days, one_site, expected):
    days = days | REFERENCES | {LOW_RANK: 30.0}
    fitted = {SETTINGS[name].family: SETTINGS[name] for name in sorted(days, key=days.get, reverse=True)}
    chosen = choose_contenders(
        sorted(fitted.values(), key=lambda one: days[one.name]), lambda one: days[one.name], one_site
    )
    assert [one.name for one in chosen] == ["AdamW", "Muon", LOW_RANK, *expected]


def test_a_ladder_has_two_neighbors_on_either_side_unless_they_cannot_be_planned():
    ladder = list_ladder(SETTINGS["SparseLoCo (every 16)"], rank({"SparseLoCo (every 12)": math.inf}).search)
    assert [one.knobs.every for one in ladder] == [8, 16, 24, 32]


def test_the_ladder_of_a_plain_optimizer_continues_with_its_encodings():
    ladder = list_ladder(SETTINGS["Muon"], rank({"Encoded Muon (1-bit, low-rank tables)": math.inf}).search)
    assert [one.name for one in ladder] == ["Muon", *(f"Encoded Muon ({bits}-bit)" for bits in (8, 4, 1))]


def test_the_ladders_on_one_replica_have_only_the_settings_that_apply_to_it():
    search = rank({}, {"mesh.replicas": 1}).search
    ladder = list_ladder(Setting(ORTH_DION, Knobs(rank=1 / 8)), search)
    assert [one.name for one in ladder] == [f"Orth-Dion (rank 1/{divisor})" for divisor in (4, 8, 16)]
    assert list_ladder(SETTINGS["Muon"], search) == [SETTINGS["Muon"]]


@pytest.mark.parametrize(("every", "steps"), [(8, 1200), (24, 2400), (96, 9600)])
def test_every_contender_has_its_rounds_and_no_clock_of_its_own(every, steps):
    name = f"Streaming Muon (every {every}, 2-bit)"
    study = simdist.StudySettings(**build_study(rank({name: 1.0} | REFERENCES), ["--model", "m"], {"seed": 1}, 5e9))
    assert [*study.methods] == ["AdamW", "Muon", LOW_RANK, name]
    assert (study.base.steps, study.quick.keys(), study.networks) == (steps, {"seeds"}, {})
    default = Scenario(workload=study.base.workload, optimizer=study.base.optimizer)
    assert (study.base.compute, study.base.network.speed) == (default.compute, default.network.speed)
    planned = study.scaled_from
    assert (planned.options, planned.given, planned.tokens) == (("--model", "m"), {"seed": 1}, 5e9)
    assert [step.step_seconds for step in planned.ladders[name]] == [864000 * days for days in (5, 5, 1, 5, 5)]
    assert [planned.ladders[label][0].least_multiplier for label in ("AdamW", name)] == [1, 0.5]


@pytest.mark.slow(quick=2)
@pytest.mark.parametrize("name", ["Muon", LOW_RANK, *(one.settings[len(one.ladder) // 2].name for one in FAMILIES[3:])])
def test_a_neighbor_trains_its_own_setting_and_is_planned_as_in_the_ranking(name):
    ranked = rank({name: 1.0, "AdamW": 60.0})
    study = simdist.StudySettings(**build_study(ranked))
    labels = [step.label for step in study.scaled_from.ladders[name]]
    study = add_neighbors(study, labels)
    assert len(labels) > 2
    for label in labels:
        setting = SETTINGS[label]
        toy = vary_scenario(study.base, study.methods[label])
        assert toy == vary_scenario(study.base, describe_toy_method(setting, ranked.search.shape))
        assert toy.steps % toy.schedule.cycle == 0
        carried = carry_settings(toy.to_dict(), ranked.scenario, 1) | study.scaled_from.methods[label]
        measured = {key: value for key, value in study.methods[label].items() if key.startswith("schedule.outer.")}
        real, row = (
            vary_scenario(ranked.scenario, one).to_dict()
            for one in (carried, ranked.search.build_candidate(setting).settings | measured)
        )
        assert [real[key] for key in BASELINE] == [row[key] for key in BASELINE]


@pytest.mark.slow(quick=2)
@pytest.mark.filterwarnings("ignore:these settings of the scenario are not carried over")
@pytest.mark.parametrize("family", FAMILIES[::-1], ids=lambda family: family.label)
def test_a_real_job_can_train_every_family(family):
    settings = family.settings[min(5, len(family.ladder) - 1)].build_overrides(ModelShape(64, has_head=False))
    scenario = vary_scenario(build_cluster(SMALL, gpus=1), settings | {"steps": 100, "overlap.buckets": 1})
    model = nn.Sequential(nn.Embedding(64, 64), *(nn.Linear(64, 64) for _ in range(4)))
    before = model[1].weight.clone()
    optimizer, _ = build_optimizer(scenario, model)
    model(torch.arange(8)).square().mean().backward()
    optimizer.step()
    assert not torch.equal(model[1].weight, before)


def test_a_setting_has_its_familys_tuned_values_and_a_lower_rank_gets_a_higher_rate():
    def build(name, recipe=None):
        overrides = describe_toy_method(SETTINGS[name], ModelShape(768), recipe)
        return vary_scenario(Scenario.from_dict(describe_toy(build_cluster(SMALL))), overrides)

    rate = TOY_SETTINGS["Orth-Dion"]["optimizer"]["lr"]
    assert [build(f"Orth-Dion (rank {rank})").optimizer.lr for rank in ("1/4", "1/16, 4-bit")] == [rate, 2 * rate]
    assert build("Encoded AdamW (8-bit)").optimizer == build("AdamW").optimizer
    tuned = TOY_SETTINGS["DiLoCo"]
    toy = build("DiLoCo (every 4)")
    assert [*toy.optimizer.auxiliary.betas] == tuned["optimizer"]["auxiliary"]["betas"]
    recipe = simdist.Recipe.for_size("30M")
    larger = build("DiLoCo (every 4)", recipe)
    rate = recipe.rates["adamw"]
    assert larger.optimizer == GroupedAdamW(lr=rate, auxiliary={"lr": rate})
    assert larger.schedule.outer.momentum == toy.schedule.outer.momentum == tuned["schedule.outer.momentum"]


def test_the_users_method_is_one_of_six_and_is_tuned_at_its_fraction_of_the_width():
    fast = {"DiLoCo (every 4)": 1.0, "MuLoCo (every 4)": 1.0, "DeMo (k 8)": 1.0, OWN_METHOD: 9.0}
    settings = {"optimizer": {"name": "dion", "rank": 192, "lr": 0.04}, "schedule": {"name": "local_sgd", "every": 20}}
    study = simdist.StudySettings(**build_study(rank(fast | REFERENCES, settings)))
    assert (len(study.methods), study.base.steps) == (6, 2000)
    assert vary_scenario(study.base, study.methods[OWN_METHOD]).optimizer.rank == 16
    assert study.scaled_from.methods[OWN_METHOD]["optimizer.rank"] == 192
    grids = study.tuning.grids(OWN_METHOD)
    assert (study.tuning.grids("AdamW"), grids["optimizer.lr"]) == ({}, [0.02, 0.04, 0.08])
    assert {"optimizer.mu", "optimizer.auxiliary.lr"} < grids.keys()


@pytest.mark.parametrize(
    ("settings", "sites", "axes"),
    [({}, 32, []), ({}, 64, ["replicas"]), ({"mesh.replicas": 1}, 64, ["shards"])],
    ids=str,
)
def test_a_note_names_the_axis_that_the_toy_shortens(settings, sites, axes):
    study = build_study(rank({"AdamW": 60.0, "Muon": 61.0}, settings, sites=sites, gpus=1))
    assert study["scaled_from"]["notes"] == [
        f"The toy has 32 {axis}, so only methods that average exactly can win with the plan's 64." for axis in axes
    ]


def test_a_study_needs_slow_links_and_a_method_that_fits():
    with pytest.raises(InputError, match="two sites"):
        build_study(rank(REFERENCES, sites=1))
    with pytest.raises(InputError, match="fits in memory"):
        build_study(rank({}))


def test_the_study_is_written_where_the_printed_command_reads_it(tmp_path):
    ranked = rank(REFERENCES)
    path = tmp_path / "new folder/deep/study.yaml"
    size, command = _write_study(ranked, path, [], {"accumulate": 2, "optimizer.lr": 1}, None)
    assert ("3 contenders, with 1,200 steps" in size, command) == (True, f"  simdist study '{path}'")
    assert load_study(str(path)).scaled_from.given == {"accumulate": 2}
    with pytest.raises(InputError, match="expected a writable path"):
        _write_study(ranked, path / "study.yaml", [], {}, None)


def test_the_chosen_family_and_a_close_pipeline_are_kept_and_one_site_limits_the_rest():
    ranked = rank({"DiLoCo (every 4)": 1, "SparseLoCo (every 4)": 1.5, "PowerSGD (rank 1/16)": 9} | REFERENCES)
    ranked.own_label = "PowerSGD"

    def list_methods(pipeline, one_site):
        stages = Candidate("Pipeline", {"mesh.stages": 2})
        ranked.one_site = SimpleNamespace(candidate=stages, plan=SimpleNamespace(count_days=lambda _: one_site))
        row = SimpleNamespace(candidate=stages, plan=SimpleNamespace(count_days=lambda _: pipeline))
        study = build_study(SimpleNamespace(**vars(ranked) | {"rivals": [*ranked.rivals, row, ranked.one_site]}))
        return [*study["methods"]][3:], study["scaled_from"].get("pipelines")

    kept = ["DiLoCo (every 4)", "SparseLoCo (every 4)", "PowerSGD (rank 1/16)"]
    assert list_methods(2.0, 1.5) == (kept, ["AdamW", "Muon"])
    assert list_methods(2.1, 1.4) == (kept[::2], None)


def test_more_replicas_than_the_toy_has_are_stated():
    [note] = build_study(rank({"AdamW": 1.0}, sites=64, gpus=1))["scaled_from"]["notes"]
    assert ("32 replicas" in note, "64" in note) == (True, True)


@pytest.mark.parametrize(
    ("every", "steps", "reaches", "diverged", "words"),
    [
        (10, 999, False, False, "cannot evaluate"),
        (10, 999, True, False, "fewer tokens"),
        (10, 1000, False, False, None),
        (10, 999, False, True, None),
        (1, 10, False, False, None),
    ],
)
def test_few_rounds_are_stated(every, steps, reaches, diverged, words):
    run = SimpleNamespace(scenario={"schedule": {"every": every}}, steps={"step": [steps]}, diverged=diverged)
    synchronous = SimpleNamespace(label="AdamW", runs=[SimpleNamespace(scenario={})])
    sentences = describe_few_rounds([synchronous, SimpleNamespace(label="Local", runs=[run])], ["Local"] * reaches)
    assert [words in one and "Local (99 rounds)" in one for one in sentences] == [True] * bool(words)


@pytest.mark.parametrize(("note", "is_read"), [("Plain.", True), ("\x1b[2J", False)])
def test_a_folders_notes_are_read_only_if_printable(tmp_path, note, is_read):
    (tmp_path / "study.yaml").write_text(dump_yaml({"scaled_from": {"notes": [note]}}))
    assert bool(read_study_plan([Run(tmp_path / "runs" / "one", {"label": "AdamW"}, {}, {})])) == is_read


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    base = {
        "steps": 8,
        "workload": {"name": "teacher", "rows": 16, "columns": 16},
        "mesh": {"replicas": 2},
        "optimizer": {"name": "adamw", "lr": 0.03},
    }
    methods = {
        "AdamW": {},
        "Low rank": {"compression.replicas": {"name": "powersgd", "rank": 2}},
        "Local": {"schedule": {"name": "diloco", "every": 4}, "optimizer.lr": 1e-5},
        "Wild": {"optimizer": {"name": "sgd", "lr": 1e12}},
    }
    scaled_from = {
        "options": ["--model", "my model"],
        "methods": {"Low rank": {"compression.replicas.rank": 96}},
        "notes": ["A note of the plan."],
    }
    settings = {"seeds": (0, 1), "budgets": (0.5, 1, 4), "target": "baseline", "scaled_from": scaled_from}
    folder = tmp_path_factory.mktemp("scaled") / "study"
    return folder, simdist.study(simdist.StudySettings(base=base, methods=methods, **settings), out=folder)


@pytest.mark.slow
def test_the_study_and_its_report_at_real_size_share_the_baselines_loss_at_budget_one(trained):
    folder, runs = trained
    losses = [run.summary["final_val_loss"] for run in runs["AdamW, 8 steps"]]
    comparison = compare([folder])
    assert comparison.target.loss == choose_reference(comparison)[0].loss == max(losses)
    text = state_conclusion(replace(comparison, source="RUNS"))
    on_times, first, second, *_ = text.splitlines()
    assert on_times == TOY_TIMES_NOTE
    assert (first, "cannot evaluate" in second, "Local (8 rounds)" in second) == ("A note of the plan.", True, True)
    assert "simdist report RUNS --model 'my model'" in text


@pytest.mark.slow
def test_the_report_at_real_size_plans_the_plans_rank_and_names_what_it_does_not_rank(trained):
    comparison = trained[1].at_size("gpt2-124m", SMALL, sites=2, gpus_per_site=1)
    assert not comparison.fixed_settings
    settings = {"compression.replicas": {"name": "powersgd", "rank": 96}, "wire.grads": "bf16"}
    expected = plan(build_cluster(SMALL | settings, gpus=1)).bottleneck_bytes_per_step
    assert comparison.choices["Low rank"].slow_link_bytes == expected
    diverged, missed, few, note = comparison.omissions
    assert ("Wild diverged" in diverged, "Local did not reach" in missed, "Local (8 rounds)" in few) == (
        True,
        True,
        True,
    )
    assert all(sentence in comparison.conclusion for sentence in (diverged, missed, few, note))
    assert "equal tokens" in comparison.conclusion.splitlines()[0]


@pytest.mark.parametrize(("size", "device", "dtype"), [("30M", "cuda", "bfloat16"), ("1M", "cpu", "float32")])
def test_a_sized_study_trains_the_recipe_and_tunes_every_method_and_neighbor_alike(size, device, dtype):
    recipe = simdist.Recipe.for_size(size, tied=False)
    ranked = rank({"MuLoCo (every 8, 2-bit)": 1.0} | REFERENCES)
    study = simdist.StudySettings(**build_study(ranked, recipe=recipe))
    base = study.base
    assert (base.workload, base.lr_schedule) == (recipe.build_workload(2), recipe.lr_schedule)
    assert (base.engine.device, base.computes_in) == (device, dtype)
    assert 0 <= base.steps - max(recipe.steps, 800) < 48
    whole = add_neighbors(study, [step.label for ladder in study.scaled_from.ladders.values() for step in ladder])
    methods = {label: vary_scenario(base, keys) for label, keys in whole.methods.items()}
    for label, method in methods.items():
        rate = method.optimizer.lr
        grids = whole.tuning.grids(label)
        assert grids["optimizer.lr"] == pytest.approx([rate / 2, rate, 2 * rate])
        assert grids.keys() == build_default_grids(method).keys()
    rates = [methods[label].optimizer.lr for label in ("AdamW", LOW_RANK, "Orth-Dion (rank 1/8, 4-bit)")]
    assert rates == [recipe.rates["adamw"], 0.04, 0.0283]
    assert methods[LOW_RANK].to_dict()["compression"]["replicas"]["groups"]["head"]["rank"] == recipe.model.width // 64
