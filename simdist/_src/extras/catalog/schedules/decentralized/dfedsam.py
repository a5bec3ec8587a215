"""DFedSAM and DFedSAM-MGS (Shi et al., arXiv 2302.04083): sharpness-aware local steps between gossip rounds."""

from __future__ import annotations

from typing import ClassVar

from simdist._src.base.settings import IterationCount, NonNegativeFloat, PositiveInt
from simdist._src.extras.catalog.schedules.decentralized.gossip import MixingProgram, MixingSchedule
from simdist._src.training.parallelism.job import Job
from simdist._src.training.parallelism.local_step import SharpnessAware
from simdist._src.training.parallelism.replica import WorkerState
from simdist._src.training.schedules.schedule import Conflicts, schedules
from simdist._src.worker.program import Worker


@schedules.register("dfedsam")
class DFedSAM(MixingSchedule):
    """DFedSAM: local SAM steps, followed by one or more gossip steps (arXiv 2302.04083).

    A local step passes the gradient at ``w + radius * g / ||g||`` to the scenario's optimizer, where g is the gradient
    of the same batch at w, so it costs two forward and backward passes. The paper uses SGD.

    Bytes: One model to each neighbor per gossip step. The reported spectral gap is also that of one gossip step.

    Deviations: The optimizer's state persists across rounds. That, the defaults of ``every`` and ``radius``, and
    advancing a time-varying graph with every gossip step are our choices.

    Checked against: A plain loop (``tests/extras/catalog/schedules/test_gossip.py``).

    Attributes:
        every: Local steps per round (K in the paper).
        radius: Length of SAM's ascent step (rho). With 0, there is no second pass and the method is DFedAvg.
        gossip_steps: Gossip steps per round (Q). More than one gives DFedSAM-MGS. A time-varying graph advances with
            every gossip step.
    """

    name: str = "dfedsam"
    every: PositiveInt = 5
    radius: NonNegativeFloat = 0.01
    gossip_steps: IterationCount = 1

    samples_once: ClassVar[bool] = False
    conflicts: ClassVar[Conflicts] = {"sam": "evaluates its own second gradient"}

    def program(self, job: Job) -> DFedSAMProgram:
        return DFedSAMProgram(job.add_transform(SharpnessAware(self.radius)), self)


class DFedSAMProgram(MixingProgram):
    """The DFedSAM worker program, whose job's gradient rule makes each local step a SAM step."""

    settings: DFedSAM

    async def synchronize(self, worker: Worker, state: WorkerState, step: int) -> WorkerState:
        if self.mixes(step):
            first = (step // self.every - 1) * self.settings.gossip_steps
            for index in range(first, first + self.settings.gossip_steps):
                state = await self.gossip(worker, state, index)
        return state
