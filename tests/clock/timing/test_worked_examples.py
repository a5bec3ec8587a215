"""The worked examples in docs/time_details.md match the code to 1e-12."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from simdist._src.base.files.yaml_io import parse_yaml
from simdist._src.clock.communication.algorithms import collectives_named
from simdist._src.clock.communication.descriptors import CollectiveOp
from simdist._src.clock.timing.step_time import StepSimulator
from simdist._src.runs.scenario import NETWORK
from tests.clock.timing.compute_models import model_with_speeds

PAGE = Path(__file__).parents[3] / "docs" / "time_details.md"
ROW = re.compile(r"^\| `(\{.*?\})` \| (\d+) \| (\w+) (\d+) \| (.*?) \| ([\d.]+) \|$", re.MULTILINE)
CASES = ROW.findall(PAGE.read_text("utf-8"))


def test_the_page_has_cases() -> None:
    assert len(CASES) >= 8


@pytest.mark.parametrize("exact", [False, True], ids=["closed", "replayed"])
@pytest.mark.parametrize("case", CASES, ids=[f"{number}-{case[2]}" for number, case in enumerate(CASES)])
def test_the_case_takes_what_the_page_says(case: tuple[str, ...], exact: bool) -> None:
    network, workers, operation, size, _, seconds = case
    topology = NETWORK.instantiate(parse_yaml(network, str(PAGE)))
    count = int(workers)
    simulator = StepSimulator(
        topology.network(count),
        (1, count),
        collectives_named(topology.collectives),
        model_with_speeds([1e12] * count),
        exact=exact,
    )
    step = ((CollectiveOp(operation, "shards", "optimizer", "w", "fp32", int(size)),),)
    assert simulator.simulate(step).duration == pytest.approx(float(seconds), rel=1e-12)
