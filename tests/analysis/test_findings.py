"""``docs/findings/`` agrees with the committed CSV files."""

from __future__ import annotations

import re
import shutil
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest

import simdist
from analysis.findings import collect, figures, recompute, retime, studies
from analysis.findings.step_times import measure_methods
from simdist._src.extras.studies.loading import apply_quick_overrides
from simdist._src.extras.studies.validation import check_study
from simdist._src.reports.compare.best_method import build_target_map
from simdist._src.reports.compare.comparison import compare_runs
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.scenario.validation_errors import validate_settings

ROOT = Path(__file__).parents[2]
TABLES = (ROOT / "analysis" / "findings" / "tables.md").read_text(encoding="utf-8")
ORTH_DION = (ROOT / "docs/findings/orth_dion.md").read_text("utf-8").split("## Against Dion on small models")[1]
#: without the sections on published runs and mismatch, which have other sources
PAGE = (ROOT / "docs/findings/optimizers.md").read_text("utf-8") + ORTH_DION.partition("## Geometric mismatch")[0]


@pytest.mark.slow
def test_the_tables_are_those_of_the_csv_files(capsys: pytest.CaptureFixture[str]) -> None:
    recompute.main(recompute.STUDIES)
    assert capsys.readouterr().out == TABLES


def test_every_number_of_the_page_is_in_the_tables() -> None:
    known = set(re.findall(r"\d+\.\d+", TABLES))
    said = re.sub(r"`[^`]*`|(\[[\d.]+\]|\])\([^)]*\)", "", PAGE)
    numbers = set(re.findall(r"\d+\.\d+", said))
    assert len(numbers) > 30
    assert not numbers - known, "recompute.py prints no such numbers"
    interval = re.compile(r"[\d.]+ ± [\d.]*\d")
    assert not {*interval.findall(said)} - {*interval.findall(TABLES)}
    assert not [line for line in PAGE.splitlines() if re.match(r"\|.*( s|bit/s) \|$", line) and line not in TABLES]


@pytest.mark.slow
@pytest.mark.cover(6)
@pytest.mark.parametrize("name", studies.STUDIES)
def test_each_study_is_the_one_whose_results_are_there(name: str) -> None:
    study, found = studies.STUDIES[name](), recompute.final(name)
    assert ({*study.methods}, [*study.seeds]) == ({*found}, [*found.index])
    if study.tuning:
        tried = recompute.read(name, "tuning")
        assert {*tried.seed} == {*study.tuning.seeds}
        assert tried.groupby("method").settings.nunique().max() <= study.tuning.trials
    assert check_study(apply_quick_overrides(study))


# --- the tables themselves ---------------------------------------------------------------------------------------

TINY: dict[str, Any] = {
    "base": {
        "steps": 4,
        "workload": {"name": "byte_gpt", "width": 8, "depth": 1, "heads": 1, "context": 8, "validation_batches": 2},
        "mesh": {"replicas": 2},
        "optimizer": {"name": "adamw", "lr": 0.01},
        "evaluation": {"every": 2},
        "checkpoint": {"every": 4},
    },
    "methods": {"AdamW": {}, "SGD": {"optimizer": {"name": "sgd", "lr": 0.1}}},
    "seeds": [0, 1],
    "networks": {"network.bandwidth": ["1Mbit/s", "1Gbit/s"]},
}


@pytest.mark.slow
def test_collected_tables_match_the_runs_and_require_all_seeds(tmp_path: Path) -> None:
    done = simdist.study(validate_settings(simdist.StudySettings, TINY), tmp_path / "study", progress=False)
    # retimed otherwise, too: none of the study's seconds
    done.retime({"overlap.policy": "fsdp"}, bandwidth=["1Mbit/s"])
    collect.collect(tmp_path / "study", tmp_path / "tables")
    losses, parts, seconds = (
        pd.read_csv(tmp_path / "tables" / f"{name}.csv") for name in ("losses", "parts", "seconds")
    )
    ended = {(run.record.scenario["label"], run.record.seed): run.summary["final_val_loss"] for run in done}
    assert losses[losses.step == 4].set_index(["method", "seed"]).val_loss.to_dict() == pytest.approx(ended, abs=1e-6)
    assert parts.groupby(["method", "seed"]).loss.mean().to_dict() == pytest.approx(ended, abs=1e-5)
    assert len(seconds) == 2 * 2 * 2  # methods, bandwidths, steps
    shutil.rmtree(next((tmp_path / "study" / "runs").glob("SGD*1")))
    with pytest.raises(SystemExit, match="SGD with seed 1"):
        collect.collect(tmp_path / "study", tmp_path / "tables")


@pytest.mark.slow
@pytest.mark.parametrize("name", ["losses", "parts", "seconds"])
def test_a_table_with_a_hole_gives_no_means(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "large").mkdir()
    table = recompute.read("large", name)
    table.drop(index=table[table.method == "Muon"].index[-1]).to_csv(tmp_path / "large" / f"{name}.csv", index=False)
    monkeypatch.setattr(recompute, "HERE", tmp_path)
    with pytest.raises(SystemExit, match="Muon at"):
        recompute.read.__wrapped__("large", name)


@pytest.mark.slow
@pytest.mark.parametrize("target", [1.6, 1.7, 1.9])
def test_the_map_says_what_the_tables_say(target: float) -> None:
    """Both are computed apart."""
    found = build_target_map(compare_runs([*figures.runs()]), np.array([target]))
    assert found is not None
    steps = recompute.steps_until("large", target, figures.METHODS)
    for bandwidth, seconds in recompute.step_seconds("large", "overlapped").items():
        ahead, _ = recompute.first(steps, seconds)
        winner = found.winners[0, np.abs(np.log(found.rates / bandwidth)).argmin()]
        assert winner == (ahead[0] if len(ahead) == 1 else "")


@pytest.mark.slow
def test_the_figure_is_drawn_from_the_tables(tmp_path) -> None:
    figures.main(tmp_path)
    assert (tmp_path / "time_vs_bandwidth.png").is_file()


@pytest.mark.cover(0)
@pytest.mark.slow
def test_steps_still_take_what_the_tables_say() -> None:
    study = studies.large()
    plain = {label: override(study.base, changes) for label, changes in study.methods.items()}
    for scenarios, name in ((plain, "seconds"), (retime.apply_schedule(study), "overlapped")):
        found = measure_methods(scenarios, studies.BANDWIDTHS).set_index(["method", "bandwidth"]).step_seconds
        assert found.to_dict() == pytest.approx(recompute.step_seconds("large", name).stack().to_dict(), rel=1e-4)
