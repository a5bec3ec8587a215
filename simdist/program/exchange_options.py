"""The wrapper through which a run's exchange options reach the engines, the compressors and the optimizers.

The options travel in the worker's label, which every request carries, so that no schedule needs to know them.
"""

from __future__ import annotations

from typing import Any

from torch import Tensor

from simdist.program.program import Donation, Program, ProgramWrapper
from simdist.program.transfer_labels import ExchangeOptions
from simdist.program.worker import Worker


class ExchangeOptionsProgram(ProgramWrapper):
    """Wrapper that runs a program with workers whose labels have the given options."""

    def __init__(self, program: Program, options: ExchangeOptions) -> None:
        self._program = program
        self._options = options

    def _enter(self, worker: Worker) -> tuple[Program, Worker]:
        return self._program, worker.with_options(self._options)

    def accept_donation(self, donation: Donation | None, step: int) -> None:
        self._program.accept_donation(donation, step)

    async def parameters(self, worker: Worker, state: Any) -> dict[str, Tensor] | None:
        return await self._program.parameters(worker, state)
