"""A plan's memory: what one worker needs at the fullest moment of a step, and whether its device has it.

What a worker holds between steps is its program's own meta state (:meth:`Program.held`); what comes and goes
in a step is :class:`simdist.parallelism.memory_model.Residence`'s matter. A GPU's caching allocator *reserves* more than is
in use: it has a pool for each stream, and what one pool has is of no use to another. FSDP2 gathers and reduces on
streams of their own, so that their buffers come on top of the fullest moment of the passes.

The *working format* is ``precision.param_dtype``, or where that is not given the format in which parameters arrive
(``wire.params``: 2 bytes a number for bf16), as with FSDP2's mixed precision; where that is no format for numbers but a
code, the run's own.

Not counted: what the allocator loses between blocks that are in use, workspace of kernels, what NCCL and the driver
take.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, get_args

import torch

from simdist.codecs import Cast, codec_named
from simdist.communication.descriptors import CollectiveOp, StepOps
from simdist.compat.plan_fields import summarize_memory
from simdist.compute_types import Checkpointing
from simdist.parallelism.memory_model import Moment, Residence, Widths
from simdist.scenario import torch_dtype
from simdist.timing.compute.model import OPTIMIZER

if TYPE_CHECKING:
    from simdist.parallelism import Layout
    from simdist.scenario import Scenario
    from simdist.workloads.workload import Task

#: what a moment's parts are called
AT_PEAK = {
    "parameters": "gathered parameters",
    "buffers": "buffers of gathers",
    "unreduced": "gradients and buffers",
    "reduced": "reduced gradients",
    "activations": "activations",
    "working": "working tensors",
}
#: published runs of FSDP2 reserved up to this much more than is reckoned here (pytorch/torchtitan#165: 28.9 GiB)
SPARE = 1.16
WAYS: tuple[Checkpointing, ...] = get_args(Checkpointing)


@dataclass(frozen=True)
class PeakMemory:
    """Bytes of one worker.

    Attributes:
        held: between steps, by what they are.
        moments: of a step, by what is kept of activations: those ways that the module can run.
        chosen: which of these ways the run takes.
        device: what there is; None: not known.
        known: whether the workload says what its activations take; they count as nothing where it does not.
    """

    held: Mapping[str, float]
    moments: Mapping[Checkpointing, Sequence[Moment]]
    chosen: Checkpointing
    device: float | None
    known: bool = True

    def peak(self, way: Checkpointing | None = None) -> Moment:
        """Return the fullest moment of a step."""
        return max(self.moments[way or self.chosen], key=lambda moment: moment.total)

    def in_use(self, way: Checkpointing | None = None) -> float:
        """Return what is there at the fullest moment."""
        return sum(self.held.values()) + self.peak(way).total

    def reserved(self, way: Checkpointing | None = None) -> float:
        """Return what the allocator takes from the device: the most of each stream's pool."""
        moments = self.moments[way or self.chosen]
        pools = zip(*(moment.pools for moment in moments), strict=True)
        return sum(self.held.values()) + sum(float(max(pool)) for pool in pools)

    @property
    def verdict(self) -> str:
        """Whether it fits the device, and with how much activation checkpointing."""
        if self.device is None:
            return "size of the device's memory not known"
        unknown = "" if self.known else " without activations, which are not known"
        if SPARE * self.reserved() <= self.device:
            return f"fits{unknown}"
        if self.reserved() <= self.device:
            return f"fits with little to spare{unknown}"
        more = [way for way in WAYS[WAYS.index(self.chosen) + 1 :] if way in self.moments]
        way = next((way for way in more if self.known and SPARE * self.reserved(way) <= self.device), None)
        if way is not None:
            return f"fits with activation_checkpointing: {way}"
        return f"too tight{unknown}" if self.in_use() <= self.device else "does not fit"

    def to_dict(self) -> dict[str, Any]:
        """Return every part, the sums and the verdict, for ``plan.json``."""
        peak = self.peak()
        return {
            **summarize_memory(sum(self.held.values()), self.moments, self.known),
            **{f"{kind}_bytes": size for kind, size in self.held.items()},
            "peak": {"in": peak.what, "of": peak.unit, **{f"{kind}_bytes": size for kind, size in peak.parts.items()}},
            "activations_known": self.known,
            "in_use_bytes": {way: self.in_use(way) for way in self.moments},
            "reserved_bytes": {way: self.reserved(way) for way in self.moments},
            "device_bytes": self.device,
            "verdict": self.verdict,
        }


def memory_of(
    scenario: Scenario, task: Task, layout: Layout, held: Mapping[str, float], ops: Sequence[StepOps]
) -> PeakMemory:
    """Return the memory of one worker.

    Args:
        layout: how the task is sharded.
        held: bytes between steps.
        ops: descriptors of steps.
    """
    working = working_format(scenario)
    widths = Widths(scenario.torch_dtype.itemsize, working.itemsize, reduced_format(scenario).itemsize)
    moments, known = dict[Checkpointing, Sequence[Moment]](), True
    for way in WAYS:
        footprints = task.footprints(working, way)
        if footprints is None and way != scenario.activation_checkpointing:
            continue
        known = known and footprints is not None
        residence = Residence(
            layout,
            footprints,
            widths,
            ahead=scenario.overlap.gathered_ahead,
            micros=scenario.accumulate,
            reduces_last=scenario.accumulate_sync == "last",
            update=_whole_matrices(ops),
        )
        moments[way] = residence.moments()
    return PeakMemory(dict(held), moments, scenario.activation_checkpointing, scenario.compute.memory_bytes, known)


def working_format(scenario: Scenario) -> torch.dtype:
    """Return the number format that the passes work with (see the head of this file)."""
    if scenario.precision.param_dtype is not None:
        return torch_dtype(scenario.precision.param_dtype)
    return _arriving(scenario, "params")


def reduced_format(scenario: Scenario) -> torch.dtype:
    """Return the number format in which gradients are reduced."""
    if scenario.precision.reduce_dtype is not None:
        return torch_dtype(scenario.precision.reduce_dtype)
    return _arriving(scenario, "grads")


def _arriving(scenario: Scenario, role: str) -> torch.dtype:
    """Return the format of what a codec is for; a code that is no number format stands for the run's own."""
    codec = codec_named(scenario.codecs[role])
    return codec.dtype if isinstance(codec, Cast) else scenario.torch_dtype


def _whole_matrices(ops: Sequence[StepOps]) -> float:
    """Return the bytes of what an update collects at once."""
    waves = (wave for step in ops for wave in step)
    return max(
        (
            sum(float(op.payload_bytes) for op in wave if isinstance(op, CollectiveOp) and op.purpose == OPTIMIZER)
            for wave in waves
        ),
        default=0.0,
    )
