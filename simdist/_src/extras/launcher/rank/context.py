"""The state that the parts of one rank share."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from simdist._src.extras.launcher.protocol import Call, ScriptSpec
from simdist._src.extras.launcher.rank.compute_meters import ComputeMeter
from simdist._src.extras.launcher.rank.connection import HubConnection
from simdist._src.extras.launcher.rank.recorder import Lane, Recorder


@dataclass(eq=False)
class RankContext:
    """One rank's settings, connection and recording.

    Attributes:
        unfetched: The posted calls whose outputs have not been fetched, oldest first, by the function that does so.
        backward_streams: The streams of the futures created in this backward pass, which DDP waits for at its end.
        before_message: Called before a message of a pipeline schedule is recorded.
        on_comm_hook: Called with the state of each communication hook that DDP is given.
        all_groups: The members of every process group created so far.
        groups: The same for the groups that include this rank.
        drains: For each of those groups, the function that waits for its collectives.
        notes: Remarks on the script's calls, each once and in order.
        uses_cuda: Whether the script has named a CUDA device or NCCL, so that its tensors have places.
        cpu_functions: The script's functions that were told that a GPU tensor is on the CPU.
        wrappers: The names of the data-parallel wrappers that the script has applied.
        has_reduced: Whether this rank has reduced a gradient with others.
        has_comm_hook: Whether the script has given DDP a communication hook.
        is_recording: False while simdist reads a metric, whose collectives the script would not issue on its own.
    """

    spec: ScriptSpec
    rank: int
    hub: HubConnection
    meter: ComputeMeter
    recorder: Recorder
    unfetched: dict[Callable[..., bool], Call] = field(default_factory=dict)
    backward_streams: list[Lane] = field(default_factory=list)
    before_message: Callable[[], None] = lambda: None
    on_comm_hook: Callable[[object], None] = lambda state: None
    all_groups: list[tuple[int, ...]] = field(default_factory=list)
    groups: list[tuple[int, ...]] = field(default_factory=list)
    drains: list[Callable[[], None]] = field(default_factory=list)
    notes: dict[str, None] = field(default_factory=dict)
    uses_cuda: bool = False
    cpu_functions: set[str] = field(default_factory=set)
    wrappers: set[str] = field(default_factory=set)
    has_reduced: bool = False
    has_comm_hook: bool = False
    is_recording: bool = True

    @contextmanager
    def skip_recording(self) -> Iterator[None]:
        """Execute the main thread's collectives within the block without a codec, bytes or time."""
        if not self.hub.is_main_thread:
            yield
            return
        self.is_recording = False
        try:
            yield
        finally:
            self.is_recording = True

    def synchronize(self, device: object = None) -> None:
        """Finish all work of the device, including collectives that the script has not waited for."""
        if not self.hub.is_main_thread:  # its work is not recorded
            return
        for fetch, call in list(self.unfetched.items()):
            if call.op != "receive":
                fetch()
        for drain in self.drains:
            drain()
        self.recorder.block_host()
