"""Estimate of one worker's peak memory, and whether it fits on the device.

Memory that persists between steps is measured from the program's state on meta tensors (:meth:`Program.held`).
Transient memory within a step is modeled by :class:`simdist._src.training.parallelism.memory_model.MemoryTracker`. A
GPU's caching allocator *reserves* more than is in use, because each stream has its own pool. FSDP2 runs all-gather and
reduce-scatter on separate streams, so their buffers add to the peak of the forward and backward passes.

The *compute dtype* is ``precision.param_dtype``. If that is unset, it is the dtype in which parameters are gathered
(``wire.params``), as in FSDP2 mixed precision. If ``wire.params`` is not a plain cast, it is the run's ``dtype``.

Allocator fragmentation, kernel workspaces, and memory used by NCCL and the driver are not counted, except for the
communicators that ``overlap.policy: dataflow`` adds.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cache, partial
from math import prod
from typing import Any, TypeAlias, get_args

import torch

from simdist._src.base.compute_types import Checkpointing
from simdist._src.clock.communication.descriptors import CollectiveOp, StepOps
from simdist._src.clock.timing.compute.device_specs import SAFETY_MARGIN as SAFETY_MARGIN
from simdist._src.clock.timing.compute.device_specs import judge_memory
from simdist._src.clock.timing.compute.roofline import OPTIMIZER
from simdist._src.clock.timing.overlap import Dataflow
from simdist._src.models.fused_kernel_memory import fusing_loss
from simdist._src.models.transformers import Transformers
from simdist._src.models.workload import Footprint
from simdist._src.runs.replay.repeated_waves import count_waves
from simdist._src.runs.scenario import Scenario, torch_dtype
from simdist._src.training.parallelism.memory_model import ElementSizes, MemorySnapshot, MemoryTracker
from simdist._src.training.schedules import Job
from simdist._src.worker.codecs import Cast, codec_named
from simdist._src.worker.program import MeshShape
from simdist._src.worker.program.mesh_shape import parse_axis

#: A model's :meth:`Task.footprints`, possibly cached.
FootprintFn: TypeAlias = Callable[[torch.dtype, Checkpointing], Sequence[Footprint] | None]

#: Display labels for the components of peak memory.
PEAK_COMPONENT_LABELS = {
    "parameters": "gathered parameters",
    "buffers": "all-gather buffers",
    "unreduced": "gradients and buffers",
    "reduced": "reduced gradients",
    "activations": "activations",
    "working": "working tensors",
}
CHECKPOINTING_MODES: tuple[Checkpointing, ...] = get_args(Checkpointing)
#: The buffers of one NCCL communicator: 544 to 688 MB on A100s (NVIDIA/nccl#964).
COMMUNICATOR_BYTES = 0.6e9


class SnapshotsByMode(Mapping[Checkpointing, Sequence[MemorySnapshot]]):
    """The memory snapshots of a step under each checkpointing mode, which are computed when they are first read.

    Args:
        measure: returns the model's footprints under a mode, or None if it does not support the mode.
        track: returns the snapshots, given the footprints and whether to leave out repeated micro-batches.
        chosen: the run's own mode, which is always present.
    """

    def __init__(
        self,
        measure: Callable[[Checkpointing], Sequence[Footprint] | None],
        track: Callable[[Sequence[Footprint] | None, bool], Sequence[MemorySnapshot]],
        chosen: Checkpointing,
    ) -> None:
        self._measure = measure
        self._track = track
        self._chosen = chosen
        self._known: dict[tuple[Checkpointing, bool], Sequence[MemorySnapshot]] = {}

    def list_snapshots(self, mode: Checkpointing, skips_repeats: bool) -> Sequence[MemorySnapshot]:
        """Return a mode's snapshots. ``skips_repeats`` omits repeated micro-batches, which cannot raise the peak."""
        if mode not in self:
            raise KeyError(mode)
        if (mode, skips_repeats) not in self._known:
            self._known[mode, skips_repeats] = self._track(self._measure(mode), skips_repeats)
        return self._known[mode, skips_repeats]

    def __getitem__(self, mode: Checkpointing) -> Sequence[MemorySnapshot]:
        return self.list_snapshots(mode, skips_repeats=False)

    def __contains__(self, mode: Any) -> bool:
        return mode == self._chosen or (mode in CHECKPOINTING_MODES and self._measure(mode) is not None)

    def __iter__(self) -> Iterator[Checkpointing]:
        return filter(self.__contains__, CHECKPOINTING_MODES)

    def __len__(self) -> int:
        return sum(1 for _ in self)

    def __reduce__(self) -> tuple[Any, ...]:
        return dict, (dict(self),)


@dataclass(frozen=True)
class PeakMemory:
    """Memory estimate for one worker, in bytes.

    Attributes:
        held: bytes that persist between steps, by category.
        moments: memory snapshots over one step, for each activation checkpointing mode that the model supports.
        chosen: the activation checkpointing mode of the run.
        device: the device's capacity, or None if unknown.
        known: whether the workload reports its activation sizes. If not, activations count as zero.
        offloaded: bytes that the worker keeps in host memory, which are not part of ``held``.
        has_narrow_frozen_weights: whether frozen weights count in fewer bytes than trained ones.
        communicators: bytes of the process groups that overlapped buckets add, which count as reserved.
    """

    held: Mapping[str, float]
    moments: Mapping[Checkpointing, Sequence[MemorySnapshot]]
    chosen: Checkpointing
    device: float | None
    known: bool = True
    offloaded: float = 0.0
    has_narrow_frozen_weights: bool = False
    communicators: float = 0.0

    def peak(self, way: Checkpointing | None = None) -> MemorySnapshot:
        """Return the snapshot with the highest memory use in a step."""
        return max(self._list_distinct(way), key=lambda moment: moment.total)

    def in_use(self, way: Checkpointing | None = None) -> float:
        """Return the bytes allocated at the peak."""
        return sum(self.held.values()) + self.peak(way).total

    def reserved(self, way: Checkpointing | None = None) -> float:
        """Return the bytes of added communicators and of the caching allocator, with the peak of each stream's pool."""
        pools = zip(*(moment.pools for moment in self._list_distinct(way)), strict=True)
        return sum(self.held.values()) + sum(float(max(pool)) for pool in pools) + self.communicators

    def _list_distinct(self, way: Checkpointing | None) -> Sequence[MemorySnapshot]:
        if isinstance(self.moments, SnapshotsByMode):
            return self.moments.list_snapshots(way or self.chosen, skips_repeats=True)
        return self.moments[way or self.chosen]

    def fits(self, way: Checkpointing | None = None) -> bool:
        """Return whether the reserved memory is within the device's, or the device's is unknown."""
        return not self.device or self.reserved(way) <= self.device

    @property
    def verdict(self) -> str:
        """A short statement of whether the run fits on the device, and which activation checkpointing it needs."""
        if self.device is not None and self.known and self.reserved() > self.device:
            for way in CHECKPOINTING_MODES[CHECKPOINTING_MODES.index(self.chosen) + 1 :]:
                if way in self.moments and SAFETY_MARGIN * self.reserved(way) <= self.device:
                    return f"fits with activation_checkpointing: {way}"
        qualifier = "" if self.known else " without activations, which are not known"
        return judge_memory(self.in_use(), self.reserved(), self.device, qualifier)

    def to_dict(self) -> dict[str, Any]:
        """Return the components, totals and verdict for ``plan.json``."""
        peak = self.peak()
        moments = {way: self._list_distinct(way) for way in self.moments}
        return {
            **summarize_memory(sum(self.held.values()), moments, self.known),
            **{f"{kind}_bytes": size for kind, size in self.held.items()},
            "peak": {"in": peak.what, "of": peak.unit, **{f"{kind}_bytes": size for kind, size in peak.parts.items()}},
            "activations_known": self.known,
            "in_use_bytes": {way: self.in_use(way) for way in self.moments},
            "reserved_bytes": {way: self.reserved(way) for way in self.moments},
            "device_bytes": self.device,
            **({"host_bytes": self.offloaded} if self.offloaded else {}),
            **({"communicators_bytes": self.communicators} if self.communicators else {}),
            "verdict": self.verdict,
        }


def estimate_job_memory(
    scenario: Scenario, measure: FootprintFn, job: Job, held: Sequence[Mapping[str, float]], ops: Sequence[StepOps]
) -> tuple[int, PeakMemory]:
    """Return the pipeline stage whose workers fill the most of their memory, or else 0, and its estimate.

    Args:
        held: bytes that persist between steps, by worker and category.
        ops: the operation descriptors of each step.
    """
    if not job.stages:
        return 0, estimate_memory(scenario, measure, job, max(held, key=lambda x: sum(x.values())), ops)
    mesh = scenario.mesh.shape
    groups = scenario.compute.list_worker_groups()
    shared = cache(measure)
    estimates = []
    for index, first in enumerate(mesh.group("stages", 0)):
        workers = mesh.group("stage_workers", first)
        most = max((held[worker] for worker in workers), key=lambda x: sum(x.values()))
        compute = scenario.compute.model_copy(update={"groups": tuple(groups[worker] for worker in workers if groups)})
        own = scenario.model_copy(update={"compute": compute})
        estimates.append(estimate_memory(own, shared, job.restrict_to_stage(index), most, ops))
    return max(enumerate(estimates), key=lambda entry: entry[1].reserved() / (entry[1].device or 1.0))


def estimate_memory(
    scenario: Scenario, measure: FootprintFn, job: Job, held: Mapping[str, float], ops: Sequence[StepOps]
) -> PeakMemory:
    """Estimate the peak memory of one worker, given its job, which in a pipeline is that of its stage."""
    layout = job.layout()
    working = resolve_compute_dtype(scenario)
    own_size = scenario.torch_dtype.itemsize
    frozen = sum(piece.size for piece in layout.pieces.values() if not piece.trained)
    frozen_size = resolve_frozen_dtype(scenario).itemsize if frozen else own_size
    widths = ElementSizes(own_size, working.itemsize, resolve_reduce_dtype(scenario).itemsize, frozen_size)
    held = dict(held)
    if frozen_size != own_size:
        held["parameters"] -= frozen * (own_size - frozen_size)
    offloaded = held.pop("outer", 0.0) if getattr(scenario.schedule, "offload", False) else 0.0
    footprints = cache(partial(_measure_for, scenario, measure, working))
    chosen = scenario.activation_checkpointing
    ahead = scenario.overlap.gathered_ahead
    reduces_last = scenario.effective_accumulate_sync == "last"
    update = measure_exchange_bytes(ops, scenario.mesh.shape, own_size)
    copies_shards = not (scenario.compute.fused_optimizer and job.rule.elementwise)

    def track(own: Sequence[Footprint] | None, skips_repeats: bool) -> list[MemorySnapshot]:
        if job.stage is not None:  # its tracker follows only two micro-batches
            return track_stage_memory(job, own, widths, ahead, update, copies_shards)
        tracker = MemoryTracker(layout, own, widths, ahead, scenario.accumulate, reduces_last, update, copies_shards)
        return tracker.snapshots(skips_repeats)

    moments = SnapshotsByMode(footprints, track, chosen)
    known = footprints(chosen) is not None
    device = scenario.compute.smallest.memory_bytes
    communicators = COMMUNICATOR_BYTES * count_added_groups(scenario) if scenario.compute.sheet.kernels else 0.0
    return PeakMemory(held, moments, chosen, device, known, offloaded, frozen_size != own_size, communicators)


def count_added_groups(scenario: Scenario) -> int:
    """Return the number of process groups that ``simdist.optim`` creates to send buckets during the backward pass.

    ``auto`` counts as its largest number, so that whether a layout fits does not depend on the link.
    """
    overlap = scenario.overlap
    if not isinstance(overlap, Dataflow) or 1 in (overlap.buckets, scenario.mesh.replicas):
        return 0
    if scenario.schedule.differs or scenario.clip_grad_norm is not None:
        return 0
    between_replicas = min(overlap.communicators or overlap.max_buckets, overlap.max_buckets)
    # Under HSDP, the groups of the shards and of all workers are copied once.
    return between_replicas + (2 if scenario.mesh.shards > 1 else 0)


def _measure_for(
    scenario: Scenario, measure: FootprintFn, dtype: torch.dtype, mode: Checkpointing
) -> Sequence[Footprint] | None:
    """Return the footprints with the loss of the scenario's ``compute.software`` and ``compute.loss_chunks``."""
    with fusing_loss(scenario.compute.fuses_loss):
        footprints = measure(dtype, mode)
    if not footprints or scenario.compute.loss_chunks == 1:
        return footprints
    with fusing_loss(False):
        has_cross_entropy = measure(dtype, mode) != footprints
    *others, last = footprints
    return (*others, _chunk_loss(last, scenario.compute.loss_chunks)) if has_cross_entropy else footprints


def _chunk_loss(head: Footprint, chunks: int) -> Footprint:
    """Return the footprint of a head with a fused loss if only one chunk of its logits and of their gradient exists."""
    logits = head.held
    chunk = logits / chunks
    backward = max(head.backward - logits, head.gradients) + 2 * chunk
    return Footprint(head.forward - logits + chunk, head.kept - logits, 0.0, backward, head.gradients)


def resolve_frozen_dtype(scenario: Scenario) -> torch.dtype:
    """Return the dtype of frozen weights: that of the passes if a Hugging Face checkpoint's is no wider."""
    working = resolve_compute_dtype(scenario)
    if working.itemsize < scenario.torch_dtype.itemsize and isinstance(scenario.workload, Transformers):
        stored = getattr(scenario.workload.load_config(), "dtype", None)
        if isinstance(stored, torch.dtype) and stored.itemsize <= working.itemsize:
            return working
    return scenario.torch_dtype


def resolve_compute_dtype(scenario: Scenario) -> torch.dtype:
    """Return the dtype of the forward and backward passes.

    This is ``precision.param_dtype`` if set, else the dtype that ``wire.params`` casts to, else the run's dtype.
    """
    return _resolve_dtype(scenario, scenario.precision.param_dtype, "params")


def resolve_reduce_dtype(scenario: Scenario) -> torch.dtype:
    """Return the dtype in which gradients are reduced."""
    return _resolve_dtype(scenario, scenario.precision.reduce_dtype, "grads")


def _resolve_dtype(scenario: Scenario, given: str | None, role: str) -> torch.dtype:
    """Return ``given``, or the dtype in which ``role`` (such as "params") is sent; the run's dtype if not a cast."""
    if given is not None:
        return torch_dtype(given)
    codec = codec_named(scenario.codecs[role])
    return codec.dtype if isinstance(codec, Cast) else scenario.torch_dtype


def measure_exchange_bytes(ops: Sequence[StepOps], mesh: MeshShape, item_bytes: int) -> float:
    """Return the most bytes that a worker's methods hold for one wave of the collectives that they have issued.

    These are the optimizer's buffers, all that is gathered from other replicas, and the largest such message after it
    is decoded to elements of ``item_bytes``. :class:`MemoryTracker` has the buffers of FSDP and DDP themselves.
    """

    def measure_buffer(op: CollectiveOp) -> float:
        # An owner holds its chunk of every rank's payload.
        is_uneven = op.op in ("all_to_owners", "owners_to_all")
        return op.payload_bytes * (mesh.size(op.axis) / (op.root + 1) if is_uneven else 1.0)

    peak = 0.0
    for wave, _ in count_waves(ops):
        collectives = [op for op in wave if isinstance(op, CollectiveOp)]
        own = [op for op in collectives if op.purpose == OPTIMIZER]
        crossing = [op for op in collectives if op.purpose != OPTIMIZER and parse_axis(op.axis)[0] == "replicas"]
        received = [op for op in crossing if op.op in ("all_gather", "all_to_all")]
        decoded = max((op.decode.numbers for op in received if op.decode), default=0)
        peak = max(peak, sum(map(measure_buffer, own + received)) + decoded * item_bytes)
    return peak


def summarize_memory(
    held: float, moments: Mapping[Checkpointing, Sequence[MemorySnapshot]], known: bool
) -> dict[str, float | None]:
    """Return one worker's peak bytes, in total and by category. The categories peak at different points of a step.

    Args:
        held: bytes kept between steps.
        moments: memory snapshots over a step, under each activation checkpointing mode that the model supports.
        known: whether the workload reports its activations.
    """
    plain = moments.get("none", next(iter(moments.values())))
    checkpointed = moments.get("full", plain)
    sharded = any(moment.buffers or moment.reduced for moment in plain)  # DDP reduces its gradients in place
    return {
        "gradients_bytes": max(moment.reduced if sharded else moment.unreduced for moment in plain),
        "unsharded_bytes": max(moment.parameters + moment.unreduced for moment in plain) if sharded else 0.0,
        "activations_bytes": _measure_activations(plain) if known else None,
        "checkpointed_activations_bytes": _measure_activations(checkpointed) if known else None,
        "total_bytes": held + max(moment.total for moment in plain),
        "total_with_checkpointing_bytes": held + max(moment.total for moment in checkpointed),
    }


def _measure_activations(moments: Sequence[MemorySnapshot]) -> float:
    return max((moment.activations + moment.working for moment in moments if moment.what != "optimizer"), default=0.0)


def track_stage_memory(
    job: Job,
    footprints: Sequence[Footprint] | None,
    widths: ElementSizes,
    ahead: int,
    update: float,
    copies_shards: bool = True,
) -> list[MemorySnapshot]:
    """Return a stage's memory through its first two micro-batches and its update.

    A stage with n micro-batches in flight holds the saved activations of n - 1 others while it runs one.

    Args:
        job: The job of the stage.
        footprints: The activation memory of each forward segment of the whole model.
        ahead, update, copies_shards: See :class:`MemoryTracker`.
    """
    stage = job.stage
    layout = job.layout()
    assert stage is not None
    own = None if footprints is None else [_merge(footprints[part.start : part.stop]) for part in stage.segments]
    # A pipeline does not keep the model's output.
    own = own and [moment._replace(kept=moment.kept - moment.held, held=0.0) for moment in own]
    saved = sum(moment.kept for moment in own or ())
    # Without further micro-batches, as under GPipe, each backward pass frees one's activations.
    others = stage.in_flight - 1, stage.in_flight - 1 - (job.accumulate == stage.in_flight)
    borrowed = float(sum(prod(param.shape) for param in stage.borrowed))
    stays = layout.mesh.shards > 1 and not job.reshard_after_forward and not layout.keeps_params
    gathered = sum(piece.size * piece.count_shards(layout.mesh) for piece in layout.pieces.values()) * widths.working
    snapshots = MemoryTracker(
        layout, own, widths, 0 if stays else ahead, min(2, job.accumulate), True, update, copies_shards
    ).snapshots()
    return [
        moment._replace(
            parameters=(gathered if stays else moment.parameters) + borrowed * widths.working,
            unreduced=moment.unreduced + borrowed * widths.reduced,
            activations=moment.activations + others[moment.micro] * saved,
        )
        if moment.what in ("forward", "backward")
        else moment
        for moment in snapshots
    ]


def _merge(footprints: Sequence[Footprint]) -> Footprint:
    """Return the footprint of consecutive segments that run as one."""
    merged, *rest = footprints
    for later in rest:
        merged = Footprint(
            max(merged.forward, merged.kept + later.forward),
            merged.kept + later.kept,
            merged.held + later.held,
            max(merged.backward - later.kept, later.backward),
            merged.gradients + later.gradients,
        )
    return merged
