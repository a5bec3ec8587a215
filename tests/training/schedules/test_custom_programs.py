"""User programs with patterns that built-in schedules lack are either recorded correctly or rejected."""

from __future__ import annotations

from pathlib import Path
from typing import Any, ClassVar

import numpy as np
import pytest
import torch
from torch import Tensor

import simdist
from simdist._src.base.errors import InputError, SimdistError
from simdist._src.clock.communication.algorithms import Direct
from simdist._src.extras.planner.core import plan
from simdist._src.training.aggregation.aggregation import Tensors
from simdist._src.training.aggregation.gathered_gradients import FullGradientAggregator, Members
from simdist._src.worker.program.program import Program, Report
from simdist.program import Worker
from simdist.schedules import Job, Schedule
from tests.runs.resumed_runs import Call, call

__all__ = ["call"]  # a fixture
pytestmark = pytest.mark.usefixtures("call")  # in a folder of their own

DEVICE = {"device": "custom", "peak_flops": 1e5, "mfu": 1.0}
BASE = {
    "steps": 6,
    "workload": {"name": "teacher", "rows": 5, "columns": 4},
    "optimizer": {"name": "sgd", "lr": 0.01},
    "mesh": {"replicas": 3},
    "network": {"bandwidth": "1Mbit/s", "latency": "1ms", "collectives": "gloo"},
    "compute": DEVICE,
}


class Odd(Schedule):
    """Worker 1 hears from worker 0 a step late, so never the last message; worker 2 leaves after two steps."""

    name: str = "odd"
    uniform: ClassVar[bool] = False
    tag: Any = ""
    pause: float = 0.0

    def program(self, job: Job) -> Program:
        return OddProgram(self)


class OddProgram(Program):
    def __init__(self, settings: Odd) -> None:
        self.settings = settings

    async def start(self, worker: Worker) -> dict[str, Tensor]:
        return {"x": torch.zeros(1)}

    async def step(self, worker: Worker, state: dict[str, Tensor], step: int) -> tuple[Any, Report]:
        state["x"] = state["x"] + 1
        await worker.labelled("forward").compute(100.0 if worker.index else 200.0)
        await worker.sleep(self.settings.pause)
        if worker.index == 0:
            to: Any = np.int64(1)
            await worker.send(to, state["x"], wait=False, tag=self.settings.tag)
        elif worker.index == 1 and step > 1:
            await worker.receive(0, tag=self.settings.tag)
        return state, {"train_loss": 1.0, "count": state["x"]}

    async def parameters(self, worker: Worker, state: dict[str, Tensor]) -> dict[str, Tensor]:
        return state

    def over(self, worker: Worker, state: Any, step: int, steps: int) -> bool:
        return step >= (2 if worker.index == 2 else steps)


class Miscounted(Direct):
    def sent(self, op: str, payload_bytes: int, members: int, root: int = 0) -> tuple[int, ...]:
        return (payload_bytes,) * members


class InPlace(FullGradientAggregator):
    name: str = "in_place"

    async def chosen(self, members: Members, last: Tensors) -> Tensors:
        return {name: x.div_(members.count).sum(-2) for name, x in members.gradients.items()}


def ran(stop: int = 0, **changes: Any) -> simdist.Run:
    scenario = simdist.Scenario.from_dict({**BASE, **changes})
    return simdist.run(scenario, progress=False, on_step=lambda row: row["step"] == stop)


@pytest.mark.slow
def test_the_record_is_whole_and_the_same_after_a_stop(call: Call) -> None:
    whole = ran(schedule=Odd())
    assert whole.steps["count"].tolist() == [1, 2, 3, 4, 5, 6]
    assert whole.steps.sent_bytes_total.tolist() == [4, 8, 12, 16, 20, 24]
    assert plan(whole.scenario).ledger.sha256() == whole.summary["ledger_sha256"]
    folder = ran(stop=1, schedule=Odd()).folder
    status, _, news = call("resume", folder, "--quiet")
    assert status == 0, news
    again = simdist.load(folder)
    assert again.steps.drop(columns="wall_seconds").equals(whole.steps.drop(columns="wall_seconds"))


def test_a_program_that_omits_trained_weights_has_losses_but_no_model() -> None:
    run = ran(stop=1, schedule=Odd())
    assert len(run.steps) == 1
    with pytest.raises(InputError, match=r"got no .* from its parameters\(\)"):
        _ = run.parameters
    with pytest.raises(InputError, match=r"from its parameters\(\)"):
        ran(schedule=Odd(), checkpoint={"save_model": True})


def test_a_stopped_run_has_the_bytes_of_its_steps_under_every_network() -> None:
    run = ran(stop=2, schedule="gossip", mesh={"replicas": 6}, compute={**DEVICE, "speeds": {0: 0.1}})
    same, slow = run.retime(bandwidth=["1Mbit/s", "10kbit/s"])
    assert same.summary["simulated_seconds"] == run.summary["simulated_seconds"]
    for one in (run, same, slow):
        assert one.ledger.step.max() == 2
        assert one.summary["sent_bytes_total"] == run.steps.sent_bytes_total.iloc[-1]


@pytest.mark.cover(1)
@pytest.mark.slow
@pytest.mark.parametrize("schedule", ["every_step", "diloco", "gossip"])
def test_computing_and_the_rest_add_up_to_the_run(schedule: str) -> None:
    compute = {**DEVICE, "stragglers": {"name": "lognormal", "sigma": 1.0}}
    steps = ran(schedule=schedule, steps=30, mesh={"replicas": 6}, compute=compute).steps
    told = (steps.compute_seconds + steps.exposed_comm_seconds).cumsum()
    waited = steps.exposed_comm_seconds > 0
    np.testing.assert_allclose(told[waited], steps.simulated_seconds[waited])


@pytest.mark.parametrize(
    ("changes", "said"),
    [
        ({"schedule": Odd(tag=1)}, "tag 1;.*string"),
        ({"schedule": Odd(pause=-1)}, "a sleep of -1"),
        ({"schedule": Odd(), "compute": {**DEVICE, "profile": "profile.yaml"}}, "run different passes"),
        ({"network": {"collectives": f"{__name__}:Miscounted"}}, r"Miscounted.*sent\(\)"),
        ({"compression": {"replicas": InPlace()}}, "gradients in place"),
    ],
)
def test_what_would_give_a_wrong_number_is_refused(changes: dict[str, Any], said: str) -> None:
    Path("profile.yaml").write_text("forward: 1\nbackward: 2\n")
    with pytest.raises(SimdistError, match=said):
        ran(**changes)
