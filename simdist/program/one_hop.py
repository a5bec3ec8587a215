"""Averaging between two replicas in one hop (``mesh.one_hop``).

An all-reduce crosses the link twice: each rank sums one half, and returns it. Two ranks send as many bytes if they
exchange their whole payloads, and then wait for the link's latency only once. The worker's label carries this choice to
the engines and to the compressors, which ask :attr:`simdist.program.mesh.Axis.one_hop`.
"""

from __future__ import annotations

from typing import Any

from torch import Tensor

from simdist.program.program import Donation, Program, ProgramWrapper
from simdist.program.worker import Worker


class OneHopProgram(ProgramWrapper):
    """Wrapper that runs a program with workers whose pairs of replicas exchange their payloads."""

    def __init__(self, program: Program) -> None:
        self._program = program

    def _enter(self, worker: Worker) -> tuple[Program, Worker]:
        return self._program, worker.with_one_hop()

    def accept_donation(self, donation: Donation | None, step: int) -> None:
        self._program.accept_donation(donation, step)

    async def parameters(self, worker: Worker, state: Any) -> dict[str, Tensor] | None:
        return await self._program.parameters(worker, state)
