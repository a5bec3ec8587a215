"""SlowMo (Wang et al., arXiv 1910.00643): local steps with a slow momentum on the averaged parameters."""

from __future__ import annotations

from typing import Annotated, Literal

from simdist._src.base.settings import PositiveFloat, PositiveInt, Tunable
from simdist._src.training.optimizers.base import Decay, Rule
from simdist._src.training.optimizers.sgd import SGD
from simdist._src.training.parallelism.job import Job
from simdist._src.training.parallelism.outer_optimizer import OuterLoopState
from simdist._src.training.schedules.local.outer_loop import OuterLoopProgram, OuterLoopSchedule
from simdist._src.training.schedules.schedule import schedules
from simdist._src.worker.program import Worker


@schedules.register("slowmo")
class SlowMo(OuterLoopSchedule):
    """SlowMo: local SGD with a slow heavy-ball momentum on the replicas' mean change (arXiv 1910.00643).

    With mean change D and the inner learning rate g of the round's last step, ``u <- momentum u + D / g`` and
    ``x <- x - lr g u``. Unlike DiLoCo's, the momentum u is in gradient units, so its effect decays with the learning
    rate.

    Bytes: One model all-reduced per round.

    Checked against: Recorded outputs of fairscale, and a plain loop
    (``tests/training/schedules/test_outer_loop_methods.py``).

    Attributes:
        every: Steps between synchronizations (tau in the paper).
        momentum: The slow momentum (beta).
        lr: The slow learning rate (alpha).
        inner_state: Whether the inner optimizer's state is kept or reset at each synchronization.
    """

    name: str = "slowmo"
    every: PositiveInt = 48
    momentum: Decay = 0.5
    lr: Annotated[PositiveFloat, Tunable()] = 1.0
    inner_state: Literal["keep", "reset"] = "keep"

    @property
    def outer_optimizer(self) -> Rule:
        return SGD(lr=self.lr, momentum=self.momentum)

    def program(self, job: Job) -> SlowMoProgram:
        return SlowMoProgram(job, self)


class SlowMoProgram(OuterLoopProgram):
    """The SlowMo worker program."""

    settings: SlowMo

    async def synchronize(self, worker: Worker, state: OuterLoopState, step: int) -> OuterLoopState:
        if not self.ends_round(step):
            return state
        state, change = await self.outer.mean(worker, state, step)
        # The peak rate cancels, so only the schedule's factor matters; all parameter groups share it.
        factor = self.job.lr(self.job.rule, step) / self.job.rule.lr
        state = await self.outer.apply(worker, state, {name: x / factor for name, x in change.items()}, factor)
        if self.settings.inner_state == "keep":
            return state
        rules = self.replica.init_optimizers(worker.within("shards"), state.trained.params)
        return state._replace(trained=state.trained._replace(rules=rules))
