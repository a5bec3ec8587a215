"""What is trained: parameters in FSDP units, batches per worker, a functional loss, and its FLOPs.

A :class:`Workload` is settings; :meth:`Workload.build` reads the data and returns a :class:`Task`, which holds
tensors. The engine knows nothing else of a model.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Iterable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from typing import Any, ClassVar, Literal, NamedTuple, TypeAlias

import torch
from torch import Tensor

from simdist.compat.activations import derive_footprints
from simdist.compat.members import LegacyTask, LegacyUnit
from simdist.compat.signatures import accept_old_arguments, init_unit
from simdist.compute_types import NOTHING_SPARED, Again, Checkpointing, Gradient
from simdist.program.forward_segment import Stretch
from simdist.program.objective import Differentiate, Draw, MicroBatch
from simdist.registry import Registry
from simdist.settings import Settings

Role = Literal["matrix", "embedding", "head", "vector"]

#: gradients in the order in which they are complete, each with the places in a unit's ``params`` that it is of: several
#: where one parameter of the model is held in parts
InOrder: TypeAlias = "tuple[tuple[tuple[int, ...], Gradient], ...]"


@dataclass(frozen=True)
class ParamSpec:
    """One parameter: its name, full shape, and the role that decides which update rule it gets.

    ``matrix`` is a hidden 2-D weight (fan_out x fan_in), or of more dimensions a stack of such (experts); everything
    one-dimensional is a ``vector``.

    Attributes:
        trained: False for a frozen parameter: it is stored and gathered like the others, and has no gradient.
        reached: False where no loss ever reaches it, so that torch's ``grad`` would stay None: it keeps its value.
        always: False where some batches do not reach it.
    """

    name: str
    shape: tuple[int, ...]
    role: Role
    trained: bool = True
    reached: bool = True
    always: bool = True

    @property
    def moves(self) -> bool:
        """Whether training changes the parameter."""
        return self.trained and self.reached


@accept_old_arguments(init_unit)
@dataclass(frozen=True)
class Unit(LegacyUnit):
    """Parameters that FSDP gathers together, and the FLOPs of one worker's batch through them.

    Attributes:
        root: the root unit (embedding, final norm, head), which FSDP2 by default keeps gathered until backward.
        forward_flops: per worker and step; the backward pass is booked as ``backward_flops``.
        calls: how often a forward pass calls it: FSDP2 gathers it for each call. 0: never, though it has parameters.
        differentiated: whether a backward pass goes through it: not where all is frozen up to its end.
        again: what activation checkpointing computes once more.
        gradients: of its trained parameters; empty: when they are complete is not known.
    """

    name: str
    params: tuple[ParamSpec, ...]
    forward_flops: float
    backward_flops: float
    root: bool = False
    calls: int = 1
    differentiated: bool = True
    again: Again = NOTHING_SPARED
    gradients: InOrder = ()


class Footprint(NamedTuple):
    """Bytes of one stretch of a model for one worker's batch, above what was there when it began.

    A stretch begins forward when its input is there, and backward when the gradient of its output has taken the place
    of its output.

    Attributes:
        forward: at the peak of the forward pass.
        kept: after it: what the backward pass needs, and the output.
        held: of that, what a training loop holds until the next step: the model's output.
        backward: at the peak of the backward pass, with the gradients of its parameters.
        gradients: those of its parameters, as they are before they are reduced.
    """

    forward: float
    kept: float
    held: float
    backward: float
    gradients: float


class Task(LegacyTask, ABC):
    """A workload with its data loaded, on one device and in one dtype.

    Attributes:
        units: in forward order, the root unit first; every parameter is in exactly one.
        stretches: what a forward pass runs, in order, the root's own work too; None: each unit in turn, and the
            root's work last.
        data_hash: sha256 of the training data, for ``environment.json``.
        samples_per_step: examples (for text: bytes) in one worker's batch.
        unit: what these are called.
        examples: how many different training examples there are to draw from; None: no end of them.
        validation: fixed batches, the same on every worker, whatever the training batch.
        joins: the loss of several batches joined along dimension 0 is the mean of their losses, whatever the
            parameters, and nothing is drawn on the way: engines may join workers' batches in one pass. Only for what is
            known to be so; a loss that weighs examples (padding), mixes them or sums is none of these.
        vectorises: the loss is safe under ``torch.func.vmap``.
        audited: ``joins`` is a user's word, and engines hold it against separate losses now and then.
        output_dtype: number format in which the model hands its output to the loss; None: as it comes.
        skips: a step may leave a parameter without a gradient, which then sits it out, as torch's optimizers pass over
            a ``grad`` of None.
        notes: lines that a user should read before the run: what was left out, what was assumed.
    """

    units: tuple[Unit, ...]
    stretches: tuple[Stretch, ...] | None = None
    data_hash: str
    samples_per_step: int
    unit: str = "examples"
    examples: int | None = None
    validation: Sequence[Any]
    joins: bool = False
    vectorises: bool = False
    audited: bool = False
    skips: bool = False
    output_dtype: torch.dtype | None = None
    notes: tuple[str, ...] = ()

    @property
    def counted(self) -> tuple[int, str]:
        """How much one worker's batch holds in the unit of its throughput: ``(4096, "tokens")``."""
        return self.samples_per_step, self.unit

    @abstractmethod
    def initial(self) -> dict[str, Tensor]:
        """Return the initial full parameters, the frozen ones too, the same on every call."""

    def buffers(self) -> dict[str, Tensor]:
        """Return the buffers that training changes (batch norm's), as every worker starts with them."""
        return {}

    def constants(self) -> dict[str, Tensor]:
        """Return the model's other buffers, which training does not change; DDP sends them, too."""
        return {}

    @abstractmethod
    def batch(self, slot: int, step: int) -> Any:
        """Return the examples of a slot in a step: tensors of equal shapes for all slots.

        A slot is a worker, or with ``accumulate`` one of its micro-batches (see
        :class:`simdist.program.objective.Draw`). What is drawn depends on the place of each example among all of the
        step: slot 1 of batches of 4 has the examples 4 to 7, as slots 2 and 3 of batches of 2 together.
        """

    @abstractmethod
    def loss(self, params: dict[str, Tensor], batch: Any) -> Tensor:
        """Return the mean loss of a batch, a scalar; functional and differentiable.

        It computes in the number format of the parameters it is given.
        """

    def forward(
        self, params: dict[str, Tensor], buffers: dict[str, Tensor], micro: MicroBatch
    ) -> tuple[Tensor, dict[str, Tensor]]:
        """Return the training loss of a micro-batch and the buffers after it; nothing that is given changes."""
        return self.loss(params, micro.data), buffers

    @property
    def differentiate(self) -> Differentiate | None:
        """A pass that differentiates itself (:data:`Differentiate`); None: engines differentiate :meth:`forward`."""
        return None

    def footprints(self, dtype: torch.dtype, checkpointing: Checkpointing) -> Sequence[Footprint] | None:
        """Return the memory of each of the :attr:`stretches`, for plans; None: not known.

        Args:
            dtype: in which the passes work.
            checkpointing: what every unit but the root keeps for its backward pass.
        """
        return derive_footprints(self.units, dtype.itemsize, checkpointing != "none")

    def around(self, draw: Draw) -> AbstractContextManager[object]:
        """Return the context of a forward and backward pass: where models draw random numbers, keyed by ``draw``."""
        return nullcontext()

    def judge(self, params: dict[str, Tensor], buffers: dict[str, Tensor], batch: Any) -> Tensor:
        """Return the validation loss of a batch, a scalar."""
        return self.loss(params, batch)


class Size(NamedTuple):
    """What a model will be, as its settings tell before it is built; zeros where they do not.

    Attributes:
        tensors: its parameters.
        parameters: numbers in all of them.
        batch: numbers that the passes of one worker's batch hold at the same time, at least.
    """

    tensors: int = 0
    parameters: int = 0
    batch: int = 0

    @classmethod
    def of(cls, specs: Iterable[ParamSpec], times: int = 1) -> Size:
        """Return the size of so many times these parameters."""
        sizes = [math.prod(spec.shape) for spec in specs]
        return cls(times * len(sizes), times * sum(sizes))


class Workload(Settings, ABC):
    """Settings of a model, its data and its loss."""

    name: str
    #: unit of the loss, for axis labels
    loss_unit: ClassVar[str] = "loss"

    def size(self) -> Size:
        """Return how large the model will be: what is absurd or does not fit is refused by that before the build."""
        return Size()

    @abstractmethod
    def build(self, seed: int, dtype: torch.dtype, device: torch.device) -> Task:
        """Load the data and return the task.

        A plan asks for the device ``meta``: it wants units and :meth:`Task.initial` there, and no data.

        Raises:
            InputError: for missing, empty or too short data.
        """


workloads: Registry[type[Workload]] = Registry("workload")
