"""Every place that presents settings as measured, with the study and the method that measured them.

A place is a source file, or a page's section as ``PAGE#HEADING``. One that cites a study must be listed in ``CLAIMS``
or in ``NOT_MEASURED``; ``test_measured_settings.py`` says what counts as citing.
"""

import json
from collections.abc import Callable, Mapping
from functools import cache, partial
from typing import NamedTuple

import pandas as pd

from analysis.findings import studies
from analysis.findings.fsdp import train as fsdp
from analysis.findings.intervals import design as intervals
from analysis.findings.recipes import design, outcomes
from analysis.findings.scaling import train as scaling_study
from scenarios import (
    encoded_optimizers,
    fsdp_optimizers,
    low_communication,
    low_communication_study,
    rank_mismatch,
    scaling,
)
from simdist import Scenario
from simdist._src.extras.planner.candidates import BASELINE, select_precision
from simdist._src.extras.planner.families import Knobs, ModelShape, Setting
from simdist._src.runs.scenario.overrides import override
from tests.extras.planner.few_families import BY_LABEL
from tests.pages.blocks import ROOT, blocks_of

FINDINGS = ROOT / "analysis" / "findings"
GUIDE = "docs/compression.md"
TUNED_MULOCO = "MuLoCo, every 12"
ONE_BIT_MUON = "Muon, 1-bit EF, 4-bit tables"


class Claim(NamedTuple):
    """Settings that a place presents as those of a study's method.

    Attributes:
        measured: Returns the scenario that the study ran.
        presented: Given that scenario, returns the one that a reader of the place gets.
        exceptions: The keys or sections that the place does not take from the study, with the reason for each.
    """

    place: str
    method: str
    measured: Callable[[], Scenario]
    presented: Callable[[Scenario], Scenario]
    exceptions: Mapping[str, str] = {}


def read_tuned_values(folder, method):
    trials = pd.read_csv(FINDINGS / folder / "tuning.csv")
    (settings,) = set(trials[trials.chosen & (trials.method == method)].settings)
    return json.loads(settings)


def build_tuned_method(study, folder, method):
    """Return a study's method with the values that ``folder/tuning.csv`` marks as chosen."""
    settings = study()
    return override(settings.base, {**settings.methods[method], **read_tuned_values(folder, method)})


@cache
def read_recipe_runs():
    return outcomes.StudyResults.read(FINDINGS / "recipes").runs


@cache
def find_best_recipe():
    return outcomes.find_best_recipe(outcomes.summarize_endings(read_recipe_runs()))


@cache
def build_best_recipe(label=None):
    label = label or find_best_recipe()
    study = design.build_study(label, read_tuned_values("recipes", design.build_arms()[label].parent or label))
    return override(study.base, study.methods[label])


def build_tuned_muloco():
    arm = intervals.build_arms()[TUNED_MULOCO]
    return override(intervals.build_base(arm), arm.settings | read_tuned_values("intervals", TUNED_MULOCO))


def keep_job(scenario):
    """Return a scenario's model, mesh and length with the defaults of all else, so that an omitted setting shows."""
    job = {key: scenario.to_dict()[key] for key in ("workload", "mesh", "steps")}
    return Scenario.from_dict(job | BASELINE)


def run_snippet(section):
    """Execute the only Python block in a section of the compression guide, and return its names."""
    (block,) = (one for one in blocks_of(GUIDE) if (one.language, one.section) == ("python", section))
    names = {}
    exec(block.text, names)
    return names


def apply_recipe_snippet(measured):
    sections = {key: value for key, value in run_snippet("").items() if key in Scenario.model_fields}
    return override(keep_job(measured), sections)


def apply_ranked_setting(label, knobs, measured):
    job = keep_job(measured)
    settings = Setting(BY_LABEL[label], knobs).build_overrides(ModelShape(job.workload.width, skips_rows=True))
    return override(job, {**select_precision(job, ()), **settings})


def apply_momentum_form(measured):
    others = {
        key: x for key, x in measured.to_dict()["optimizer"].items() if key not in ("error_feedback", "beta", "scale")
    }
    return Scenario.from_dict(measured.to_dict() | {"optimizer": others | {"form": "momentum"}})


def select_method(script, method, measured):
    sweep = script.sweep()
    return override(sweep.base, sweep.methods[method])


def build_plain_method(script, method, measured):
    return override(script.scenario(), {"optimizer": script.BEST[method]})


def list_script_claims(script, study, folder, methods, exceptions):
    """Return a claim for each of the ``methods`` in a gallery script's sweep."""
    place = script.__name__.replace(".", "/") + ".py"
    return [
        Claim(
            place,
            method,
            partial(build_tuned_method, study, folder, method),
            partial(select_method, script, method),
            exceptions,
        )
        for method in methods
    ]


ONE_SHARD = {"wire.factors": "it has no effect on the study's mesh, which has no shards"}
ONE_HOP = {"mesh.one_hop": "it changes only the rounding of the mean, and the study is timed with it"}
RANKED = {"lr_schedule": "all rows of a ranking keep the user's"}
RANK_MISMATCH = {
    **dict.fromkeys(["optimizer.rank", "optimizer.rank_fraction"], "rank 16 is a quarter of the width"),
    **dict.fromkeys(["mesh", "workload.batch"], "four workers divide the same global batch"),
    **dict.fromkeys(["workload.corpus", "workload.validation_batches"], "it trains on PyTorch's sources"),
}
CLAIMS = [
    Claim(f"{GUIDE}#", "best recipe", build_best_recipe, apply_recipe_snippet, ONE_SHARD),
    Claim(
        "simdist/_src/extras/planner/families.py",
        "best recipe",
        build_best_recipe,
        partial(apply_ranked_setting, "Orth-Dion", Knobs(rank=1 / 4, bits=4)),
        RANKED,
    ),
    Claim(
        "simdist/_src/extras/planner/families.py",
        ONE_BIT_MUON,
        partial(build_best_recipe, ONE_BIT_MUON),
        partial(apply_ranked_setting, "Encoded Muon", Knobs(bits=1)),
        RANKED
        | {"optimizer.form": "a ranking chooses the faster one"}
        | dict.fromkeys(["optimizer.lr", "optimizer.auxiliary.lr"], "all families of Muon have the rates of MuLoCo"),
    ),
    Claim(
        "simdist/_src/extras/planner/families.py",
        TUNED_MULOCO,
        build_tuned_muloco,
        partial(apply_ranked_setting, "MuLoCo", Knobs(12, bits=2)),
        RANKED | {"schedule.outer": "all intervals of the family have the published outer optimizer"},
    ),
    Claim(
        "simdist/_src/training/optimizers/orth_dion.py",
        studies.LOW_RANK,
        partial(build_tuned_method, studies.small, "small", studies.LOW_RANK),
        apply_momentum_form,
        {},
    ),
    # tests/analysis/test_encoding_selection.py checks the encodings, and that retuning kept these rates.
    *(
        Claim(
            "scenarios/encoded_optimizers.py",
            method,
            partial(build_tuned_method, studies.large, "alone", method),
            partial(build_plain_method, encoded_optimizers, method),
            ONE_HOP | dict.fromkeys(["steps", "lr_schedule.warmup"], "the example is shorter"),
        )
        for method in encoded_optimizers.BEST
    ),
    *(
        claim
        for method in low_communication_study.METHODS
        for claim in list_script_claims(
            low_communication,
            low_communication_study.study,
            "low_communication",
            [method],
            dict.fromkeys(["steps", "lr_schedule.warmup", "workload.validation_batches"], "it is half as long")
            | ({"optimizer.form": "the default makes the same updates, and sends less"} if method == "Muon" else {}),
        )
    ),
    *list_script_claims(rank_mismatch, studies.small, "small", ["Dion"], RANK_MISMATCH),
    *(
        Claim(
            "scenarios/fsdp_optimizers.py",
            method,
            partial(fsdp.build_scenario, fsdp.HERE, method, shards=4, bits=16),
            partial(select_method, fsdp_optimizers, method),
        )
        for method in fsdp_optimizers.METHODS
    ),
    *(
        Claim(
            "scenarios/scaling.py",
            method,
            partial(scaling_study.build_scenario, scaling_study.HERE, method, sites=2, shards=2),
            lambda measured, changes=changes: override(scaling.scenario(), changes),
        )
        for method, changes in scaling.METHODS.items()
    ),
]
#: Places that cite a study without presenting its results as settings, with the reason.
NOT_MEASURED = {
    "scenarios/optimizers_study.py": "it defines a study, and has only the values at which tuning starts",
    "scenarios/token_budget_study.py": "it defines a study, and has only the values at which tuning starts",
    "scenarios/bandwidth_vs_convergence.py": "tests/analysis/test_demo_tuning.py compares it with its own trials",
    "docs/studies.md#Token budgets": "it cites the error of a reading, and presents no method's settings",
    "docs/study_reference.md#Real size": "it cites how multipliers change with size, and presents no settings",
    "scenarios/published_at_scale.py": "its settings are those of published runs",
}
