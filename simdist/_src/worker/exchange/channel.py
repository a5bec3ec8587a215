"""Channels: the mesh axis, RNG key and padding mask used to exchange one tensor."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Protocol

import torch
from torch import Tensor

from simdist._src.worker.counting.counter import WATCHED_STEP
from simdist._src.worker.program import Axis, Worker


class Channel(Protocol):
    """Context for exchanging one tensor over one mesh axis.

    A channel belongs to one worker or to a cohort (all workers simulated together in batched tensors).
    """

    @property
    def axis(self) -> Axis:
        """The mesh axis to communicate over, labeled so that its bytes are logged under this tensor."""

    @property
    def worker(self) -> Worker:
        """The worker that takes part in the exchange, or the batch of workers simulated together."""

    @property
    def key(self) -> str:
        """RNG key for codec noise, unique to each tensor and purpose."""

    @property
    def step(self) -> int:
        """The step number, which also seeds the codec noise."""

    @property
    def scatter(self) -> bool:
        """Whether each rank needs only its own slice of the mean (reduce-scatter rather than all-reduce)."""

    @property
    def real(self) -> Tensor | None:
        """Boolean mask ``[..., length]`` of the non-padding elements, equal on all ranks; None if no padding."""


@dataclass(frozen=True)
class MeanChannel:
    """A :class:`Channel` on which every rank needs the full mean."""

    axis: Axis
    worker: Worker
    key: str
    step: int = WATCHED_STEP
    real: Tensor | None = None
    scatter: bool = False

    def clean(self, message: Tensor) -> Tensor:
        """Zero the padding elements of a message, which a codec may have made nonzero."""
        return message if self.real is None else torch.where(self.real, message, 0)


def over_replicas(worker: Worker, name: str, part: str, step: int, real: Tensor | None = None) -> MeanChannel:
    """Return a channel for exchanging ``part`` (such as a factor) of tensor ``name`` between replicas.

    Its traffic is logged under the worker's current purpose. ``real`` masks the non-padding elements.
    """
    label = worker.mesh.workers.label
    named = worker.labelled(label.purpose, f"{name}:{part}", label.wire)
    return MeanChannel(named.mesh.replicas, named, f"{label.purpose}/{name}:{part}", step, real)
