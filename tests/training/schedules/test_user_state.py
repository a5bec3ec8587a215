"""What the author of a schedule meets: handles in checkpoints, and workers that differ by mistake."""

import pytest

import simdist
from simdist._src.base.errors import RunError, SimdistError
from simdist._src.worker.program.state_serialization import from_plain, to_plain
from simdist.aggregation import Compression
from simdist.program import Handle
from tests.extras.planner.user_methods import EagerDiLoCo, Rounds, RoundsProgram, StaleAverage, State
from tests.training.schedules.test_invariants import configure

PAIR = {"replicas": 2, "shards": 1}


@pytest.mark.parametrize(
    ("initial", "saved"),
    [(None, Handle(1, [State(2), {"a": 3}])), (Handle(0, 1), None), ([], [Handle(1, 2)])],
)
def test_a_handle_may_come_and_go(initial, saved):
    assert repr(from_plain(State(0, handle=initial), to_plain(State(0, handle=saved))).handle) == repr(saved)


@pytest.mark.slow
@pytest.mark.parametrize("lockstep", [True, False])
@pytest.mark.parametrize("schedule", [EagerDiLoCo(), StaleAverage(every=1)])
def test_a_run_resumes_with_handles_that_it_did_not_start_with(schedule, lockstep, tmp_path):
    settings = {"schedule": schedule, "engine": {"lockstep": lockstep}, "checkpoint": {"every": 4}}
    scenario = configure("diloco", mesh=PAIR, network={"bandwidth": 1e4}, **settings)
    whole = simdist.run(scenario, tmp_path / "whole", progress=False)
    stopped = simdist.run(scenario, tmp_path / "stopped", progress=False, on_step=lambda row: row["step"] >= 4)
    resumed = simdist.resume(stopped, progress=False, trust=True)
    for key in ("params_sha256", "ledger_sha256", "simulated_seconds"):
        assert resumed.summary[key] == whole.summary[key]


class Unequal(Rounds):
    name: str = "unequal"

    def program(self, job):
        return UnequalProgram(job, self)


class UnequalProgram(RoundsProgram):
    async def synchronize(self, worker, state, step):
        await worker.compute(700.0 + worker.index, "search")
        return state


@pytest.mark.slow
def test_unequal_requests_show_their_difference_and_a_remedy_that_works(tmp_path):
    with pytest.raises(RunError, match=r"flops=700\.0.*flops=701\.0.*engine\.lockstep=false"):
        simdist.run(configure("diloco", mesh=PAIR, schedule=Unequal()), tmp_path / "a", progress=False)
    scenario = configure("diloco", mesh=PAIR, schedule=Unequal(), engine={"lockstep": False})
    assert simdist.run(scenario, tmp_path / "b", progress=False).summary["status"] == "done"


class WithResidual(Compression):
    name: str = "with_residual"

    axes = ("replicas",)

    def init(self, link, x):
        return x * 0

    async def mean(self, x, state, link):
        return await link.axis.mean(x), state


def test_changing_groups_ask_which_state_a_replica_keeps(tmp_path):
    with pytest.raises(SimdistError, match=r"compression\.replicas.*Tensor.*residuals"):
        simdist.run(configure("noloco", mesh=PAIR, compression={"replicas": WithResidual()}), tmp_path, progress=False)
