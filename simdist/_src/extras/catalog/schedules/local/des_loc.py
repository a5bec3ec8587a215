"""DES-LOC (Iacob et al., arXiv 2505.22549): parameters and optimizer moments are averaged at separate periods."""

from __future__ import annotations

from simdist._src.base.settings import PositiveInt
from simdist._src.extras.catalog.schedules.local.moment_averaging import (
    MomentSchedule,
    Period,
    average_optimizer_moments,
    is_due,
)
from simdist._src.training.optimizers.base import optimizers
from simdist._src.training.optimizers.moments import USUAL_MOMENTS
from simdist._src.training.parallelism.job import Job
from simdist._src.training.parallelism.outer_optimizer import OuterLoopState
from simdist._src.training.schedules.local.outer_loop import OuterLoopProgram
from simdist._src.training.schedules.schedule import schedules
from simdist._src.worker.program import Worker


@schedules.register("des_loc")
class DesLoc(MomentSchedule):
    """DES-LOC: replicas average their parameters periodically, and their optimizer's moments less often.

    Three equal periods give Local Adam. Any optimizer works: it declares its moments
    (:meth:`simdist._src.training.optimizers.base.Rule.describe_moments`), and the rest of its state, such as a low-rank
    basis, stays local.

    Paper: arXiv 2505.22549.

    Bytes: One model all-reduced in each of the three periods. Parameters are sent as changes, according to
    ``wire.outer`` and ``compression.replicas``. First moments use ``wire.grads`` and second moments
    ``wire.statistics``; both bypass the compressor.

    Deviations: ``bound_momentum`` is our addition.

    Checked against: Recorded outputs of the author's torchtitan fork, and a plain loop
    (``tests/training/schedules/test_moment_methods.py``).

    Attributes:
        every: Steps between averages of the parameters (K_x in the paper).
        first_moment_every: Steps between averages of the momentum (K_u), or ``never``. Null is three times ``every``.
        second_moment_every: Steps between averages of the second moment (K_v), or ``never``. Null is six times
            ``every``.
        bound_momentum: After an average, clamp Adam's momentum to the largest value that any gradients could give
            together with the replica's second moment. Otherwise a replica that has never seen a token divides the other
            replicas' momentum for its embedding by ``eps``. This is not in the paper, and does not affect Local Adam
            without lossy codecs.
    """

    name: str = "des_loc"
    every: PositiveInt = 32
    first_moment_every: Period | None = None
    second_moment_every: Period | None = None
    bound_momentum: bool = True

    @property
    def periods(self) -> tuple[Period, Period]:
        return self.first_moment_every or 3 * self.every, self.second_moment_every or 6 * self.every

    def review(self, job: Job) -> list[str]:
        rules = [a.rule for a in self.averages("shards", job).layout().assignments]
        notes = [
            f"schedule: {name} has no describe_moments(), so {self.name} averages only the state with a usual name, "
            "such as momentum, exp_avg or exp_avg_sq"
            for name in dict.fromkeys(rule.name for rule in rules if rule.describe_moments() is USUAL_MOMENTS)
            if name not in optimizers.names() and not name.startswith("torch.optim")
        ]
        orders = {order for rule in rules for order in rule.describe_moments().values()}
        for order, key in enumerate(("first_moment_every", "second_moment_every"), 1):
            if order not in orders and getattr(self, key) not in (None, "never"):
                notes.append(f"schedule.{key}: has no effect because {job.rule.name} keeps no such moment")
        return super().review(job) + notes

    def program(self, job: Job) -> DesLocProgram:
        return DesLocProgram(job, self)


class DesLocProgram(OuterLoopProgram):
    """The DES-LOC worker program: local training steps, each followed by the averages that are due."""

    settings: DesLoc
    averages_optimizer_state = True

    async def synchronize(self, worker: Worker, state: OuterLoopState, step: int) -> OuterLoopState:
        state = await super().synchronize(worker, state, step)
        periods, bounded = self.settings.periods, self.settings.bound_momentum
        trained = await average_optimizer_moments(
            worker, self.replica, state.trained, lambda order: is_due(periods[order - 1], step), bounded=bounded
        )
        return state._replace(trained=trained)
