"""The recipe study's arms are valid, and its tables follow from its CSV files."""

from itertools import product

import numpy as np
import pandas as pd
import pytest

from analysis.findings.recipes import design, outcomes
from analysis.findings.recipes.__main__ import HERE
from analysis.findings.recipes.figure import draw_figure
from simdist._src.extras.planner.core import SimulatorCache
from simdist._src.extras.planner.families import ORTH_DION, Knobs, ModelShape, Setting
from simdist._src.extras.planner.model_scenarios import build_plan_scenarios
from simdist._src.runs.scenario.overrides import override


@pytest.mark.slow
def test_arms_are_distinct_and_follow_their_parents():
    base = design.build_study(design.BASELINE, {}).base
    seen = {}
    for label, arm in design.build_arms().items():
        assert arm.grid or arm.parent in seen
        seen[label] = override(base, arm.settings).to_yaml()
    assert len(set(seen.values())) == 28


@pytest.mark.slow
def test_quantized_muon_is_treated_like_the_best_recipe():
    arms = design.build_arms()
    endings = outcomes.summarize_endings(outcomes.StudyResults.read(HERE).runs)
    recipe = arms[outcomes.find_best_recipe(endings)]
    label = outcomes.find_best_recipe(endings, "high", design.QUANTIZED_MUON)
    assert label == "Muon, 1-bit EF, 4-bit tables"
    assert recipe.settings["compression.replicas"]["groups"].items() < (
        arms[label].settings["compression.replicas"]["groups"].items()
    )
    study = design.build_study(label, {})
    assert override(study.base, study.methods[label]).optimizer.form == "gather"  # no updates cross the link


@pytest.mark.slow
def test_front_and_times_leave_out_a_method_that_diverges_on_one_seed():
    methods = {"AdamW": (4.0, 8), "Muon": (3.5, 8), "Orth-Dion": (3.75, 2), "unstable": (1.0, 1)}
    rows = [
        (label, seed, steps, rate, loss - steps, sent * steps, steps * (1 + sent / rate))
        for (label, (loss, sent)), seed, steps, rate in product(methods.items(), (0, 1), (1, 2), (1, 100))
    ]
    runs = pd.DataFrame(
        rows, columns=["method", "seed", "steps", "bandwidth", "val_loss", "slow_link_bytes", "seconds"]
    )
    runs.loc[(runs.method == "unstable") & (runs.seed == 1), "val_loss"] = np.nan
    endings = outcomes.summarize_endings(runs)
    assert [*endings.index[endings.front]] == ["Orth-Dion", "Muon"]
    times = outcomes.interpolate_times(runs, {"AdamW": 2, "Muon": 2}, 2.0)
    assert times.loc[1].to_dict() == pytest.approx({"AdamW": 18, "Muon": 13.5, "Orth-Dion": 5.25, outcomes.ALONE: 3})


@pytest.mark.slow
@pytest.mark.parametrize(
    ("rival", "expected"),
    [(6, "from 25 Mbit/s"), (1, "never"), (1000, "always"), (None, "always"), ([103, 13, 2, 2], "below 18 Mbit/s")],
)
def test_wins_solve_compute_plus_bits_over_bandwidth(rival, expected):
    own = pd.Series({rate: 2 + 1e8 / rate for rate in (1e6, 1e7, 1e8, 1e9)})
    assert outcomes.describe_wins(own, pd.Series(rival, own.index) if rival else None) == expected


@pytest.mark.slow
def test_tables_and_figure_are_built_from_the_csv_files(tmp_path):
    results = outcomes.StudyResults.read(HERE)
    assert results.runs.groupby("method").size().to_dict() == dict.fromkeys(design.build_arms(), 3 * 3 * 25)
    assert outcomes.format_tables(results) == (HERE / "tables.md").read_text(encoding="utf-8")
    draw_figure(results, tmp_path / "figure.png")
    assert (tmp_path / "figure.png").stat().st_size


@pytest.mark.slow
@pytest.mark.parametrize("model", ["llama3.2-1b", "llama3-8b"])
def test_rankings_adapt_the_best_recipe_to_the_tables(model):
    """``tests/pages/test_measured_settings.py`` compares all other settings."""
    (scenario,) = build_plan_scenarios(model, {"mesh.replicas": 2}, {}).values()
    best = outcomes.find_best_recipe(outcomes.summarize_endings(outcomes.StudyResults.read(HERE).runs))
    arm = design.build_arms(scenario.workload.width, scenario.workload.tied)[best]
    shape = ModelShape.measure(scenario, SimulatorCache().get_task(scenario))
    ranked = Setting(ORTH_DION, Knobs(rank=1 / 4, bits=4)).build_overrides(shape)
    measured, planned = (override(scenario, settings) for settings in (arm.settings, ranked))
    assert measured.compression.replicas.groups.items() <= planned.compression.replicas.groups.items()
