"""The warmup-stable-decay schedule, against torch's schedulers, and the extension of runs that use it."""

from __future__ import annotations

import shutil

import pytest
import torch
from torch.optim import lr_scheduler

import simdist
from simdist._src.training.optimizers.learning_rate import LearningRate
from simdist.errors import InputError


@pytest.mark.external
@pytest.mark.parametrize("shape", ["linear", "cosine"])
@pytest.mark.parametrize(("steps", "fraction", "decay"), [(20, 0.2, 4), (33, 0.2, 7), (100, 0.07, 7), (10, 0.9, 7)])
def test_rates_are_those_of_chained_torch_schedulers(shape, steps, fraction, decay) -> None:
    optimizer = torch.optim.SGD([torch.zeros(1)], lr=1.0)
    phases = [
        lr_scheduler.LinearLR(optimizer, 1 / 3, 1.0, total_iters=2),
        lr_scheduler.LinearLR(optimizer, 1.0, 0.1, total_iters=decay)
        if shape == "linear"
        else lr_scheduler.CosineAnnealingLR(optimizer, decay, eta_min=0.1),
    ]
    scheduler = lr_scheduler.SequentialLR(optimizer, phases, [steps - decay])
    schedule = LearningRate(warmup=3, shape=shape, final=0.1, decay_fraction=fraction)
    for step in range(steps):
        assert schedule.at(step, steps, 1.0) == pytest.approx(scheduler.get_last_lr()[0], abs=1e-12)
        optimizer.step()
        scheduler.step()


def test_a_constant_rate_has_no_decay_fraction() -> None:
    with pytest.raises(ValueError, match=r"decay_fraction 0\.2"):
        LearningRate(decay_fraction=0.2)


def train(folder, steps):
    scenario = {
        "steps": steps,
        "workload": {"name": "teacher"},
        "optimizer": {"name": "adamw", "lr": 0.01},
        "lr_schedule": {"shape": "linear", "decay_fraction": 0.5},
        "checkpoint": {"every": 2, "keep": 1},
    }
    return simdist.run(simdist.Scenario.from_dict(scenario), out=folder, progress=False)


def test_an_extended_run_continues_from_before_its_decay(tmp_path) -> None:
    short, unbroken = train(tmp_path / "short", 8), train(tmp_path / "unbroken", 12)
    assert sorted(path.name for path in (short.folder / "checkpoints").iterdir()) == ["step-00000004", "step-00000008"]
    seen = []
    extended = simdist.resume(short, steps=12, progress=False, on_step=lambda row: seen.append(row["step"]))
    assert seen == list(range(5, 13))
    for key in ("params_sha256", "ledger_sha256", "simulated_seconds"):
        assert extended.summary[key] == unbroken.summary[key]

    shutil.rmtree(short.folder / "checkpoints" / "step-00000006")
    with pytest.raises(InputError, match=r"steps was 12 and is now 20.*step 6 or earlier"):
        simdist.resume(short.folder, steps=20, progress=False)
