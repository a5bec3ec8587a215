"""``Job``: the model, data, optimizer, device mesh and options of one training run, as its workers see them."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field, replace
from fnmatch import fnmatchcase
from functools import cached_property
from typing import TYPE_CHECKING, Literal, TypeAlias

import torch

from simdist._src.base.compute_types import Checkpointing, MatmulDtype, PassOperators, add_operators
from simdist._src.base.errors import InputError
from simdist._src.base.settings import is_built_in
from simdist._src.training.aggregation.attack_base import Attack
from simdist._src.training.optimizers.base import Rule
from simdist._src.training.optimizers.learning_rate import LearningRate
from simdist._src.training.optimizers.swa import SWASettings
from simdist._src.training.parallelism.dtype_split import PassPart, split_by_dtype
from simdist._src.training.parallelism.grad_reduction import Compressions, Reduction
from simdist._src.training.parallelism.layout import GradientSync, Layout, Sharding
from simdist._src.training.parallelism.local_step import GradientRule, GradientTransform
from simdist._src.training.parallelism.pass_order import (
    SegmentPass,
    compute_backward,
    compute_forward,
    issue_parts,
    sequential_segments,
)
from simdist._src.training.parallelism.pipeline.stage_task import StageTask
from simdist._src.training.parallelism.precision import Precision
from simdist._src.training.parallelism.unit_layout import UnitLayout
from simdist._src.training.parallelism.whole_stacks import WholeStacks
from simdist._src.worker.program import MeshShape, Worker
from simdist._src.worker.program.forward_segment import CostScales
from simdist._src.worker.program.loss_scaler import LossScaler
from simdist._src.worker.program.objective import MicroBatch, Objective, RngKey, StackedLossFn

if TYPE_CHECKING:
    from simdist._src.models.workload import Task
    from simdist._src.training.parallelism.privacy.mechanism import GaussianMechanism


#: The model to evaluate when replicas differ: their mean, each replica separately, or both.
EvaluationTarget: TypeAlias = Literal["mean", "each", "both"]


class BatchCosts:
    """Corrects the simulated compute time of models whose FLOPs depend on the data, e.g. on the sequence length.

    ``accumulate`` is the number of micro-batches per step. ``shards`` is the FSDP group size. With ``lockstep``
    (synchronous training), all ranks take as long as the slowest replica. Each micro-batch of that replica takes as
    long as on the replica's slowest rank.
    """

    def __init__(self, task: Task, accumulate: int, shards: int, lockstep: bool) -> None:
        self._task = task
        self._accumulate = accumulate
        self._shards = shards
        self._lockstep = lockstep
        self._slowest: dict[tuple[int, int, int | None], list[CostScales]] = {}

    def select(self, worker: Worker, step: int, micro: int, data_shard: int | None = None) -> CostScales:
        """Return the factors by which to scale the model's fixed FLOP estimate when timing micro-batch ``micro``.

        The result is ``{FSDP unit name: (forward, backward)}``, or empty if FLOPs do not depend on the data. In
        synchronous training, all ranks get the slowest replica's factors. ``data_shard`` is the dataset partition to
        read, or None for the rank's own.
        """
        if self._task.scale_costs is None:
            return {}
        if not self._lockstep:
            # The worker may have been assigned the batches of another one.
            return self.measure_worker(int(worker.ops.each(torch.tensor)), step, micro, data_shard)
        if (key := (worker.count, step, data_shard)) not in self._slowest:
            self._slowest = {key: self._find_slowest(*key)}
        return self._slowest[key][micro]

    def measure_worker(self, index: int, step: int, micro: int, data_shard: int | None = None) -> CostScales:
        """Return the factors that correct the model's data-independent FLOP estimate for a rank's micro-batch.

        The result is ``{FSDP unit name: (forward factor, backward factor)}`` for micro-batch ``micro`` of rank
        ``index``. ``data_shard`` is the dataset partition to read, or None for that rank's own partition.
        """
        task = self._task
        count = self._accumulate
        if task.scale_costs is None:
            return {}
        return task.scale_costs(task.worker_batch(index * count + micro, count, step, data_shard))

    def measure(self, micro: MicroBatch) -> CostScales:
        """Return the factors that correct the model's data-independent FLOP estimate for the micro-batch ``micro``.

        The result is ``{FSDP unit name: (forward factor, backward factor)}``. It is empty if FLOPs never vary.
        """
        return {} if self._task.scale_costs is None or micro.data is None else self._task.scale_costs(micro.data)

    def _find_slowest(self, workers: int, step: int, data_shard: int | None) -> list[CostScales]:
        def find_slowest_shard(first: int, micro: int) -> CostScales:
            shards = (self.measure_worker(first + shard, step, micro, data_shard) for shard in range(self._shards))
            return max(shards, key=self._count_flops)

        micros = range(self._accumulate)
        replicas = ([find_slowest_shard(first, micro) for micro in micros] for first in range(0, workers, self._shards))
        return max(replicas, key=lambda passes: sum(map(self._count_flops, passes)))

    def _count_flops(self, scales: CostScales) -> float:
        factors = ((unit, *scales.get(unit.name, (1.0, 1.0))) for unit in self._task.units)
        return sum(unit.forward_flops * forward + unit.backward_flops * backward for unit, forward, backward in factors)


def is_validation_step(step: int, every: int | Literal["auto"]) -> bool:
    """Return whether ``evaluation.every`` asks for a validation after ``step``, which counts from 1.

    The ``auto`` steps grow geometrically, so they resolve the time to a loss equally well at any length, at a falling
    share of the cost. They ignore the total, so an extended run validates where a longer one does.

    >>> [step for step in range(1, 301) if is_validation_step(step, "auto")]
    [1, 5, 10, 20, 30, 40, 50, 60, 80, 100, 120, 150, 200, 250, 300]
    """
    if every != "auto":
        return every > 0 and step % every == 0
    if step < 100:
        return step in (1, 5, 10, 20, 30, 40, 50, 60, 80)
    leading, rest = divmod(step, 10 ** (len(str(step)) - 2))
    return rest == 0 and leading in (10, 12, 15, 20, 25, 30, 40, 50, 60, 80)


@dataclass(frozen=True)
class Job:
    """Everything that workers need to train: model and data (``task``), optimizer (``rule``), mesh and options.

    Attributes:
        mesh: The replicas and shards that train the model, or each of its stages.
        evaluate_every: Steps between validations (``evaluation.every``). The last step is always validated.
        judges: Whether to evaluate the replicas' ``mean`` parameters, ``each`` replica or ``both`` (``evaluation.of``).
        measure_every: Steps between diagnostics, or 0 to disable them.
        reshard_after_forward: Whether FSDP units are freed after forward. None frees all but the root.
        gradient_sync: Whether replicas average gradients during backward (``by_unit``) or ``once`` at its end.
        uniform: Whether all workers issue the same operations, so that diagnostics may use collectives over them all.
        batched: Whether N ranks update same-shape matrices N at a time, one on each rank, instead of all at once.
        compressions: The gradient compression or robust aggregation for each mesh axis.
        attack: The attack that replaces the gradients of Byzantine workers, or None if all workers are honest.
        vectors_apart: Whether biases and norm weights are sent separately from matrices.
        accumulate: Micro-batches per worker and step. The loss is their mean.
        sync_every: Whether gradients are reduced after every micro-batch instead of only after the last.
        clip_grad_norm: Maximum global gradient norm, or None to disable clipping.
        activation_checkpointing: Activation checkpointing mode of every unit except the root.
        ema: Decay of an exponential moving average of the parameters, which validation then uses. None disables it.
        precision: The mixed-precision policy.
        computes_in: The dtype of matmul operands (:attr:`simdist._src.runs.scenario.scenario.Scenario.computes_in`).
        reduces_in: The dtype in which gradients are summed
            (:attr:`simdist._src.runs.scenario.scenario.Scenario.reduces_in`).
        weight_decay_groups: Maps parameter name patterns to weight decay. The last match wins.
        notes: Notices to show the user before the run.
        clips_replicas: Whether ``clip_grad_norm`` limits each replica's own gradient instead of their mean.
        swa: Settings of stochastic weight averaging, whose result validation then uses. None disables it.
        micro_batch: Examples in one worker's micro-batch.
        batch_workers: Number of workers whose gradients enter one optimizer step, or None for all of ``mesh``.
        stages: The model's pipeline stages; empty without pipeline parallelism.
        lr_factor: Optionally maps a step to an additional factor on its scheduled learning rate.
        shard_dims: Maps a parameter name to its sharded dimension (``mesh.shard_dim``). The default dimension is 0.
        shard_rules: The optimizers that restrict ``shard_dims``. A dimension other than 0 is sharded only if all of
            these optimizers support that dimension. If empty, every parameter is sharded along dimension 0.
        transforms: The transforms that change each gradient before it is clipped, such as differential privacy and SAM.
        sharding: The ZeRO stage (``mesh.sharding``): ``optimizer`` is 1, ``gradients`` is 2 and ``full`` is 3.
        defers_replica_sync: Whether to all-reduce over replicas only after the last micro-batch, even though
            ``sync_every`` reduce-scatters after each one, as with FSDP2's ``set_requires_all_reduce(False)``.
        pads_stacks: Whether all-zero matrices pad the stacks of optimizers that support unequal owners too.
        offloads: Whether the state of an outer optimizer stays in host memory between its steps.
        streams: Whether the passes gather one FSDP unit at a time (see
            :mod:`simdist._src.training.parallelism.streaming`).
        evaluates_shards: Whether validation and the final model do too. The parameters that a schedule gathers for them
            are then still shards, which only built-in schedules expect.
        secondary_shards: The N of ``mesh.reshard_after_forward`` if it is below the number of shards, and otherwise 1.
        compiles: Whether ordinary training passes use ``torch.compile``.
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
    evaluate_every: int | Literal["auto"] = 0
    judges: EvaluationTarget = "mean"
    measure_every: int = 0
    compressions: Compressions = field(default_factory=Compressions)
    attack: Attack | None = None
    accumulate: int = 1
    sync_every: bool = False
    clip_grad_norm: float | None = None
    activation_checkpointing: Checkpointing = "none"
    ema: float | None = None
    precision: Precision = field(default_factory=Precision)
    computes_in: MatmulDtype = "float32"
    weight_decay_groups: Mapping[str, float] = field(default_factory=dict)
    notes: tuple[str, ...] = ()
    clips_replicas: bool = False
    swa: SWASettings | None = None
    micro_batch: int = 1
    batch_workers: int | None = None
    stages: tuple[StageTask, ...] = ()
    lr_factor: Callable[[int], float] | None = None
    shard_dims: Mapping[str, int] = field(default_factory=dict)
    shard_rules: tuple[Rule, ...] = ()
    transforms: tuple[GradientTransform, ...] = ()
    sharding: Sharding = "full"
    defers_replica_sync: bool = False
    offloads: bool = False
    streams: bool = False
    evaluates_shards: bool = False
    pads_stacks: bool = False
    secondary_shards: int = 1
    reduces_in: torch.dtype = torch.float32
    compiles: bool = False

    @property
    def gradient_rule(self) -> GradientRule | None:
        """The job's first gradient transform that runs extra forward and backward passes, such as SAM, or None."""
        return next((transform for transform in self.transforms if isinstance(transform, GradientRule)), None)

    @property
    def privacy(self) -> GaussianMechanism | None:
        """The DP-SGD mechanism, which clips each example's gradient and adds noise, or None if the job has none."""
        if not self.transforms:  # a plain run does not load the mechanism
            return None
        from simdist._src.training.parallelism.privacy.mechanism import GaussianMechanism

        return next((transform for transform in self.transforms if isinstance(transform, GaussianMechanism)), None)

    async def simulate_forward(self, worker: Worker, segment: SegmentPass) -> None:
        """Simulate the forward computation of ``segment``."""
        await compute_forward(worker, segment, self.computes_in, self.precision.float8)

    async def simulate_backward(self, worker: Worker, segment: SegmentPass) -> None:
        """Simulate the backward computation of ``segment``, with its recomputation."""
        await compute_backward(worker, segment, self.computes_in, self.activation_checkpointing, self.precision.float8)

    async def sum_partial_gradients(self, unit: UnitLayout) -> None:
        """Sum the gradients that each worker of a split layer has in part. Only a plan's job splits layers."""

    async def sum_scalar(self, purpose: str, name: str) -> None:
        """Sum a float32, such as a squared norm, over the workers of a split layer."""

    def add_transform(self, transform: GradientTransform, *, first: bool = False) -> Job:
        """Return a copy of the job with ``transform`` (e.g. SAM) appended to its gradient transforms, or prepended."""
        return replace(self, transforms=(transform, *self.transforms) if first else (*self.transforms, transform))

    @property
    def stage(self) -> StageTask | None:
        """The pipeline stage that this job trains, or None if it trains the whole model."""
        return self.task if isinstance(self.task, StageTask) else None

    @property
    def batch_size(self) -> int:
        """The number of examples per optimizer step."""
        return (self.batch_workers or self.mesh.workers) * self.accumulate * self.micro_batch

    @property
    def keeps_average(self) -> bool:
        """Whether workers keep a running average of their parameters (EMA or SWA) for evaluation."""
        return self.ema is not None or self.swa is not None

    def updates_average(self, step: int) -> bool:
        """Return whether the parameters after ``step`` are blended into an existing EMA or SWA weight average."""
        if self.swa is None:
            return self.ema is not None
        return self.swa.count_models(step) > max(1, self.swa.count_models(step - 1))

    @property
    def clips_before_averaging(self) -> bool:
        """Whether each data-parallel replica clips its own gradient's norm before the all-reduce, instead of after."""
        return self.clips_replicas and self.clip_grad_norm is not None and self.mesh.replicas > 1

    def restrict_to_replica(self) -> Job:
        """Return a copy of the job with a mesh of one FSDP group, for a replica's local steps, as in local SGD."""
        shards = self.mesh.shards
        return replace(self, mesh=MeshShape(1, shards), rule=self.rule.allow_external_updates(shards))

    def exempt_server(self, trainers: int) -> Job:
        """Return a copy of the job in which the parameter server (replica 0) does not count as a Byzantine attacker.

        Ranks below ``attack.workers`` attack, but the server computes no gradients. The copy therefore adds the number
        of server ranks to ``attack.workers``. Raises InputError if ``trainers``, the number of replicas that train, is
        too small for the requested number of attackers.
        """
        if (attack := self.attack) is None:
            return self
        try:
            attack.check_workers(trainers * self.mesh.shards)
        except InputError as error:
            raise InputError(f"attack.{error}") from None
        return replace(self, attack=attack.model_copy(update={"workers": attack.workers + self.mesh.shards}))

    def restrict_to_stage(self, index: int) -> Job:
        """Return the job that trains only the part of the model in pipeline stage ``index``."""
        return self._stage_jobs[index]

    @cached_property
    def _stage_jobs(self) -> tuple[Job, ...]:
        return tuple(replace(self, task=stage, stages=()) for stage in self.stages)

    def layout(self) -> Layout:
        """Return how the model's parameters are sharded, and grouped for communication and for the optimizers."""
        return self._layout

    @cached_property
    def _layout(self) -> Layout:
        task = self.task
        return Layout(
            task.units,
            self.rule,
            self.mesh,
            reshard_after_forward=self.reshard_after_forward,
            vectors_apart=self.vectors_apart,
            stretches=task.stretches,
            decay_of=self.decay_of,
            skips=task.skips,
            gradient_sync=self._select_gradient_sync(),
            batched=self.batched,
            shard_dims=self.shard_dims,
            sharding=self.sharding,
            padded=self.pads_stacks,
            secondary_shards=self.secondary_shards,
        )

    @cached_property
    def whole_stacks(self) -> WholeStacks | None:
        """The parameters in stacks, or None if a step's transfers vary or need more than plain means of gradients."""
        task = self.task
        compresses = any(self.compressions.on(axis) and self.mesh.size(axis) > 1 for axis in ("replicas", "shards"))
        is_deferred = self.defers_replica_sync or self.clips_before_averaging
        changes_params = not task.buffers().keys().isdisjoint(self._layout.pieces)
        varies = self.transforms or task.scale_costs or changes_params or self._layout.frozen_names
        is_plain = not (self.attack or compresses or is_deferred or varies)
        return WholeStacks(self._layout, self.precision) if is_plain else None

    def _select_gradient_sync(self) -> GradientSync | None:
        if self.compressions.whole or self.clips_before_averaging:
            return "once"
        # If a compressor communicates within a replica, run it after backward. Its collectives wait for the other
        # replicas, and would otherwise delay those of the backward pass.
        method = self.compressions.replicas
        is_divided = self.mesh.shards > 1 or self.task.tensor_split is not None
        return self.gradient_sync or ("once" if method and method.spans_shards and is_divided else None)

    def decay_of(self, name: str) -> float | None:
        """Return the weight decay of the last glob in ``weight_decay_groups`` that matches ``name``, or None."""
        matches = [decay for pattern, decay in self.weight_decay_groups.items() if fnmatchcase(name, pattern)]
        return matches[-1] if matches else None

    @property
    def rounds(self) -> tuple[tuple[int, ...], ...]:
        """A step's micro-batch indices, grouped so that gradients are reduced over ranks once after each group.

        For example, ``((0, 1),)`` reduces once, as with DDP's ``no_sync``. ``((0,), (1,))`` reduces twice.
        """
        micros = tuple(range(self.accumulate))
        return tuple((micro,) for micro in micros) if self.sync_every else (micros,)

    def objective(
        self,
        step: int,
        micros: Sequence[int] = (0,),
        data_shard: int | None = None,
        *,
        counts_unlabeled: bool = False,
        scaler: LossScaler | None = None,
    ) -> Objective:
        """Return the loss function and data loader for the micro-batches with the indices ``micros`` in ``step``.

        Each loss is divided by the number of micro-batches per step. ``data_shard`` selects another dataset partition.
        If unused parameters are tracked, the loss is a vector. ``counts_unlabeled`` then appends the number of
        micro-batches without labels to that vector. ``scaler`` applies the step's loss scale.
        """
        task = self.task
        count = self.accumulate

        def batches(worker: int) -> list[MicroBatch]:
            slots = (worker * count + micro for micro in micros)
            return [MicroBatch(task.worker_batch(slot, count, step, data_shard), RngKey(slot, step)) for slot in slots]

        objective = Objective(
            run=task.forward,
            batches=batches,
            count=count,
            trained=frozenset(param.name for unit in task.units for param in unit.params if param.trained),
            unreached=frozenset(param.name for unit in task.units for param in unit.params if not param.reached),
            tracked_params=self.tracked_params,
            counts_unlabeled=counts_unlabeled,
            joins=task.joins,
            splits=task.joins and task.vectorises and is_built_in(task),
            vectorises=task.vectorises,
            # Verifying that workers' batches can be concatenated is expensive, so do it only at steps 1, 2, 4, 8, ...
            verify_joins=task.audited and step & (step - 1) == 0,
            accumulation_dtype=self.precision.reduce,
            around=task.around,
            compiling=task.compiling if self.compiles else nullcontext,
            differentiate=task.differentiate,
            stacked_loss=self.stacked_loss,
        )
        if scaler is not None:
            objective = objective.override(scaler=scaler, compiling=objective.compiling)
        for transform in self.transforms:
            objective = transform.adapt(objective, step, micros, data_shard)
        return objective

    @cached_property
    def batch_costs(self) -> BatchCosts:
        """The helper that adjusts simulated compute time to each micro-batch's data. A no-op if FLOPs never vary."""
        return BatchCosts(self.task, self.accumulate, self.mesh.shards, self.uniform)

    @cached_property
    def stacked_loss(self) -> StackedLossFn | None:
        """A function that computes many workers' losses in one batched call, or None if the model provides none."""
        return self.task.make_stacked_loss(self.precision.compute)

    @cached_property
    def tracked_params(self) -> tuple[str, ...]:
        """Names of the parameters to check for ``grad is None`` in each step; empty if no step can skip a parameter."""
        return tuple(p.name for unit in self.task.units for p in unit.params if p.moves) if self.task.skips else ()

    def reduction(self, layout: Layout) -> Reduction:
        """Build the object that averages gradients over workers, with this job's compression and Byzantine attack."""
        rules = {name: a.rule for a in layout.assignments for name in a.parameters}
        return Reduction(
            layout,
            self.compressions,
            lambda name, step: self.lr(rules[name], step),
            self.attack,
            self.clips_before_averaging,
        )

    async def simulate_passes(self, worker: Worker, what: str, forward: float, backward: float = 0.0) -> None:
        """Simulate the compute time of extra forward and backward passes through the model, logged as ``what``.

        ``forward`` and ``backward`` are the numbers of micro-batches for each pass, and may be fractional.
        """
        flops = sum(forward * unit.forward_flops + backward * unit.backward_flops for unit in self.task.units)
        segments = self.task.stretches or sequential_segments(self.task.units)
        operators = add_operators(
            _repeat(part, count)
            for segment in segments
            for part, count in ((segment.forward_operators, forward), (segment.backward_operators, backward))
        )
        if flops:
            traced = [share for segment in segments for share in segment.dtypes]
            parts = split_by_dtype(PassPart(self.computes_in, flops, operators), traced)
            await issue_parts(worker.labelled(what), [(what, 0.0, parts)])

    def evaluates(self, step: int) -> bool:
        """Return whether validation runs after ``step`` (1 to ``steps``)."""
        return step == self.steps or is_validation_step(step, self.evaluate_every)

    def measures(self, step: int) -> bool:
        """Return whether optimizers log diagnostic statistics in ``step``."""
        return self.measure_every > 0 and (step == 1 or step % self.measure_every == 0)

    def lr(self, rule: Rule, step: int) -> float:
        """Return the scheduled learning rate of the optimizer ``rule`` at ``step``."""
        lr = self.lr_schedule.at_batch_size(step - 1, self.steps, rule.lr, self.batch_size)
        return lr if self.lr_factor is None else lr * self.lr_factor(step)


def _repeat(operators: PassOperators | None, micro_batches: float) -> PassOperators | None:
    """Scale the cost (FLOPs, memory traffic, kernels) of one forward or backward pass to ``micro_batches`` passes.

    0.5 means one pass on half a batch. That pass has half the FLOPs, but still reads all weights and runs all kernels.
    """
    if operators is None or not micro_batches:
        return None
    return operators.resize_batch(micro_batches) if micro_batches < 1 else operators.scale(micro_batches)
