"""What is trained, on which mesh, and how: all that a schedule needs to make its worker program."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from functools import cached_property
from typing import TYPE_CHECKING, Literal, TypeAlias

from simdist.aggregation.attacks import Attack
from simdist.compat.signatures import accept_old_arguments, init_job
from simdist.compute_types import Checkpointing, NumberFormat
from simdist.optimizers.base import Rule
from simdist.optimizers.learning_rate import LearningRate
from simdist.parallelism.grad_reduction import Compressions, Reduction
from simdist.parallelism.layout import GradientSync, Layout
from simdist.parallelism.precision import Precision
from simdist.program import MeshShape
from simdist.program.objective import Draw, MicroBatch, Objective

#: which model is judged where replicas differ: their mean, each by itself, or both
Judged: TypeAlias = Literal["mean", "each", "both"]

if TYPE_CHECKING:
    from simdist.workloads.workload import Task


@accept_old_arguments(init_job)
@dataclass(frozen=True)
class Job:
    """One training job.

    Attributes:
        evaluate_every: steps between validations, besides the one at the end (0: only that one).
        judges: which model, where replicas differ (see the scenario's evaluation).
        measure_every: steps between diagnostics (0: none).
        gradient_sync: see the scenario's mesh, as ``reshard_after_forward``.
        uniform: whether all workers of the run ask for the same, so that a measurement may ask them all.
        batched: whether the rule gets its matrices in batches (``mesh.matrix_batches: owners``).
        compressions: how gradients become one on each axis.
        attack: what some workers hand in for their gradients; None: all are honest.
        vectors_apart: whether biases and norms travel apart from matrices.
        accumulate: micro-batches of each worker in a step; the loss is their mean.
        sync_every: whether gradients are reduced after each micro-batch; else once, after the last.
        clip_grad_norm: global norm that gradients are clipped to; None: not at all.
        activation_checkpointing: what every unit but the root keeps for its backward pass.
        ema: decay of the running mean of the parameters by which the model is judged; None: by the parameters.
        precision: number formats of the passes.
        computes_in: the format of their products' factors (:attr:`simdist.scenario.scenario.Scenario.computes_in`).
        weight_decay_groups: parameter name pattern to its weight decay; later ones win.
        notes: lines that a user should read before the run.
    """

    task: Task
    rule: Rule
    mesh: MeshShape
    steps: int
    seed: int
    lr_schedule: LearningRate
    reshard_after_forward: bool | None = None
    gradient_sync: GradientSync | None = None
    batched: bool = False
    uniform: bool = True
    vectors_apart: bool = False
    evaluate_every: int = 0
    judges: Judged = "mean"
    measure_every: int = 0
    compressions: Compressions = field(default_factory=Compressions)
    attack: Attack | None = None
    accumulate: int = 1
    sync_every: bool = False
    clip_grad_norm: float | None = None
    activation_checkpointing: Checkpointing = "none"
    ema: float | None = None
    precision: Precision = field(default_factory=Precision)
    computes_in: NumberFormat = "float32"
    weight_decay_groups: Mapping[str, float] = field(default_factory=dict)
    notes: tuple[str, ...] = ()

    def layout(self) -> Layout:
        task, rule, mesh = self.task, self.rule, self.mesh
        return Layout(
            task.units,
            rule,
            mesh,
            reshard_after_forward=self.reshard_after_forward,
            vectors_apart=self.vectors_apart,
            stretches=task.stretches,
            decay_of=self.decay_of,
            skips=task.skips,
            gradient_sync="once" if self.compressions.whole else self.gradient_sync,
            batched=self.batched,
        )

    def decay_of(self, name: str) -> float | None:
        """Return the weight decay that ``weight_decay_groups`` say for a parameter; None: nothing."""
        found = [decay for pattern, decay in self.weight_decay_groups.items() if fnmatchcase(name, pattern)]
        return found[-1] if found else None

    @property
    def rounds(self) -> tuple[tuple[int, ...], ...]:
        """A step's micro-batches, those together whose gradients are reduced together."""
        micros = tuple(range(self.accumulate))
        return tuple((micro,) for micro in micros) if self.sync_every else (micros,)

    def objective(self, step: int, micros: Sequence[int] = (0,)) -> Objective:
        """Return the loss that a worker differentiates: the mean over its micro-batches, or some of them's part."""
        task, count = self.task, self.accumulate

        def batches(worker: int) -> list[MicroBatch]:
            slots = (worker * count + micro for micro in micros)
            return [MicroBatch(task.batch(slot, step), Draw(slot, step)) for slot in slots]

        return Objective(
            run=task.forward,
            batches=batches,
            count=count,
            trained=frozenset(param.name for unit in task.units for param in unit.params if param.trained),
            unreached=frozenset(param.name for unit in task.units for param in unit.params if not param.reached),
            tells=self.told,
            joins=task.joins,
            vectorises=task.vectorises,
            # at steps 1, 2, 4, 8, ...
            audited=task.audited and step & (step - 1) == 0,
            accumulates=self.precision.reduce,
            around=task.around,
            differentiate=task.differentiate,
        )

    @cached_property
    def told(self) -> tuple[str, ...]:
        """The parameters that may sit out a step."""
        return tuple(p.name for unit in self.task.units for p in unit.params if p.moves) if self.task.skips else ()

    def reduction(self, layout: Layout) -> Reduction:
        """Return the gradients' way to the rules, with the job's compressions."""
        rules = {name: a.rule for a in layout.assignments for name in a.parameters}
        return Reduction(layout, self.compressions, lambda name, step: self.lr(rules[name], step), self.attack)

    def evaluates(self, step: int) -> bool:
        """Whether step ``step`` (1 to ``steps``) is followed by a validation."""
        return step == self.steps or (self.evaluate_every > 0 and step % self.evaluate_every == 0)

    def measures(self, step: int) -> bool:
        """Whether rules note diagnostics in step ``step``."""
        return self.measure_every > 0 and (step == 1 or step % self.measure_every == 0)

    def lr(self, rule: Rule, step: int) -> float:
        """Return the scheduled learning rate of a rule at step ``step``."""
        return self.lr_schedule.at(step - 1, self.steps, rule.lr)
