"""The accuracy that ``analysis/attacker_share.py`` reports."""

import pytest
import torch

import simdist
from analysis.attacker_share import ROOT, collect_curves, draw_curves
from simdist._src.runs.builders import build_task
from simdist._src.runs.scenario.loading import load_scenario
from simdist._src.runs.scenario.overrides import override


@pytest.mark.slow
def test_accuracy_counts_the_images_whose_label_has_the_lowest_loss(tmp_path):
    base = load_scenario(str(ROOT / "scenarios" / "attacker_share.py"), ["steps=4", "label=mean"])
    base = override(base, {"workload.depth": 1, "workload.validation_batches": 4})
    attacked = override(base, {"attack": {"name": "noise", "workers": 2}})
    runs = [simdist.run(x, tmp_path / str(i), progress=False) for i, x in enumerate((base, attacked))]
    task = build_task(base)
    images, labels = map(torch.cat, zip(*task.validation, strict=True))

    def count_correct(run):
        losses = [[task.loss(run.parameters, (x[None], y)) for y in torch.arange(10)[:, None]] for x in images]
        return int((torch.tensor(losses).argmin(-1) == labels).sum())

    curves = collect_curves(runs)
    assert curves == {"noise": {"mean": {0.0: count_correct(runs[0]) / 32, 0.2: count_correct(runs[1]) / 32}}}
    draw_curves(curves, tmp_path / "figure.png")
    assert (tmp_path / "figure.png").stat().st_size > 0
