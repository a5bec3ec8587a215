"""A one-step program that runs a test's requests on each worker, and a wiring with a single codec."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from torch import Tensor

from simdist._src.engines.codec_selection import WireCodecs
from simdist._src.worker.program.program import Program
from simdist.program import Worker


def wired(codec: str, seed: int = 0) -> WireCodecs:
    """Return the wiring on which every kind of payload travels in one codec."""
    return WireCodecs.from_names(dict.fromkeys(("params", "grads", "factors", "statistics"), codec), seed)


class Asked(Program):
    """A worker's state is what ``ask`` returns."""

    def __init__(self, ask: Callable[[Worker], Any]) -> None:
        self.ask = ask

    async def start(self, worker: Worker) -> Any:
        return None

    async def step(self, worker: Worker, state: Any, step: int) -> tuple[Any, dict[str, Any]]:
        return await self.ask(worker), {}

    async def parameters(self, worker: Worker, state: Any) -> dict[str, Tensor]:
        return {}


async def at_once(x: Any) -> Any:
    """Return what is given, without asking for anything."""
    return x
