"""The base of tasks through which a schedule changes a decoder's parameters or layers."""

from __future__ import annotations

from abc import ABC
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor

from simdist._src.base.compute_types import Checkpointing
from simdist._src.base.errors import InputError
from simdist._src.models.stages import Layer, run_layers
from simdist._src.models.workload import Footprint, Task
from simdist._src.training.parallelism.job import Job
from simdist._src.training.parallelism.pass_order import sequential_segments
from simdist._src.training.parallelism.pipeline.split import split_model
from simdist._src.worker.program import Worker


class AdaptedDecoder(Task, ABC):
    """A task with the data of the decoder ``base``. Subclasses implement :meth:`initial` and replace :attr:`layers`.

    Args:
        method: The schedule's name, for error messages.

    Raises:
        InputError: If ``base`` does not describe its residual stream.
    """

    def __init__(self, base: Task, method: str) -> None:
        stream, layers = base.describe_residual_stream(), base.list_layers()
        if stream is None or layers is None:
            raise InputError(
                f"schedule.name: got {method!r} for a model whose residual stream is unknown; expected the workload "
                "byte_gpt or decoder, or a task that implements list_layers() and describe_residual_stream()"
            )
        self.base, self.stream, self.layers = base, stream, list(layers)
        self.units, self.stretches, self.notes = base.units, base.stretches, base.notes
        self.data_hash, self.data_shards, self.validation = base.data_hash, base.data_shards, base.validation
        self.samples_per_step, self.unit, self.examples = base.samples_per_step, base.unit, base.examples
        self.joins, self.vectorises, self.output_dtype = base.joins, base.vectorises, base.output_dtype
        #: Shape of the stream for one micro-batch: [batch, context, width].
        self.stream_shape = layers[0].shape
        self.width = self.stream_shape[-1]

    def batch(self, slot: int, step: int) -> Any:
        return self.base.batch(slot, step)

    def loss(self, params: dict[str, Tensor], batch: Any) -> Tensor:
        return run_layers(self.layers, params, batch)

    def list_layers(self) -> Sequence[Layer]:
        return self.layers

    def footprints(self, dtype: torch.dtype, checkpointing: Checkpointing) -> Sequence[Footprint] | None:
        return self.base.footprints(dtype, checkpointing)


def replace_task(job: Job, task: AdaptedDecoder) -> Job:
    """Return ``job`` for ``task``, split at the same units, with an optimizer that accepts changes between steps."""
    stages = job.stages
    if stages:
        segments = job.task.stretches or sequential_segments(job.task.units)
        split_at = [segments[stage.segments[0].start].unit for stage in stages[1:]]
        stages = split_model(task, len(stages), split_at, lambda index: job.stages[index].in_flight)
    return replace(job, task=task, stages=stages, rule=job.rule.allow_external_updates(job.mesh.shards))


def take_rows(x: Tensor, worker: Worker) -> Tensor:
    """Return this worker's rows of the matrix ``x``, zero-padded like the shard of a parameter with as many rows."""
    shards = worker.mesh.shards
    rows: Tensor = shards.share(worker.ops.alike(F.pad(x, (0, 0, 0, -len(x) % shards.size))), -2)
    return rows


def name_dtype(dtype: torch.dtype) -> str:
    """Return the ledger's codec for a payload that is sent unchanged in ``dtype``."""
    return str(dtype).removeprefix("torch.")
