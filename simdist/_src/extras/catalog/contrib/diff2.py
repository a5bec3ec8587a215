"""DIFF2-GD, differentially private gradient descent from gradient differences."""

import math
from collections.abc import Sequence
from typing import Annotated, Any, ClassVar, Literal

from pydantic import Field

from simdist.errors import InputError
from simdist.parallelism import Values
from simdist.program import Worker
from simdist.program.random import normal
from simdist.program.state_serialization import DynamicState
from simdist.schedules import (
    ClientExamples,
    ClientResult,
    ClientState,
    Conflicts,
    FederatedProgram,
    FederatedSchedule,
    Job,
    Report,
    compute_norm,
)
from simdist.settings import PositiveFloat, PositiveInt

_UNSUPPORTED = (
    "accumulate activation_checkpointing attack buffers clip_grad_norm closure gradient_rule precision privacy"
)


class DIFF2(FederatedSchedule):
    """DIFF2-GD: private gradient descent that adds up clipped differences of gradients (arXiv 2302.03884).

    At a restart, clients send the mean of their examples' clipped gradients, and otherwise that of the clipped changes
    since the last step. A trusted server adds noise, sums these, and runs the scenario's optimizer. Without
    ``workload.partition``, and for text, a client's examples are one batch. No epsilon is reported. The noise grows
    with the last step's length, so few examples make it diverge unless ``difference_clip`` or the rate is small.

    Bytes: The model down and a gradient up, for every client in every step.

    Deviations: The formulas are from a third party's code; the paper's text is unconfirmed, and its variant with local
    steps is left out. The noise suits replacing an example, whereas ``privacy`` is for adding or removing one.

    Checked against: A plain loop, and the noise scales of one worked example
    (``tests/extras/catalog/contrib/test_schedules.py``).

    Attributes:
        clients: Always null: all clients take part in every step.
        every: Always 1.
        weighting: Always ``uniform``, which the noise assumes.
        restart: Steps between restarts (T). 1 gives DP-GD.
        clip: Maximum norm of an example's gradient (C1).
        difference_clip: Maximum norm of its change, relative to that of the parameters (C2).
        epsilon: The target from which the noise is set; no accountant verifies it. Null adds no noise.
        delta: The target's delta.
    """

    name: str = "diff2"
    ignores_total_steps: ClassVar[bool] = False
    clients: None = None
    every: Literal[1] = 1
    weighting: Literal["uniform"] = "uniform"
    restart: PositiveInt = 20
    clip: PositiveFloat = 1.0
    difference_clip: PositiveFloat = 1.0
    epsilon: PositiveFloat | None = 5.0
    delta: Annotated[PositiveFloat, Field(lt=1)] = 1e-5

    needs_lossless_params: ClassVar[bool] = True
    conflicts: ClassVar[Conflicts] = dict.fromkeys(["shards", *_UNSUPPORTED.split()], "runs its own per-example passes")

    @property
    def cycle(self) -> int:
        return self.restart

    def kind(self, step: int) -> tuple[bool, bool]:
        return (step - 1) % self.restart == 0, step % self.restart == 0

    def compute_noise_scales(self, steps: int, sizes: Sequence[int]) -> tuple[float, float]:
        """Return the noise's standard deviation per unit of the clipping norm, at restarts and between them."""
        if self.epsilon is None:
            return 0.0, 0.0
        order = 1 + math.ceil(2 * math.log(1 / self.delta) / self.epsilon)
        unit = 4 * order / ((min(sizes) * len(sizes)) ** 2 * self.epsilon)
        share = 0.8 if self.restart > 1 else 1.0  # of the privacy budget, for the restarts
        return math.sqrt(unit * math.ceil(steps / self.restart) / share), math.sqrt(unit * steps / 0.2)

    def explain_fixed_steps(self) -> str:
        return "" if self.epsilon is None else "noise is set from the number of steps"

    def review(self, job: Job) -> list[str]:
        return ClientExamples.review(job)

    def program(self, job: Job) -> FederatedProgram:
        return _Program(job, self)


class _Program(FederatedProgram):
    has_memory: ClassVar[bool] = True  # the previous parameters
    has_control: ClassVar[bool] = True  # the gradient estimate, with the noise of the coming difference

    def __init__(self, job: Job, settings: DIFF2) -> None:
        super().__init__(job, settings)
        sizes = [len(ClientExamples(job, client, range(1))) for client in range(len(self.pool.weights))]
        if len(sizes) != self.pool.slots:
            raise InputError(f"workload.partition.shards: got {len(sizes)}; expected {self.pool.slots}, one per client")
        self.settings, self.scales = settings, settings.compute_noise_scales(job.steps, sizes)

    async def _find_radius(self, worker: Worker, new: Values, old: Values) -> Any:
        return self.settings.difference_clip * await compute_norm(
            worker, self.layout, {n: new[n] - old[n] for n in new}
        )

    def _add_noise(self, values: Values, scale: Any, step: int) -> Values:
        return {n: x + scale * normal(x.shape, self.job.seed, f"diff2/{n}", 0, step).to(x) for n, x in values.items()}

    async def train(self, worker: Worker, state: ClientState, step: int) -> tuple[ClientState, Report]:
        examples, still = ClientExamples(self.job, state.client, range(step, step + 1)), state.trained.still
        clip, baseline = self.settings.clip, None
        if (step - 1) % self.settings.restart:
            clip, baseline = await self._find_radius(worker, state.anchor, state.memory), still | state.memory
        mean, loss = await examples.average_clipped_gradients(worker, still | state.anchor, clip, baseline)
        return state._replace(scratch=DynamicState(mean)), {"train_loss": loss, "lr": self.job.lr(self.job.rule, step)}

    async def finish_round(self, worker: Worker, state: ClientState, change: Values) -> ClientResult:
        return ClientResult(dict(state.scratch), {}, state.anchor)

    async def aggregate(self, worker: Worker, state: Any, clients: list[int], results: Sequence[ClientResult]) -> Any:
        terms = [state.control, *(result.change for result in results)]
        return state._replace(control=await self.sum_weighted(worker, terms, [1.0, *self.pool.weights]))

    async def finish_step(self, worker: Worker, state: Any, step: int, report: Report, before: Any = None) -> Any:
        (restarts, ends), local, old = self.settings.kind(step), worker.within("shards"), state.outer.trained
        total = self._add_noise(state.control, self.scales[0] * self.settings.clip, step) if restarts else state.control
        params, rules = await self.replica.update(local, old, dict(total), {}, step)
        change = self.outer.change(state.outer, self.layout.unstack(params))
        outer = await self.outer.apply(local, state.outer._replace(trained=old._replace(rules=rules)), change)
        radius = await self._find_radius(local, *map(self.layout.unstack, (outer.trained.params, old.params)))
        total = self.init_slot_memory(total) if ends else self._add_noise(total, self.scales[1] * radius, step + 1)
        return await super().finish_step(worker, state._replace(outer=outer, control=total), step, report)
