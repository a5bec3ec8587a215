"""User code may raise but must not exit the program, because ``sys.exit(0)`` would look like success."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

from tests.runs.scenario.test_bad_input import Call
from tests.runs.scenario.test_bad_input import call as call
from tests.runs.scenario.test_bad_input import scenario as scenario

ENDS = {
    "exit": "raise SystemExit(0)",
    "exit with words": "import sys; sys.exit('no')",
    "neither exception nor exit": "raise type('Stop', (BaseException,), {})('enough')",
}


@pytest.fixture(params=ENDS.values(), ids=list(ENDS))
def end(request: pytest.FixtureRequest) -> str:
    return str(request.param)


def expect_blocked_exit(answer: tuple[int, str], status: int) -> None:
    """Assert that a command ended with ``status`` and one error, which names what the user code raised."""
    got, message = answer
    assert got == status, message
    assert len(re.findall(r"(?m)^Error: ", message)) == 1
    assert "Traceback" not in message
    assert re.search(r"(SystemExit\((0|no)\)|Stop\(enough\)).*would exit", message), message


@pytest.mark.parametrize("text", ["{}", "def scenario():\n    {}"], ids=["while it is loaded", "when it is called"])
def test_a_scenario_that_ends_the_program_is_bad_input(call: Call, tmp_path: Path, text: str, end: str) -> None:
    (tmp_path / "ends.py").write_text(text.format(end))
    answer = call("run", str(tmp_path / "ends.py"), f"--out={tmp_path / 'out'}")
    expect_blocked_exit(answer, 2)
    assert "ends.py, line" in answer[1]
    assert not (tmp_path / "out").exists()


MODULE = """
import torch
from torch import nn
from torch.utils.data import TensorDataset
def ends(*_): {end}
def model(): return nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 1))
def data(): return TensorDataset(torch.ones(99, 4), torch.ones(99, 1))
def loss(output, target): return (output - target).square().mean()
"""


@pytest.mark.slow
@pytest.mark.parametrize("part", ["model", "dataset", "loss", "collate"])
def test_so_is_a_part_of_a_model_that_does(call: Call, scenario: str, tmp_path: Path, part: str, end: str) -> None:
    file = tmp_path / "parts.py"
    file.write_text(MODULE.format(end=end))
    parts = {"model": "model", "dataset": "data", "loss": "loss"} | {part: "ends"}
    workload = ", ".join(f"{key}: '{file}:{name}'" for key, name in parts.items())
    answer = call(
        "check", scenario, f"--set=workload={{name: module, {workload}}}", "--set=optimizer={name: sgd, lr: 1}"
    )
    expect_blocked_exit(answer, 2)


RULE = """
from simdist.optimizers import SGD
class Ends(SGD):
    name: str = "ends"
    async def update(self, stack, x, grad, state, lr, worker):
        {end}
"""


@pytest.mark.slow
@pytest.mark.parametrize("engine", ["inline", "stacked"])
def test_an_optimizer_that_does_has_failed_and_its_record_is_kept(
    call: Call, scenario: str, tmp_path: Path, engine: str, end: str
) -> None:
    (tmp_path / "rule.py").write_text(RULE.format(end=end))
    rule = f"--set=optimizer={{name: '{tmp_path / 'rule.py'}:Ends', lr: 0.1}}"
    expect_blocked_exit(call("run", scenario, rule, f"--engine={engine}", f"--out={tmp_path / 'out'}", "--quiet"), 3)
    assert json.loads((tmp_path / "out" / "summary.json").read_text())["status"] == "failed"


STRAGGLERS = """
from simdist._src.clock.timing.compute.stragglers import Stragglers
class Ends(Stragglers):
    name: str = "ends"
    def slowness(self, workers): return self.of_step
    def of_step(self, step):
        if step == 2:
            {end}
        return (1.0,) * 4
"""


@pytest.mark.cover(1)
@pytest.mark.slow
def test_so_has_a_model_of_times_that_does(call: Call, scenario: str, tmp_path: Path, end: str) -> None:
    """It is asked in the command's own process, between the steps."""
    (tmp_path / "times.py").write_text(STRAGGLERS.format(end=end))
    ends = f"--set=compute.stragglers={tmp_path / 'times.py'}:Ends"
    expect_blocked_exit(call("run", scenario, ends, "--set=steps=3", f"--out={tmp_path / 'out'}", "--quiet"), 3)
    summary = json.loads((tmp_path / "out" / "summary.json").read_text())
    assert (summary["status"], summary["steps"]) == ("failed", 1)


@pytest.mark.cover(2)
@pytest.mark.slow
def test_one_such_point_does_not_end_a_sweep(call: Call, scenario: str, tmp_path: Path, end: str) -> None:
    (tmp_path / "rule.py").write_text(RULE.format(end=end))
    over = f"--over=optimizer={{name: '{tmp_path / 'rule.py'}:Ends', lr: 0.1}},{{name: sgd, lr: 0.1}}"
    status, message = call("sweep", scenario, over, "--set=steps=1", f"--out={tmp_path / 'out'}", "--quiet")
    assert status == 3, message
    states = [json.loads(file.read_text())["status"] for file in (tmp_path / "out").glob("*/summary.json")]
    assert sorted(states) == ["done", "failed"]
