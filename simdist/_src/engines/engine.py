"""Engines that execute synchronous training, in which all simulated workers issue the same operations in order."""

from __future__ import annotations

import os
import platform
import resource
import sys
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from itertools import takewhile
from pathlib import Path
from typing import Self

import torch
from torch import Tensor

from simdist._src.base.files.block_files import StoredBlock, write_blocks
from simdist._src.base.machine.limits import count_cores
from simdist._src.base.machine.numerics_fingerprint import NodeInfo, get_fingerprint, get_versions
from simdist._src.engines.checkpoint_state import SerializedBlock
from simdist._src.engines.codec_selection import WireCodecs
from simdist._src.engines.cohort.stacked import StackedResolver, make_cohort_worker
from simdist._src.engines.determinism import require_determinism
from simdist._src.engines.inline import inline_worker
from simdist._src.engines.ipc.base import SingleBlockExchange
from simdist._src.engines.lockstep import (
    BlockResolver,
    LateSteps,
    LockstepBlock,
    PacingCallback,
    Resolver,
    StepOutcome,
)
from simdist._src.worker.program import MeshShape, Worker
from simdist._src.worker.program.program import Program

#: Callback that returns whether the given step may start.
StepGate = Callable[[int], bool]


class BaseEngine(ABC):
    """Base class for engines, which run the simulated workers' training code in this process or in others.

    Use it as a context manager, which releases all resources on exit. If the attribute ``deterministic`` is true, this
    process uses only deterministic kernels inside the context.
    """

    deterministic = False

    @abstractmethod
    def start(self) -> None:
        """Create the simulated workers and their initial training states, such as parameters and optimizer state.

        Raises InputError if worker processes cannot be started, for example without a reachable Ray cluster or a GPU.
        """

    def nodes(self) -> list[NodeInfo]:
        """Return each worker process's host name, library versions, and what affects rounding, such as its CPU."""
        return [NodeInfo(platform.node(), get_versions(), get_fingerprint())]

    def describe_resources(self) -> str | None:
        """Return a one-line description of the processes and machines in use, or None for a single-process run."""
        return None

    @abstractmethod
    def peak_rss_bytes(self) -> int:
        """Return the peak resident memory so far in bytes, summed over all processes."""

    def peak_gpu_bytes(self) -> int:
        """Return the peak size of the tensors on GPUs so far in bytes, summed over the processes that hold workers."""
        return torch.cuda.max_memory_allocated()

    @abstractmethod
    def close(self) -> None:
        """Release all processes and connections."""

    def __enter__(self) -> Self:
        self._determinism = require_determinism(self.deterministic)
        try:
            self.start()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        with self._determinism:
            self.close()


class Engine(BaseEngine):
    """Base class for executors of synchronous training, in which all simulated workers issue the same operations."""

    @abstractmethod
    def steps(self, first: int, last: int, may_begin: StepGate = lambda step: True) -> Iterator[StepOutcome]:
        """Run training steps ``first`` to ``last`` inclusive, and yield each one's metrics and record of operations.

        ``may_begin(step)`` is called before each step; once it returns False, steps in progress finish and no new ones
        start. Raises WorkersLost if a worker process has died.
        """

    @abstractmethod
    def save(self) -> Iterator[SerializedBlock]:
        """Yield, for each process, its range of workers and their serialized training states after the last step.

        Raises ProgramError if a state has a type that a checkpoint cannot hold.
        """

    def write(self, folder: Path) -> list[tuple[range, StoredBlock]]:
        """Checkpoint the workers' training states to ``folder``; return (worker range, stored file) per process."""
        return write_blocks(folder, self.save())

    @abstractmethod
    def restore(self, parts: Sequence[SerializedBlock], step: int) -> None:
        """Load the workers' training states from ``parts``, a checkpoint that was taken after step ``step``.

        Call this after :meth:`start` and before the first step. Raises InputError if the states were saved by different
        training code or another kind of engine.
        """

    @property
    @abstractmethod
    def intact_after(self) -> int | None:
        """The last completed step, if it can still be checkpointed after a failure; None if worker state is lost."""

    @abstractmethod
    def parameters(self) -> dict[str, Tensor]:
        """Return the current full model parameters."""


class LocalEngine(Engine):
    """An engine that runs all workers in the current process, advancing them together from collective to collective."""

    def __init__(
        self, program: Program, workers: list[Worker], resolver: Resolver, hold: PacingCallback | None
    ) -> None:
        self._block = LockstepBlock(program, workers, resolver, hold)
        self._all = range(workers[0].count)

    @classmethod
    def inline(
        cls, program: Program, mesh: MeshShape, wiring: WireCodecs, seed: int, hold: PacingCallback | None = None
    ) -> LocalEngine:
        """Create an engine that runs the training code ``program`` in this process, as one coroutine per worker.

        ``wiring`` has the codecs for sent tensors. The callback ``hold`` may sleep to slow the run to simulated time.
        """
        resolver = BlockResolver(mesh, wiring, SingleBlockExchange(mesh.workers))
        workers = [inline_worker(mesh, index, seed, resolver.memory) for index in range(mesh.workers)]
        return cls(program, workers, resolver, hold)

    @classmethod
    def stacked(
        cls,
        program: Program,
        mesh: MeshShape,
        wiring: WireCodecs,
        seed: int,
        hold: PacingCallback | None = None,
        chunk: int | None = None,
    ) -> LocalEngine:
        """Create an engine that runs the training code ``program`` for all workers as one batch, on stacked tensors.

        It computes the gradients of ``chunk`` workers at a time; with None, as many as fit a memory budget. ``wiring``
        has the codecs for sent tensors. The callback ``hold`` may sleep to slow the run to simulated time.
        """
        cohort = make_cohort_worker(mesh, seed, chunk)
        cohort.ops.sends_whole_stacks = wiring.are_passes_elementwise
        return cls(program, [cohort], StackedResolver(mesh, wiring), hold)

    def start(self) -> None:
        self._block.start()

    def steps(self, first: int, last: int, may_begin: StepGate = lambda step: True) -> Iterator[StepOutcome]:
        late = LateSteps()
        for step in takewhile(may_begin, range(first, last + 1)):
            try:
                launched = self._block.launch(step)
            except BaseException:
                # The states are those after the last launched step, so a checkpoint needs the rows up to it.
                yield from late.drain()
                raise
            yield from late.add(launched)
        yield from late.drain()

    def save(self) -> Iterator[SerializedBlock]:
        yield SerializedBlock(self._all, self._block.save(self._all))

    def restore(self, parts: Sequence[SerializedBlock], step: int) -> None:
        self._block.restore([part.data for part in parts], self._all, step)

    @property
    def intact_after(self) -> int | None:
        return self._block.completed if self._block.intact else None

    def parameters(self) -> dict[str, Tensor]:
        return self._block.parameters()

    def list_parameters(self) -> list[dict[str, Tensor]]:
        """Return each worker's unsharded parameters by name. Workers that report no parameters are skipped.

        If all workers are simulated as one batch, the list holds a single model with the usual parameter shapes.
        """
        pairs = zip(self._block.workers, self._block.list_parameters(), strict=True)
        return [worker.ops.plain(params) for worker, params in pairs if params]

    def peak_rss_bytes(self) -> int:
        return peak_rss_bytes()

    def close(self) -> None:
        """Do nothing, since this engine has no external resources."""

    @property
    def states(self) -> list[object]:
        """The current training states: one per worker, or a single one whose tensors stack all workers."""
        return self._block.states


def peak_rss_bytes() -> int:
    """Return the peak resident memory of the current process in bytes."""
    # On Linux, getrusage() starts from the peak of the process that launched this one, such as a notebook's.
    with suppress(OSError), open("/proc/self/status", "rb") as status:
        for line in status:
            if line.startswith(b"VmHWM:"):
                return 1024 * int(line.split()[1])
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    return peak if sys.platform == "darwin" else peak * 1024


#: Torch's default thread count, read before simdist changes it: ``OMP_NUM_THREADS`` or the available cores.
DEFAULT_THREADS = torch.get_num_threads()
if "OMP_NUM_THREADS" not in os.environ:  # torch does not read a container's quota
    DEFAULT_THREADS = min(DEFAULT_THREADS, count_cores())


def set_threads(threads: int) -> None:
    """Set torch's thread count. With one thread, summation order does not depend on how the workers are executed."""
    if torch.get_num_threads() != threads:
        torch.set_num_threads(threads)
