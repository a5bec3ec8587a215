"""The comparison with published throughputs has zero error when given a plan's own estimates."""

from __future__ import annotations

import csv

import pytest

from analysis.fidelity.throughputs.__main__ import HERE, judged
from simdist._src.base.files.yaml_io import parse_yaml
from simdist._src.extras.planner.core import plan
from simdist._src.extras.planner.model_scenarios import build_plan_scenarios

SMALL = {"workload.width": 256, "workload.depth": 2, "workload.heads": 4, "workload.hidden": 1024, "workload.batch": 64}


@pytest.mark.slow
def test_compute_is_taken_from_the_first_run_and_the_network_is_judged() -> None:
    def tokens(gpus: int) -> float:
        settings = {**SMALL, "workload.vocabulary": 50368, "workload.context": 2048, "workload.window": 2048}
        (scenario,) = build_plan_scenarios(
            "gpt2-124m", {**settings, "mesh.shards": gpus, "compute.mfu": 0.31}, {}
        ).values()
        planned = plan(scenario)
        return planned.samples / planned.step_seconds

    series = {
        "series": "own",
        "model": "gpt2-124m",
        "settings": SMALL,
        "tokens_a_second": {8: tokens(8), 16: tokens(16)},
    }
    (found,) = judged(series)
    assert found.error == pytest.approx(0, abs=2e-3)


@pytest.mark.slow
def test_every_published_run_but_the_first_of_its_series_is_in_the_table() -> None:
    published = parse_yaml((HERE / "published.yaml").read_text("utf-8"), "published.yaml")
    runs = [(series["series"], str(gpus)) for series in published for gpus in list(series["tokens_a_second"])[1:]]
    with (HERE / "throughputs.csv").open(newline="") as file:
        assert [(row["run"], row["GPUs"]) for row in csv.DictReader(file)] == runs
    assert len(runs) >= 10
