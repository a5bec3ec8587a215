"""The messages between neighboring pipeline stages."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import Literal, TypeAlias

from simdist._src.models.stages import Tensors
from simdist._src.training.parallelism.pipeline.stage_task import StageTask
from simdist._src.worker.program import Worker
from simdist._src.worker.program.objective import MicroBatch

#: What a message carries. This is also its purpose in the ledger and its key under ``wire``.
Direction: TypeAlias = Literal["activations", "activation_grads"]


class StageLink(ABC):
    """Base class for the way in which a stage exchanges activations and their gradients with its neighbors.

    Both methods are called for the micro-batches in order. In a plan, tensors are on the meta device and
    ``micro.data`` is None.
    """

    @abstractmethod
    async def send(self, worker: Worker, direction: Direction, tensors: Tensors, micro: MicroBatch) -> None:
        """Send the stage's outputs to the next stage, or the gradients of its inputs to the previous one."""

    @abstractmethod
    async def receive(self, worker: Worker, direction: Direction, micro: MicroBatch) -> Tensors:
        """Return the stage's inputs, or the gradients of its outputs."""


class PlainLink(StageLink):
    """Sends each tensor with the codec of its direction, without blocking, to the same replica and shard."""

    def __init__(self, stage: StageTask) -> None:
        self._stage = stage

    async def send(self, worker: Worker, direction: Direction, tensors: Tensors, micro: MicroBatch) -> None:
        target = self._stage.index + (1 if direction == "activations" else -1)
        sender = worker.across_stages().labelled(direction, name_boundary(self._stage.index, target), direction)
        for x in tensors:
            await sender.send(target, x, tag=direction, wait=False, queued=True)

    async def receive(self, worker: Worker, direction: Direction, micro: MicroBatch) -> Tensors:
        source = self._stage.index - (1 if direction == "activations" else -1)
        producer = self._stage.split.stages[min(source, self._stage.index)]
        receiver = worker.across_stages()
        return tuple([(await receiver.receive(source, tag=direction)).tensor for _ in producer.model.output_shapes])


def name_boundary(first: int, second: int) -> str:
    """Return the ledger's name for the boundary between two neighboring stages; boundary s follows stage s."""
    return f"boundary.{min(first, second)}"
