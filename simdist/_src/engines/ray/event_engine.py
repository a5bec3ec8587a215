"""Ray engine for asynchronous workers: the driver orders events, and actors hold the coroutines and tensors.

The driver forwards each payload as an opaque reference. A small payload is forwarded as serialized bytes. A large one
goes through Ray's object store, and the driver forwards only its object reference.
"""

from __future__ import annotations

import pickle
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import islice
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from simdist._src.base.files.block_files import StoredBlock
from simdist._src.base.machine.limits import MemoryNeed
from simdist._src.base.machine.out_of_memory import format_memory_advice
from simdist._src.engines.checkpoint_state import Archive, SerializedBlock
from simdist._src.engines.codec_selection import WireCodecs
from simdist._src.engines.engine import set_threads
from simdist._src.engines.event.block import Delivery, ProgramSpec, WorkerOutput, make_event_block
from simdist._src.engines.event.checkpoint_state import PayloadRefs, select_event_workers
from simdist._src.engines.event.engine import EventEngine
from simdist._src.engines.ray.actors import ActorGroup, return_failures
from simdist._src.engines.ray.checkpoint_transfer import CheckpointActor, restore_states, write_states
from simdist._src.engines.ray.engine import ActorEngine, compact_params
from simdist._src.worker.program import MeshShape

#: Largest serialized payload that passes through the driver. The object store costs milliseconds per object, which is
#: more than it takes to copy this many bytes.
MAX_INLINE_BYTES = 64 * 1024


def pack_parcel(payload: Any) -> Any:
    """Return a payload's serialized bytes or, if it is large, a reference to them in Ray's object store."""
    import ray

    data = ray.cloudpickle.dumps(payload)
    return data if len(data) <= MAX_INLINE_BYTES else ray.put(data)


def resolve_payload_ref(payload_ref: Any) -> Any:
    """Return a new copy of the payload that :func:`pack_parcel` packed."""
    import ray

    return pickle.loads(payload_ref if isinstance(payload_ref, bytes) else ray.get(payload_ref))


class EventActor(CheckpointActor):
    """Ray actor that runs the coroutines of a contiguous range of asynchronous workers."""

    def __init__(self, me: int, blocks: Sequence[range], mesh: MeshShape, threads: int) -> None:
        super().__init__()
        self.mine = blocks[me]
        self.mesh = mesh
        set_threads(threads)

    @return_failures
    def start(self, make_script: Callable[[], ProgramSpec], make_wiring: Callable[[], WireCodecs], seed: int) -> None:
        self.block = make_event_block(
            make_script(), self.mesh, self.mine, make_wiring(), seed, pack_parcel, resolve_payload_ref
        )

    @return_failures
    def resume(self, deliveries: Mapping[int, tuple[Delivery, ...] | None], timed: bool) -> list[WorkerOutput]:
        """Resume workers with the data they were waiting for, and return their next requests."""
        return self.block.resume(deliveries, timed)

    @return_failures
    def save(self, payload_refs: PayloadRefs) -> bytes:
        """Serialize the state of this actor's workers and of their in-flight messages."""
        return self.block.save(payload_refs)

    @return_failures
    def restore(self, blocks: Sequence[Archive], last: int | None, replay: bool) -> PayloadRefs:
        """Restore this actor's workers from the checkpoint parts (``blocks``) that contain them."""
        return self.block.restore(blocks, last, replay)

    def parameters(self) -> dict[str, Tensor] | None:
        """Return the final parameters, or None if no worker of this actor holds them."""
        params = self.block.parameters()
        return None if params is None else compact_params(params)


class RayEventEngine(ActorEngine, EventEngine):
    """Engine that distributes asynchronous workers over Ray actors; see :class:`RayEngine` for the arguments."""

    def __init__(
        self,
        make_script: Callable[[], ProgramSpec],
        mesh: MeshShape,
        make_wiring: Callable[[], WireCodecs],
        seed: int,
        blocks: Sequence[range],
        *,
        device: str = "cpu",
        threads: int = 1,
        address: str | None = None,
        squeeze: bool = False,
        needs: Sequence[MemoryNeed] = (),
    ) -> None:
        memory_advice = format_memory_advice(False, None, len(blocks))
        self._group = ActorGroup(blocks, device, address, threads, memory_advice, squeeze)
        self._needs = needs
        self._owner = {worker: actor for actor, block in enumerate(blocks) for worker in block}
        self._actor_args = (list(blocks), mesh, threads)
        self._start_args = (make_script, make_wiring, seed)

    def start(self) -> None:
        self._group.start(EventActor, *self._actor_args)
        self._group.check_memory(self._needs)
        self._group.call("start", *self._start_args)
        self._group.print_notices()

    def resume(self, deliveries: Mapping[int, tuple[Delivery, ...] | None], timed: bool = True) -> list[WorkerOutput]:
        by_actor: dict[int, dict[int, tuple[Delivery, ...] | None]] = defaultdict(dict)
        for worker, answers in deliveries.items():
            by_actor[self._owner[worker]][worker] = answers
        references = [self._group.submit_one(actor, "resume", batch, timed) for actor, batch in by_actor.items()]
        requests: list[list[WorkerOutput]] = self._group.wait_for(references, list(by_actor))
        return sorted((request for block in requests for request in block), key=lambda request: request.worker)

    def save(self, payload_refs: PayloadRefs) -> Iterator[SerializedBlock]:
        for index, workers in enumerate(self._group.blocks):
            yield SerializedBlock(
                workers, self._group.call_one(index, "save", _select_payload_refs(payload_refs, workers))
            )

    def write(self, payload_refs: PayloadRefs, folder: Path) -> list[tuple[range, StoredBlock]]:
        return write_states(self._group, folder, lambda workers: [_select_payload_refs(payload_refs, workers)])

    def restore(self, parts: Sequence[SerializedBlock], last: int | None = None, replay: bool = True) -> PayloadRefs:
        results = restore_states(self._group, parts, select_event_workers, last, replay)
        return {place: x for sent in results for place, x in sent.items()}

    def parameters(self) -> dict[str, Tensor] | None:
        final = next((params for params in self._group.call("parameters") if params is not None), None)
        return None if final is None else {name: torch.as_tensor(x) for name, x in final.items()}

    def store_parameters(self) -> Iterator[Any]:
        return islice(filter(None, self._group.call("store_result", "parameters")), 1)


def _select_payload_refs(payload_refs: PayloadRefs, senders: range) -> PayloadRefs:
    return {place: payload_ref for place, payload_ref in payload_refs.items() if place.worker in senders}
