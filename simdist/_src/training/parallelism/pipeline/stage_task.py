"""One pipeline stage, presented as a task so that sharding, optimizers and schedules treat it as a whole model."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from torch import Tensor

from simdist._src.models.stages import Stage
from simdist._src.models.workload import ParamSpec, Task, Unit
from simdist._src.worker.program.forward_segment import ForwardSegment


@dataclass(eq=False)
class SplitModel:
    """What the stages of a model share.

    Attributes:
        whole: The unsplit model, which is evaluated and saved.
        stages: The stages in forward order.
    """

    whole: Task
    stages: list[StageTask] = field(default_factory=list)
    _initial: dict[str, Tensor] = field(default_factory=dict)

    def take_initial(self, names: Sequence[str]) -> dict[str, Tensor]:
        """Return some of the initial parameters. One initialization of the whole model serves each stage once."""
        if not all(name in self._initial for name in names):
            self._initial = self.whole.initial()
        return {name: self._initial.pop(name) for name in names}

    def release_initial(self) -> None:
        """Free the initial parameters of the stages that other processes train."""
        self._initial = {}


@dataclass(eq=False)
class StageTask(Task):
    """The parameters, costs and computation of one stage.

    A trained parameter that several stages use, such as a tied embedding, is stored and updated by the first of them
    (see :mod:`simdist._src.training.parallelism.pipeline.tied_weights`).

    Attributes:
        model: The stage's computation.
        index: Position in the pipeline, from 0.
        segments: For each of :attr:`stretches`, the indices of the whole model's forward segments that it covers.
        in_flight: Maximum number of micro-batches between their forward and backward passes.
        borrowed: The tied parameters of earlier stages, each with the stage that stores it.
        lent: The stage's own tied parameters, each with a later stage that uses it.
        differentiated: Whether the stage has a backward pass, because it or an earlier stage trains a parameter.
    """

    split: SplitModel = field(repr=False)
    model: Stage
    index: int
    units: tuple[Unit, ...] = field(repr=False)
    stretches: tuple[ForwardSegment, ...] = field(default=(), repr=False)
    segments: tuple[range, ...] = ()
    in_flight: int = 1
    borrowed: Mapping[ParamSpec, int] = field(default_factory=dict)
    lent: Sequence[tuple[ParamSpec, int]] = ()
    differentiated: bool = True

    def __post_init__(self) -> None:
        whole = self.split.whole
        self.samples_per_step = whole.samples_per_step
        self.unit = whole.unit
        self.skips = whole.skips
        self.examples = whole.examples
        self.data_shards = whole.data_shards
        self.tensor_split = whole.tensor_split
        self.scale_costs = whole.scale_costs
        self.expert_split = whole.expert_split
        self.label_counter = whole.label_counter

    @property
    def is_last(self) -> bool:
        return self.index == len(self.split.stages) - 1

    @property
    def previous(self) -> StageTask | None:
        """The stage before this one, or None for the first."""
        return self.split.stages[self.index - 1] if self.index else None

    def initial(self) -> dict[str, Tensor]:
        return self.split.take_initial([param.name for unit in self.units for param in unit.params])

    def buffers(self) -> dict[str, Tensor]:
        return {name: x for name, x in self.split.whole.buffers().items() if name in self.model.buffers}

    def constants(self) -> dict[str, Tensor]:
        return {name: x for name, x in self.split.whole.constants().items() if name in self.model.buffers}

    def batch(self, slot: int, step: int) -> Any:
        return self.split.whole.batch(slot, step)

    def loss(self, params: dict[str, Tensor], batch: Any) -> Tensor:
        """Return the whole model's loss, given the parameters of all stages."""
        return self.split.whole.loss(params, batch)
