"""Workload interface: parameters grouped into FSDP units, per-worker batches, a functional loss and FLOP counts.

A :class:`Workload` holds settings. :meth:`Workload.build` loads the data and returns a :class:`Task`, which holds the
tensors. The engines that execute the emulated workers access a model only through this interface.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple, TypeAlias

import torch
from torch import Tensor, nn

from simdist._src.base.compute_types import (
    FULL_RECOMPUTE,
    Checkpointing,
    GradientReadiness,
    MatmulDtype,
    PassOperators,
    RecomputeFractions,
)
from simdist._src.base.errors import InputError
from simdist._src.base.settings import Settings
from simdist._src.base.settings.registry import Registry
from simdist._src.models.compilation import configure_compiler, select_kernel
from simdist._src.models.expert_split import ExpertSplit
from simdist._src.models.paging import Pager, make_placeholder
from simdist._src.models.residual_stream import ResidualStream
from simdist._src.models.stages import Layer, LayerStage, Stage
from simdist._src.models.tensor_split import TensorSplit
from simdist._src.models.wide_losses import widen_losses
from simdist._src.worker.program.forward_segment import CostScales, ForwardSegment
from simdist._src.worker.program.objective import ForwardBackwardFn, MicroBatch, RngKey, StackedLossFn
from simdist._src.worker.program.placement import UNSPLIT, Placement
from simdist._src.worker.program.weight_layout import Role as Role
from simdist._src.worker.program.weight_layout import WeightLayout, is_stack

if TYPE_CHECKING:
    from simdist._src.models.data.index_sampler import IndexSampler
    from simdist._src.models.data.shards import DataShards
    from simdist._src.models.label_counts import LabelCounter
    from simdist._src.models.partition import Partition

#: The (sum, count) of each validation metric. The reported value is the quotient of their totals.
Scores: TypeAlias = "dict[str, tuple[float, float]]"

#: Gradients in the order in which they become ready. Each is paired with its indices into the unit's ``params``; there
#: are several indices if a model parameter is split into parts.
InOrder: TypeAlias = "tuple[tuple[tuple[int, ...], GradientReadiness], ...]"


@dataclass(frozen=True)
class ParamSpec:
    """Name, unsharded shape and role of one parameter.

    The role selects the optimizer for the parameter. A ``matrix`` is a hidden 2-D weight or a stack of such weights
    (experts), so give a convolution's kernel flattened. Every one-dimensional parameter is a ``vector``.

    Attributes:
        trained: False for a frozen parameter (``requires_grad=False``), which is still stored and all-gathered.
        reached: False if the loss never depends on the parameter, so that its ``grad`` stays None.
        always: False if some batches produce no gradient for the parameter.
        _placement: How tensor and expert parallelism divide the parameter. ``shape`` is then that of one part.
        inputs_first: Whether a matrix is inputs x outputs and not outputs x inputs, or None if that is unknown.
    """

    name: str
    shape: tuple[int, ...]
    role: Role
    trained: bool = True
    reached: bool = True
    always: bool = True
    _placement: Placement = field(default=UNSPLIT, repr=False)
    inputs_first: bool | None = False

    @property
    def placement(self) -> Placement:
        """How tensor and expert parallelism split the parameter: the numbers of parts and the sliced dimension."""
        return self._placement

    @property
    def layout(self) -> WeightLayout:
        """The parameter's role, and how its dimensions make up matrices."""
        return WeightLayout(self.role, is_stack(self.shape, self.role), self.inputs_first)

    @property
    def moves(self) -> bool:
        """Whether training updates the parameter, that is, it is not frozen and the loss depends on it."""
        return self.trained and self.reached


@dataclass(frozen=True)
class Unit:
    """An FSDP unit: parameters that are all-gathered together, with the FLOPs for one worker's batch.

    Attributes:
        params: The name, unsharded shape and role of each parameter.
        root: Whether this is the root unit (embedding, final norm, head), which FSDP2 by default keeps gathered until
            the backward pass.
        forward_flops: FLOPs of the forward pass, per worker and micro-batch.
        backward_flops: FLOPs of the backward pass, per worker and micro-batch.
        calls: Number of calls per forward pass; FSDP2 gathers the unit for each call. 0 for an unused unit.
        differentiated: Whether backward runs through the unit. False if this unit and all earlier units are frozen.
        again: The fraction of the forward FLOPs that each activation checkpointing mode recomputes.
        gradients: When each gradient becomes ready during backward, as (indices into ``params``, ``GradientReadiness``)
            pairs; empty if unknown. A weight that is split into several ``params``, such as QKV, has several indices.
        _operators: FLOP, element and kernel counts of the matmuls and attention in (forward, backward). None if they
            are unknown or the unit is not called exactly once.
    """

    name: str
    params: tuple[ParamSpec, ...]
    forward_flops: float
    backward_flops: float
    root: bool = False
    calls: int = 1
    differentiated: bool = True
    again: RecomputeFractions = FULL_RECOMPUTE
    gradients: InOrder = ()
    _operators: tuple[PassOperators | None, PassOperators | None] = field(default=(None, None), repr=False)

    @property
    def operators(self) -> tuple[PassOperators | None, PassOperators | None]:
        """The FLOP, element and kernel counts of this FSDP unit's (forward, backward) passes; None where unknown."""
        return self._operators


class Footprint(NamedTuple):
    """Activation memory, in bytes per worker, of the forward and backward pass of one model part, such as a layer.

    Each value is relative to the memory in use when the part's pass starts. For forward, that baseline includes the
    input. For backward, it includes the output's gradient, but no longer the output itself.

    Attributes:
        forward: Peak during the forward pass.
        kept: Memory still in use after the forward pass: the tensors saved for backward, and the output.
        held: The part of ``kept`` that a training loop holds until the next step, namely the model's output.
        backward: Peak during the backward pass, including parameter gradients.
        gradients: Bytes of the parameter gradients before reduction.
    """

    forward: float
    kept: float
    held: float
    backward: float
    gradients: float


class Task(ABC):
    """A model and its loaded data in functional form: initial parameters, batches and ``loss(params, batch)``.

    Attributes:
        units: The FSDP units in forward order, root first. Every parameter belongs to exactly one.
        stretches: The segments of the forward pass in execution order. Each stays within one FSDP unit. None means one
            segment per unit. The root unit, which holds the output head, then runs last.
        data_hash: SHA-256 of the training data, recorded in ``environment.json``.
        samples_per_step: Number of examples (for text, bytes or tokens) in one worker's batch.
        unit: What ``samples_per_step`` counts, such as ``tokens``.
        examples: Number of distinct training examples, or None if unlimited.
        sampler: The order in which :meth:`batch` reads a finite dataset, which a run sets up; None if it is unknown.
        validation: Fixed validation batches, identical on all workers and independent of the training batch size.
        joins: Whether several emulated workers' batches may be concatenated along dimension 0 into one pass. The loss
            of the concatenation must equal the mean of the separate losses for all parameter values, and the model must
            not draw random numbers. Losses that weight examples (padding), mix them or sum over them do not qualify.
        vectorises: Whether the loss is safe under ``torch.func.vmap``.
        audited: Whether to verify ``joins`` periodically against per-worker losses. True if the user enabled ``joins``.
        output_dtype: The dtype to which the model's output is cast before the loss, or None for no cast.
        widens_loss: Whether all of the loss should run in float32 although the model runs in 16 bits.
        casts_unit_inputs: Whether mixed precision casts the floating-point inputs of every unit, as FSDP2 does.
        skips: Whether a step may leave a parameter without a gradient. The parameter is then not updated, as with
            ``grad=None`` in ``torch.optim``.
        notes: Messages shown to the user before the run, such as skipped files and assumptions.
        data_shards: The disjoint parts of the training data, or None if all workers sample from all the data or no data
            is loaded. Training loops use :meth:`shard_sizes` and :meth:`shard_batch`.
        metrics: Names of the validation metrics that :meth:`score` returns, starting with ``loss``. If empty,
            validation only averages the per-batch losses, which :meth:`judge` computes.
        pools_validation: Whether :meth:`score` needs all validation batches in one call.
        validates_safely: Whether validation can be trusted not to raise. If False, a step that evaluates does not
            update the state in place, so that the old state can still be saved after an error.
        scale_costs: Maps a batch to factors on each unit's (forward, backward) FLOPs; None if batch shapes are fixed.
        saves_adapter_only: Whether training changes only an adapter, such as LoRA. :meth:`save_config` then writes the
            adapter's weights too, and no full state dict is saved.
        differs_from_plan: Whether batch shapes are known to differ from those in ``simdist plan``'s cost estimates.
        tensor_split: The collectives that tensor parallelism adds on this rank, or None without tensor parallelism.
        expert_split: Like ``tensor_split``, for expert parallelism.
        label_counter: Counts a micro-batch's labels to weight its loss within a step, or is None for equal weights.
        streaming_obstacle: Why workers must gather the whole model, or None if passes can use :meth:`page_params`.
        keeps_initial: Whether :meth:`initial` must still work once training has begun.
        shares_module: Whether all passes in a process use one module, so that they cannot take turns.
        draws_initial: Whether :meth:`read_initial` draws each parameter from the seed alone, and keeps none.
    """

    units: tuple[Unit, ...]
    stretches: tuple[ForwardSegment, ...] | None = None
    data_hash: str
    samples_per_step: int
    unit: str = "examples"
    examples: int | None = None
    sampler: IndexSampler | None = None
    validation: Sequence[Any]
    joins: bool = False
    vectorises: bool = False
    audited: bool = False
    _is_compiling = False
    #: Whether :meth:`loss` is compiled whole. A model with repeated blocks compiles one block, which is quicker.
    _compiles_loss = True
    skips: bool = False
    output_dtype: torch.dtype | None = None
    widens_loss: bool = False
    casts_unit_inputs: bool = True
    notes: tuple[str, ...] = ()
    data_shards: DataShards | None = None
    tensor_split: TensorSplit | None = None
    expert_split: ExpertSplit | None = None
    label_counter: LabelCounter | None = None
    streaming_obstacle: str | None = "the workload has its own Task class"
    keeps_initial: bool = True
    shares_module: bool = False
    draws_initial: bool = False
    metrics: tuple[str, ...] = ()
    pools_validation: bool = False
    validates_safely: bool = False
    differs_from_plan: bool = False
    saves_adapter_only: bool = False
    scale_costs: Callable[[Any], CostScales] | None = None

    @property
    def counted(self) -> tuple[int, str]:
        """Size of one worker's batch in the unit used for throughput, such as ``(4096, "tokens")``."""
        return self.samples_per_step, self.unit

    @abstractmethod
    def initial(self) -> dict[str, Tensor]:
        """Return the initial unsharded parameters, including frozen ones. Every call must return the same values."""

    def read_initial(self, spec: ParamSpec) -> Tensor:
        """Return one parameter of :meth:`initial`, which must not be modified."""
        return self.initial()[spec.name]

    def list_classes(self) -> set[type]:
        """Return the classes that compute the loss, whose libraries must have the same version on every node."""
        return {type(self)}

    @contextmanager
    def page_params(
        self,
        fetch: Callable[[str], Tensor],
        collect: Callable[[str, Tensor], None],
        dtype: torch.dtype,
        device: torch.device,
    ) -> Iterator[tuple[Pager, dict[str, Tensor]]]:
        """Yield a :class:`Pager` with the given callbacks, and the ``params`` with which a pass loads from it."""
        specs = (spec for unit in self.units for spec in unit.params)
        params: dict[str, Tensor] = {
            spec.name: nn.Parameter(make_placeholder(spec.shape, dtype, device), spec.trained) for spec in specs
        }
        pager = Pager(fetch, collect)
        with pager.manage(params):
            yield pager, params

    @contextmanager
    def provide_initial(self, dtype: torch.dtype) -> Iterator[dict[str, Tensor]]:
        """Yield the initial parameters in ``dtype``, which are loaded one FSDP unit at a time if the task allows it."""
        if self.streaming_obstacle:
            yield {name: x.to(dtype) for name, x in self.initial().items()}
            return
        owners = {spec.name: (spec, unit) for unit in self.units for spec in unit.params}

        def fetch(name: str) -> Tensor:
            spec, unit = owners[name]
            pager.retain({other.name for other in unit.params})
            return self.read_initial(spec).to(dtype)

        device = self.read_initial(self.units[-1].params[-1]).device
        with self.page_params(fetch, lambda name, grad: None, dtype, device) as (pager, params):
            yield params

    def trace_dtypes(self, dtype: torch.dtype) -> None:  # noqa: B027 (most tasks compute in one dtype)
        """Set the ``dtypes`` of :attr:`stretches` to those in which the matmuls run if the parameters are ``dtype``."""

    def list_matmul_dtypes(self) -> set[MatmulDtype]:
        """Return the dtypes other than the parameters' in which matmuls run, as under ``torch.autocast``."""
        return {share.dtype for segment in self.stretches or () for share in segment.dtypes} - {""}

    def buffers(self) -> dict[str, Tensor]:
        """Return the initial values of the buffers that training updates, such as batch norm statistics."""
        return {}

    def constants(self) -> dict[str, Tensor]:
        """Return by name the model's buffers that training never updates, which DDP nevertheless broadcasts."""
        return {}

    @abstractmethod
    def batch(self, slot: int, step: int) -> Any:
        """Return micro-batch number ``slot``, counted across all workers, of training step ``step``.

        Examples depend only on their position in the step's global batch: slot 1 with batch size 4 gets examples 4 to
        7. If batch shapes vary, :attr:`scale_costs` must be set to adjust the FLOP counts for each batch.
        """

    def split_data(self, partition: Partition, count: int) -> DataShards:
        """Split the training data into ``count`` disjoint shards by the method ``partition``, such as by label.

        Raises InputError if the data cannot be split in this way. The base implementation always raises.
        """
        raise InputError(f"workload.partition: got {partition.name} for data that cannot be divided; expected null")

    def shard_sizes(self, default_count: int) -> tuple[int, ...]:
        """Return the number of examples in each shard of the training data.

        Unsharded data counts as ``default_count`` shards. Each then has the size of the whole dataset (1 if unknown).
        """
        return (self.examples or 1,) * default_count if self.data_shards is None else self.data_shards.sizes

    def shard_batch(self, data_shard: int, slot: int, step: int) -> Any:
        """Sample a micro-batch from dataset shard number ``data_shard``, or from all data if the dataset is unsharded.

        The training step number ``step`` and the micro-batch's index across all workers, ``slot``, seed the sampling.
        To train on a chosen shard, pass ``data_shard`` to ``Replica.train`` or ``Job.objective``.
        """
        return self.batch(slot, step) if self.data_shards is None else self.data_shards.sample(data_shard, slot, step)

    def worker_batch(self, slot: int, slots_per_worker: int, step: int, data_shard: int | None = None) -> Any:
        """Return micro-batch number ``slot``, counted across all workers, of training step ``step``.

        ``data_shard`` selects the dataset shard to sample. None uses the data of worker ``slot // slots_per_worker``.
        """
        if data_shard is not None:
            return self.shard_batch(data_shard, slot, step)
        if self.data_shards is None:
            return self.batch(slot, step)
        return self.data_shards.sample_own(slot, slots_per_worker, step)

    @abstractmethod
    def loss(self, params: dict[str, Tensor], batch: Any) -> Tensor:
        """Return the batch's mean loss as a differentiable scalar, in :attr:`output_dtype` if set; no side effects."""

    def forward(
        self, params: dict[str, Tensor], buffers: dict[str, Tensor], micro: MicroBatch
    ) -> tuple[Tensor, dict[str, Tensor]]:
        """Return the training loss of a micro-batch and the updated buffers, without modifying the arguments."""
        with self._widen_losses():
            if self._is_compiling and self._compiles_loss:
                return select_kernel(type(self).loss, True)(self, params, micro.data), buffers
            return self.loss(params, micro.data), buffers

    @contextmanager
    def compiling(self) -> Iterator[None]:
        """Run the training passes inside this context with ``torch.compile``."""
        self._is_compiling = True
        try:
            with configure_compiler():
                yield
        finally:
            self._is_compiling = False

    def _widen_losses(self) -> AbstractContextManager[None]:
        return widen_losses() if self.widens_loss else nullcontext()

    @property
    def differentiate(self) -> ForwardBackwardFn | None:
        """A custom function that runs a micro-batch's forward and backward pass, or None (default) to use autograd."""
        return None

    def differentiate_with_graph(self, loss: Tensor, params: dict[str, Tensor]) -> dict[str, Tensor]:
        """Return the gradients of ``loss`` by parameter name, computed with ``create_graph=True``; omit unused ones."""
        leaves = {name: x for name, x in params.items() if x.requires_grad}
        grads = torch.autograd.grad(loss, list(leaves.values()), create_graph=True, allow_unused=True)
        return {name: x for name, x in zip(leaves, grads, strict=True) if x is not None}

    def evaluate_batch(self, params: dict[str, Tensor], buffers: dict[str, Tensor], batch: Any) -> Tensor:
        """Return the loss of a training batch in evaluation mode."""
        return self.judge(params, buffers, batch)

    def make_stacked_loss(self, dtype: torch.dtype | None) -> StackedLossFn | None:
        """Return a faster alternative to ``vmap`` of the loss over workers, or None if the model has none.

        The function maps ``(params, batch)`` with a leading worker dimension to losses of shape [workers]. It is used
        only if :attr:`vectorises` is set. ``dtype`` is the dtype of ``params``, or None for the run's dtype.
        """
        return None

    def list_layers(self) -> Sequence[Layer] | None:
        """Return the model and loss as a sequence of layers for pipeline parallelism, or None if it is not sequential.

        Each layer passes one tensor to the next. Return one layer per segment of the forward pass, such as the
        embedding, a block or the head. :attr:`stretches` lists the segments; by default, each FSDP unit is one segment.
        """
        return None

    def describe_residual_stream(self) -> ResidualStream | None:
        """Return which parameters read, write or normalize a decoder's residual stream, or None for other models."""
        return None

    def split_stages(self, starts: Sequence[int]) -> Sequence[Stage]:
        """Split the model into pipeline stages, by default by cutting the chain of layers from :meth:`list_layers`.

        ``starts`` has, for each stage after the first, the index of its first layer, which must begin an FSDP unit.
        Raises InputError if the model cannot be split there.
        """
        layers = find_own_layers(self)
        if layers is None:
            raise InputError(
                f"mesh.stages: got {len(starts) + 1} for a model that cannot be split; expected 1, or that "
                f"{type(self).__name__} implements list_layers() or split_stages()"
            )
        if self.widens_loss:
            layers = [*layers[:-1], layers[-1]._replace(forward=widen_losses()(layers[-1].forward))]
        return [LayerStage(layers[first:end]) for first, end in zip((0, *starts), (*starts, None), strict=True)]

    def footprints(self, dtype: torch.dtype, checkpointing: Checkpointing) -> Sequence[Footprint] | None:
        """Return the activation bytes of each model part (such as a layer) in forward order, or None if unknown.

        ``dtype`` is the compute dtype, and ``checkpointing`` the activation checkpointing mode of non-root FSDP units.
        """
        return None

    def estimate_activation_bytes(self, dtype: torch.dtype) -> float:
        """Return the peak bytes of the activations with which this task trains one micro-batch in ``dtype``."""
        parts = self.footprints(dtype, "none") or ()
        return sum(part.kept for part in parts) + max((part.backward - part.gradients for part in parts), default=0.0)

    def around(self, draw: RngKey) -> AbstractContextManager[object]:
        """Return a context manager to wrap one forward and backward pass, such as one that seeds the global RNGs.

        ``draw`` holds the pass's step and micro-batch index, from which to derive a seed. The default seeds nothing.
        """
        return self._widen_losses()

    def judge(self, params: dict[str, Tensor], buffers: dict[str, Tensor], batch: Any) -> Tensor:
        """Return the validation loss of a batch as a scalar."""
        with self._widen_losses():
            return self.loss(params, batch)

    def score(self, params: dict[str, Tensor], buffers: dict[str, Tensor], batches: Sequence[Any]) -> Scores:
        """Return the (sum, count) of each validation metric over ``batches``, by name; by default only the loss."""
        return {"loss": (sum(float(self.judge(params, buffers, batch)) for batch in batches), len(batches))}

    def measure_norm_statistics(
        self, params: dict[str, Tensor], buffers: dict[str, Tensor], micro: MicroBatch
    ) -> dict[str, Tensor]:
        """Return the mean and variance vectors that batch norm layers see in a micro-batch, by buffer name."""
        return {}

    def state_dict(self, values: dict[str, Tensor]) -> dict[str, Any]:
        """Convert the trained tensors to a state dict that the original model can load. The default returns ``values``.

        ``values`` holds all unsharded parameters and buffers, named as by :meth:`initial` and :meth:`buffers`.
        """
        return values

    def save_config(self, folder: Path) -> None:  # noqa: B027 (most tasks have no such files)
        """Write to ``folder`` the files needed to load the model besides its state dict, such as a tokenizer."""


def find_own_layers(task: Task) -> Sequence[Layer] | None:
    """Return the task's layers, unless it inherits them and changes the loss, so that they do not describe it."""
    owner = next(cls for cls in type(task).__mro__ if {"loss", "forward", "list_layers"} & vars(cls).keys())
    return task.list_layers() if "list_layers" in vars(owner) else None


class Size(NamedTuple):
    """Model size estimated from the settings before the model is built. Unknown values are 0.

    Attributes:
        tensors: Number of parameter tensors.
        parameters: Total number of parameter elements.
        batch: Lower bound on one worker's peak activation memory, in elements.
    """

    tensors: int = 0
    parameters: int = 0
    batch: int = 0

    @classmethod
    def of(cls, specs: Iterable[ParamSpec], times: int = 1) -> Size:
        """Return the number of tensors and total number of elements in ``times`` copies of the parameters ``specs``."""
        sizes = [math.prod(spec.shape) for spec in specs]
        return cls(times * len(sizes), times * sum(sizes))


class Workload(Settings, ABC):
    """Base class for the settings of a model, its data and its loss, from which :meth:`build` creates a ``Task``."""

    name: str
    #: Unit of the loss, for axis labels.
    loss_unit: ClassVar[str] = "loss"
    #: Whether runs save the final model unless ``checkpoint.save_model`` is set.
    saves_model: ClassVar[bool] = False

    def list_user_functions(self) -> dict[str, str]:
        """Return the user-supplied functions that affect the loss, as ``{setting name: import path}``."""
        return {}

    def hash_inputs(self, seed: int, dtype: torch.dtype) -> dict[str, str]:
        """Return hashes of the ``data`` and of a model's files, by name, without creating a model's weights."""
        return {"data": self.build(seed, dtype, torch.device("cpu")).data_hash}

    def count_unfused_elements(self) -> int:
        """Return how many extra activation elements unfused attention stores for one worker's batch.

        :meth:`size` counts these elements. The GPU memory estimate subtracts them, because GPUs use fused attention.
        """
        return 0

    def size(self) -> Size:
        """Estimate the parameter and activation counts, so that an oversized model is rejected before it is built."""
        return Size()

    @abstractmethod
    def build(self, seed: int, dtype: torch.dtype, device: torch.device) -> Task:
        """Load the data and return the :class:`Task`, which provides initial parameters, batches and the loss.

        To estimate costs without training, ``simdist plan`` passes the ``meta`` device. The task then needs no data,
        only its FSDP units and :meth:`Task.initial`. Raises InputError if the data is missing, empty or too short.
        """

    def build_shapes(self, seed: int, dtype: torch.dtype) -> Task:
        """Return the task on the meta device for ``simdist check``, with its data if that needs no weights."""
        return self.build(seed, dtype, torch.device("meta"))


workloads: Registry[type[Workload]] = Registry("workload", hints="simdist._src.models.presets")
