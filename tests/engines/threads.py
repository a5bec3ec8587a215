"""An exchange between blocks that run as threads of one process."""

from __future__ import annotations

import queue
from collections.abc import Mapping, Sequence
from typing import Any

from torch import Tensor

from simdist._src.engines.ipc.base import Exchange, TensorSpec
from simdist._src.engines.ipc.desync_check import WaveHeader

#: a test that waits longer for a message has failed
SECONDS = 200


class Threads(Exchange):
    """Blocks in threads of this process; checks that every block announces what the others really send."""

    def __init__(self, blocks: Sequence[range], me: int, pipes: Mapping[tuple[int, int], queue.Queue[Any]]) -> None:
        self.blocks = blocks
        self.me = me
        self._pipes = pipes

    def swap(
        self, outgoing: Mapping[int, Sequence[Tensor]], incoming: Mapping[int, Sequence[TensorSpec]], topic: WaveHeader
    ) -> dict[int, list[Tensor]]:
        assert self.me not in outgoing
        for block, tensors in outgoing.items():
            self._pipes[self.me, block].put((topic.to_bytes(), [x.clone() for x in tensors]))
        arrived = {block: self._hear(block, topic) for block in incoming}
        for block, likes in incoming.items():
            assert [TensorSpec.of(x) for x in arrived[block]] == list(likes)
        return arrived

    def barrier(self, topic: WaveHeader) -> None:
        others = [block for block in range(len(self.blocks)) if block != self.me]
        for block in others:
            self._pipes[self.me, block].put((topic.to_bytes(), []))
        for block in others:
            self._hear(block, topic)

    def _hear(self, block: int, topic: WaveHeader) -> list[Tensor]:
        theirs, tensors = self._pipes[block, self.me].get(timeout=SECONDS)
        topic.check_matches(theirs, self.blocks[self.me], self.blocks[block])
        found: list[Tensor] = tensors
        return found
