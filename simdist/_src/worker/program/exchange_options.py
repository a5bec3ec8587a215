"""Passes two options for averaging across data-parallel replicas to the engines, compressors and optimizers.

``one_hop`` makes two replicas swap whole tensors instead of running an all-reduce. ``sends_padding`` includes padding
in transfers. For example, a batch of 3 weight matrices on 4 ranks is padded with one zero matrix. Every collective
carries the options as metadata, so training loops need not handle the options.
"""

from __future__ import annotations

from typing import Any

from torch import Tensor

from simdist._src.worker.program.program import Donation, Program, ProgramWrapper
from simdist._src.worker.program.transfer_labels import ExchangeOptions
from simdist._src.worker.program.worker import Worker


class ExchangeOptionsProgram(ProgramWrapper):
    """Wraps a training loop so that ``options`` apply to all of its collectives between data-parallel replicas."""

    def __init__(self, program: Program, options: ExchangeOptions) -> None:
        self._program = program
        self._options = options

    def _enter(self, worker: Worker) -> tuple[Program, Worker]:
        return self._program, worker.with_options(self._options)

    def accept_donation(self, donation: Donation | None, step: int) -> None:
        self._program.accept_donation(donation, step)

    async def parameters(self, worker: Worker, state: Any) -> dict[str, Tensor] | None:
        return await self._program.parameters(worker, state)
