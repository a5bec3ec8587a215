"""Splitting of a step into each FSDP unit's forward and backward passes, with their all-gathers and reductions."""

from __future__ import annotations

from abc import abstractmethod
from dataclasses import dataclass, field
from typing import ClassVar, TypeAlias

from simdist._src.clock.communication.descriptors import CollectiveOp, ComputeOp, StepOps, WaveOps
from simdist._src.clock.timing.compute.roofline import PASSES
from simdist._src.clock.timing.graph.tasks import GraphBuilder, StepGraph, parallel_stream
from simdist._src.clock.timing.overlap.policy import Overlap
from simdist._src.worker.program.transfer_labels import BLOCKED_PASSES

#: Display name of encode and decode tasks, which run as early as possible and delay concurrent passes.
COMPRESSION_STREAM = "compression"


@dataclass
class RecordedPass:
    """One FSDP unit's forward or backward pass, as indices of the step's waves (sets of operations issued together).

    Attributes:
        gathers: the waves that gather the unit's parameters before the pass.
        compute: the wave of the pass itself, or None if the recording ends before it.
        forward: whether this is a forward pass.
        reductions: the waves that reduce the unit's gradients after the pass, in order.
        blocking: the waves of tensor- and expert-parallel operations, which run in order and end the pass.
    """

    gathers: list[int]
    compute: int | None
    forward: bool = False
    reductions: list[int] = field(default_factory=list)
    blocking: list[int] = field(default_factory=list)


@dataclass
class BarrierWave:
    """Operations outside the forward and backward passes, such as the optimizer update, which act as a barrier.

    ``wave`` is their index among the step's sets of operations issued together.
    """

    wave: int


StepSection: TypeAlias = "list[RecordedPass] | BarrierWave"


class PassOverlap(Overlap):
    """Base class for policies that overlap communication only with forward and backward passes.

    The rest of the step, such as the optimizer update, runs sequentially.
    """

    suits_scripts: ClassVar[bool] = False

    def graph(self, step: StepOps) -> StepGraph:
        builder = GraphBuilder(step)
        before: tuple[int, ...] = ()
        for section in split_into_passes(step):
            if isinstance(section, BarrierWave):
                before = builder.add([section.wave], before, parallel_stream) or before
            else:
                before = self.add_passes(builder, section, before)
        return builder.graph()

    def needs_timeless(self, timeless: bool) -> str | None:
        """Return an error message if training depends on message arrival order (``timeless`` is false), else None."""
        if timeless:
            return None
        return (
            f"got {self.policy!r} with a schedule whose results depend on the order in which messages arrive; "
            "expected 'none'"
        )

    @abstractmethod
    def add_passes(self, builder: GraphBuilder, passes: list[RecordedPass], before: tuple[int, ...]) -> tuple[int, ...]:
        """Add tasks for consecutive forward and backward passes that start after the tasks ``before``.

        Returns the indices of the tasks that later work must wait for.
        """


def split_into_passes(step: StepOps) -> list[StepSection]:
    """Split a step, in order, into lists of consecutive forward and backward passes and the operations in between."""
    result: list[StepSection] = []
    gathers: list[int] = []
    for number, wave in enumerate(step):
        kind = _classify_wave(wave)
        current = result[-1] if result and isinstance(result[-1], list) else None
        if kind == "gather":
            gathers.append(number)
        elif kind == "pass":
            forward = all(isinstance(op, ComputeOp) and op.purpose == "forward" for op in wave)
            if current is None or (forward and not current[-1].forward):
                # FSDP2 and DDP start a micro-batch only after the previous one has finished completely.
                current = []
                result.append(current)
            current.append(RecordedPass(gathers, number, forward))
            gathers = []
        elif kind == "blocking" and current is not None:
            current[-1].blocking.append(number)
        elif kind == "reduction" and current is not None and not gathers:
            current[-1].reductions.append(number)
        else:
            result.extend(BarrierWave(gather) for gather in gathers)
            gathers = []
            result.append(BarrierWave(number))
    if gathers:  # paced runs pass partial steps, which may end after a gather
        last = result[-1] if result and isinstance(result[-1], list) else None
        if last is None:
            result.append([RecordedPass(gathers, None)])
        else:
            last.append(RecordedPass(gathers, None))
    return result


def _classify_wave(wave: WaveOps) -> str:
    if not wave:
        return "nothing"
    if all(isinstance(op, CollectiveOp) and op.purpose == "param_gather" for op in wave):
        return "gather"
    if all(isinstance(op, ComputeOp) and op.purpose in PASSES for op in wave):
        return "pass"
    if all(isinstance(op, (CollectiveOp, ComputeOp)) and op.purpose == "grad_reduce" for op in wave):
        return "reduction"
    if all(isinstance(op, (CollectiveOp, ComputeOp)) and op.purpose in BLOCKED_PASSES for op in wave):
        return "blocking"
    return "rest"
