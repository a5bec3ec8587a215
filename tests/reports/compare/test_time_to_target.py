"""Targets on metrics, and the stored times to a target."""

import csv
import json
from types import SimpleNamespace

import numpy as np
import pytest

from simdist._src.reports.compare import metric_targets
from simdist._src.reports.compare.comparison import compare
from simdist._src.reports.compare.loss_metrics import Target
from simdist._src.reports.compare.time_to_target import write_time_to_target
from simdist.errors import InputError


@pytest.fixture
def parse(monkeypatch):
    monkeypatch.setattr(metric_targets, "choose_target", lambda runs, loss: Target(loss, "validation", ""))
    columns = {"loss": [3, np.nan, 2], "accuracy": [2, 0, 1], "f1": [1, 0, 2], "error": [2, 9, 1], "flat": [1, 5, 1]}
    steps = {f"val_{name}": np.array(values, dtype=float) for name, values in columns.items()}
    return lambda text: metric_targets.parse_target(text, [SimpleNamespace(label="A", finished=True, steps=steps)])


@pytest.mark.parametrize(
    ("text", "column", "signed"),
    [
        ("accuracy=90%", "val_accuracy", -0.9),
        ("val_f1 = 0.5", "val_f1", -0.5),
        ("error=0.5", "val_error", 0.5),
        ("flat>=2", "val_flat", -2),
        ("f1<=2", "val_f1", 2),
    ],
)
def test_a_metric_improves_in_the_stated_direction_or_with_the_loss(parse, text, column, signed):
    target = parse(text)
    assert (target.metric.column, target.loss, target.value) == (column, signed, abs(signed))


@pytest.mark.parametrize("text", ["flat=2", "bleu=2", "90%", "f1=high", "f1=inf", "f1="])
def test_an_unclear_target_is_rejected(parse, text):
    with pytest.raises(InputError, match=f"--target: got {text}"):
        parse(text)


def test_the_files_have_geometric_means_of_the_methods_whose_seeds_all_arrive(write_run, tmp_path):
    for seed, (rate, floor) in enumerate([(0.04, 1.0), (0.01, 3.0)]):
        write_run(f"a{seed}", rate=rate, retimed=[1e9], flop_seconds=0.02, settings={"seed": seed})
        write_run(f"b{seed}", optimizer="dion", floor=floor, retimed=[1e9], settings={"seed": seed})
    loss = 1 + 4 * np.exp(-1.6)  # after 40 and 160 steps
    write_time_to_target(compare([tmp_path], loss), tmp_path)
    stored = json.loads((tmp_path / "time_to_target.json").read_text())
    assert stored["seconds_to_target"] == {"AdamW": pytest.approx({"100000000": 8, "1000000000": 80 * 0.028})}
    assert stored["bytes_to_target_per_worker"] == {"AdamW": pytest.approx(8e7), "Dion": None}
    _, *rows = csv.reader((tmp_path / "time_to_target.csv").read_text().splitlines())
    assert [(row[0], float(row[1]), round(float(row[2]), 6)) for row in rows] == [
        ("AdamW", 1e8, 8),
        ("AdamW", 1e9, 2.24),
    ]
