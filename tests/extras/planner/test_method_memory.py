"""A plan counts the state and the temporaries that a real run of its method allocates."""

from contextlib import nullcontext

import pytest
import torch

import simdist
from simdist._src.engines.lockstep import LockstepBlock
from simdist._src.models.activation_memory import LiveMemoryTracker
from simdist._src.worker.program.state_serialization import iter_tensors
from simdist.optimizers import SGD
from tests.extras.real_jobs.message_checks import list_catalog

CATALOG = list_catalog()
CATALOG["optimizer sgd"]["optimizer"]["momentum"] = 0.9
# A plan has no values, and so keeps an adaptive rank at its initial value.
for adaptive in ("ada_orth_dion", "adadion_v1", "adadion_v2", "adadion_v3"):
    CATALOG[f"optimizer {adaptive}"]["optimizer"] |= {"rank_min": 4, "rank_max": 4}
#: The model has as many matrices, so that no stack is padded.
REPLICAS = 4


class LargestTensor(LiveMemoryTracker):
    """Finds the largest new tensor. Float64 counts as float32, since methods use it only for reproducible sums."""

    largest = 0

    def track(self, x):
        size = min(x.nbytes, x.untyped_storage().nbytes())
        self.largest = max(self.largest, size // (2 if x.dtype == torch.float64 else 1))


def make_scenario(**method):
    model = {"name": "teacher", "rows": 64, "columns": 64, "matrices": REPLICAS, "batch": 1}
    defaults = {"steps": 2, "optimizer": {"name": "adamw", "lr": 0.01}}
    return simdist.Scenario(workload=model, mesh={"replicas": REPLICAS}, **defaults | method)


@pytest.mark.slow
@pytest.mark.cover(4)
@pytest.mark.filterwarnings("ignore::UserWarning")  # some compressors were published with another optimizer
@pytest.mark.parametrize("name", CATALOG)
def test_state_and_largest_temporary_are_those_of_a_real_run(name, tmp_path, monkeypatch):
    scenario = make_scenario(**CATALOG[name])
    memory = simdist.plan(scenario).memory
    tracker = LargestTensor()
    step = LockstepBlock.launch
    held = []

    def track_step(block, number):
        with tracker if number == 1 else nullcontext():  # the last step also evaluates
            outcome = step(block, number)
        held.append(sum(x.nbytes for x in iter_tensors(block.states[0])))
        return outcome

    monkeypatch.setattr(LockstepBlock, "launch", track_step)
    simdist.run(scenario, tmp_path, progress=False)
    assert sum(memory.held.values()) == pytest.approx(held[-1], rel=0.01)
    assert tracker.largest <= memory.moments["none"][-1].working


def test_krum_holds_the_gradients_of_all_replicas():
    plain, krum = (simdist.plan(make_scenario(compression={"replicas": name})).memory for name in (None, "krum"))
    added = krum.moments["none"][-1].working - plain.moments["none"][-1].working
    assert added == REPLICAS * plain.held["parameters"]


@pytest.mark.parametrize("name", ["sgd", "signum"])
@pytest.mark.parametrize("momentum", [0.0, 0.9])
def test_a_momentum_of_zero_needs_no_state(name, momentum):
    held = simdist.plan(make_scenario(optimizer={"name": name, "lr": 0.1, "momentum": momentum})).memory.held
    assert held["optimizer_state"] == (held["parameters"] if momentum else 0)


@pytest.mark.slow
def test_an_update_of_your_own_may_need_its_momentum():
    class Difference(SGD):
        async def update(self, stack, x, grad, state, lr, worker):
            return x - lr * (2 * grad - state.momentum), state._replace(momentum=grad)

    held = simdist.plan(make_scenario(optimizer=Difference(lr=0.1))).memory.held
    assert held["optimizer_state"] == held["parameters"]
