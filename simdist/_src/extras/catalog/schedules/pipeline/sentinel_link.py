"""The SENTINEL-style stage link, which corrupts an attacker's outgoing messages and verifies incoming ones."""

from __future__ import annotations

from collections import Counter
from typing import NamedTuple

import torch
from torch import Tensor

from simdist._src.extras.catalog.schedules.pipeline.boundary_attacks import BoundaryAttack
from simdist._src.extras.catalog.schedules.pipeline.sentinel_verifier import Verdict, Verifier, VerifierState
from simdist._src.models.stages import Tensors
from simdist._src.training.parallelism.pipeline.links import Direction, PlainLink, StageLink, name_boundary
from simdist._src.training.parallelism.pipeline.stage_task import StageTask
from simdist._src.worker.linalg.meta_tensor_branching import decide
from simdist._src.worker.program import Worker, together
from simdist._src.worker.program.objective import MicroBatch
from simdist._src.worker.program.state_serialization import DynamicState

#: Ledger purposes and tags of the one-byte messages between neighboring stages.
SKIP_FLAG, BAN_NOTICE = "skip_flag", "ban_notice"
#: The stage to which messages of each direction go, relative to their sender.
OFFSETS: dict[Direction, int] = {"activations": 1, "activation_grads": -1}


class LinkState(NamedTuple):
    """What a worker's link keeps between steps.

    Attributes:
        verifiers: The state of the verifier of each direction in which the worker receives.
        banned: Whether the slot's original worker has been replaced by an honest one.
        history: An attacker's honest messages of the latest steps, by direction, step and micro-batch.
    """

    verifiers: dict[str, VerifierState]
    banned: bool
    history: DynamicState


def list_incoming(stage: StageTask) -> dict[Direction, tuple[tuple[int, ...], ...]]:
    """Return the shapes of the tensors that a stage receives, for each direction in which it receives any."""
    shapes: dict[Direction, tuple[tuple[int, ...], ...]] = {}
    if stage.previous is not None:
        shapes["activations"] = stage.previous.model.output_shapes
    if stage.differentiated and not stage.is_last:
        shapes["activation_grads"] = stage.model.output_shapes
    return shapes


class SentinelLink(StageLink):
    """One worker's link for one step. It issues the same requests whatever the values, verdicts and bans.

    Args:
        verifiers: The verifier of each incoming direction, or None if the pipeline is unprotected.
        sends_flags: Whether each message comes with a flag that tells the next verifier to skip it.
        attack: The attack of the slot's original worker, or None if it is honest.
        attack_start: The first step of that attack.
    """

    def __init__(
        self,
        stage: StageTask,
        state: LinkState,
        step: int,
        verifiers: dict[Direction, Verifier] | None,
        sends_flags: bool,
        attack: BoundaryAttack | None,
        attack_start: int,
    ) -> None:
        self._stage, self._state, self._step, self._plain = stage, state, step, PlainLink(stage)
        self.verifiers, self._protected = verifiers or {}, verifiers is not None
        self._sends_flags = sends_flags and self._protected
        self._attack, self._attack_start = None if state.banned else attack, attack_start
        self._sent = Counter[Direction]()
        self._honest: dict[str, list[list[Tensor]]] = {}
        #: The micro-batches, by their index in the step, for which a verifier has substituted its EMA.
        self._tainted: set[int] = set()

    async def send(self, worker: Worker, direction: Direction, tensors: Tensors, micro: MicroBatch) -> None:
        index = self._sent[direction]
        self._sent[direction] += 1
        await self._plain.send(worker, direction, self._corrupt(worker, direction, tensors, index), micro)
        if self._sends_flags:
            await self._send_bit(worker, OFFSETS[direction], SKIP_FLAG, index in self._tainted, tensors[0])

    async def receive(self, worker: Worker, direction: Direction, micro: MicroBatch) -> Tensors:
        tensors = await self._plain.receive(worker, direction, micro)
        if (verifier := self.verifiers.get(direction)) is None:
            return tensors
        index = len(verifier.verdicts)
        skip = self._sends_flags and await self._receive_bit(worker, -OFFSETS[direction], SKIP_FLAG)
        tensors = await verifier.check(worker, tensors, skip)
        if verifier.verdicts[index] != Verdict.ACCEPTED:
            self._tainted.add(index)
        return tensors

    async def finish_step(self, worker: Worker) -> LinkState:
        """Update the verifiers, exchange ban notices with the neighbors, and return the state for the next step."""
        results = await together(*(verifier.finish_step(worker) for verifier in self.verifiers.values()))
        states: dict[str, VerifierState] = {}
        for direction, (state, bans) in zip(self.verifiers, results, strict=True):
            states[direction] = state
            await self._send_bit(worker, -OFFSETS[direction], BAN_NOTICE, bans, state.ema)
        banned = self._state.banned
        for direction in self._sent if self._protected else ():
            banned |= await self._receive_bit(worker, OFFSETS[direction], BAN_NOTICE)
        delay = self._attack.delay if self._attack else 0
        history = {key: [*self._state.history.get(key, []), sent][-delay:] for key, sent in self._honest.items()}
        return LinkState(states, banned, DynamicState(history))

    def _corrupt(self, worker: Worker, direction: Direction, tensors: Tensors, index: int) -> Tensors:
        attack, start = self._attack, self._attack_start
        if attack is None or not attack.corrupts(direction) or tensors[0].is_meta:
            return tensors
        if attack.delay and self._step >= start - attack.delay:
            self._honest.setdefault(direction, []).append(list(tensors))
        if self._step < start:
            return tensors
        # Until the run is as long as the delay, the oldest message stands in.
        past = self._state.history.get(direction)
        attacker = f"{self._stage.index}/{worker.index}/{direction}"
        old = tuple(past[0][index]) if past else tensors
        return attack.corrupt(tensors, old, worker.seed, attacker, self._step, index)

    async def _send_bit(self, worker: Worker, offset: int, purpose: str, bit: bool, like: Tensor) -> None:
        target = self._stage.index + offset
        sender = worker.across_stages().labelled(purpose, name_boundary(self._stage.index, target), "packed", "uint8")
        await sender.send(target, like.new_full((1,), bit, dtype=torch.uint8), tag=purpose, wait=False, queued=True)

    async def _receive_bit(self, worker: Worker, offset: int, purpose: str) -> bool:
        message = await worker.across_stages().receive(self._stage.index + offset, tag=purpose)
        return decide(message.tensor, planned=False)
