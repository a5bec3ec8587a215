"""The encodings of ``scenarios/encoded_optimizers.py`` follow from the registered rule and the committed trials."""

import math

import pandas as pd
import pytest

from analysis.findings.encodings import design
from analysis.findings.encodings.__main__ import TRIALS, measure_loss
from analysis.findings.encodings.design import Trial
from analysis.findings.encodings.muloco.tuning import tune_muloco
from scenarios import encoded_optimizers
from simdist._src.runs.scenario.overrides import override
from tests.pages.test_measured_settings import read_table


def read_losses():
    return pd.read_csv(TRIALS, index_col=list(Trial._fields)).val_loss.to_dict()


def select_runs():
    losses = read_losses()
    return design.select_trials(lambda trial: losses[trial._replace(lr_factor=round(trial.lr_factor, 3))])


def test_cheapest_encoding_within_the_tolerance_is_retuned():
    plain = dict(zip(design.METHODS, (4.0, 1.0, 3.0, 2.0, 1.5), strict=True))
    adamw, muon, dion, orth_dion, muloco = plain
    # Dion keeps its loss in two bits but not in four, and AdamW only in sixteen.
    excess = {(muon, 4): 0.019, (muon, 2): 0.021, (dion, 2): 0.0, (dion, 8): -0.5, (orth_dion, 1): 0.01}
    gains = {Trial(muon, 4, 1.5): 0.1, Trial(muloco, 16, 1 / 1.5): 0.1, Trial(muon, 2, 1.5): 0.5}

    def measure(trial):
        loss = plain[trial.method] - gains.get(trial, 0.0)
        return loss if trial.bits == 16 else loss + excess.get(trial[:2], math.inf)

    expected = [(adamw, 16, 1.0), (muon, 4, 1.5), (dion, 2, 1.0), (orth_dion, 1, 1.0), (muloco, 16, 1 / 1.5)]
    assert design.select_trials(measure) == expected


def test_example_trains_what_the_trials_select():
    assert select_runs() == [Trial(method, bits, lr_factor=1.0) for method, bits in encoded_optimizers.RUNS]


def test_example_gives_muloco_its_tuned_settings():
    scenario = design.build_scenario(Trial("MuLoCo", 2))
    assert override(scenario, tune_muloco()).to_dict() == scenario.to_dict()


@pytest.mark.slow
def test_baseline_ends_clearly_highest_so_that_every_method_reaches_its_loss():
    baseline, *others = (measure_loss(TRIALS, Trial(*run)) for run in encoded_optimizers.RUNS)
    assert baseline > max(others) + 5 * design.TOLERANCE


def test_page_lists_the_losses_of_the_trials():
    losses = read_losses()
    rows = read_table("docs/findings/encodings.md", "| method | 16 bits |")
    assert [row[0] for row in rows] == [*design.METHODS]
    for method, *cells in rows:
        trials = [Trial(method, bits) for bits in (16, 8, 4, 2, 1)]
        assert cells == [f"{losses[trial]:.3f}" if trial in losses else "not run" for trial in trials]


@pytest.mark.slow
@pytest.mark.parametrize("method", encoded_optimizers.BEST)
def test_one_codec_encodes_all_that_crosses_the_slow_link(method):
    scenario = design.build_scenario(Trial(method, 4, 1.5))
    codec = encoded_optimizers.CODECS[4]
    assert scenario.compression.replicas.codec == codec
    assert getattr(scenario.optimizer, "factor_codec", codec) == codec
    tuned = encoded_optimizers.BEST[method]
    assert scenario.optimizer.lr == pytest.approx(1.5 * tuned.lr)
    assert scenario.optimizer.weight_decay == pytest.approx(tuned.weight_decay / 1.5, rel=0.005)


@pytest.mark.slow
def test_trial_is_trained_once_and_then_read(tmp_path, monkeypatch):
    small = {"steps": 2, "lr_schedule.warmup": 0, "workload.depth": 1, "workload.validation_batches": 1}
    job = override(encoded_optimizers.scenario(), small | {"workload.corpus": "stdlib"})
    monkeypatch.setattr(encoded_optimizers, "scenario", lambda: job)
    file = tmp_path / "trials.csv"
    trial = Trial("Dion", 4, 1 / 1.5)
    loss = measure_loss(file, trial)
    assert 0 < loss < math.inf
    assert measure_loss(file, trial) == loss
    assert pd.read_csv(file).val_loss.tolist() == [loss]
