"""Invariants of step graphs: every operation runs exactly once, after its dependencies."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Any

import pytest

from simdist._src.clock.communication.descriptors import CollectiveOp, ComputeOp, StepOps, WaveOps
from simdist._src.clock.timing.graph.tasks import StepGraph


def bare(op: Any) -> Any:
    """The operation without what is encoded before and decoded after: the graph has tasks for that."""
    return replace(op, encode=None, decode=None) if isinstance(op, CollectiveOp) else op


def check_every_op_runs_once(step: StepOps, graph: StepGraph) -> None:
    """Whole, or in parts that add up to it; and so does what is encoded and decoded."""
    shares: dict[tuple[int, int], float] = {}
    payloads: Counter[tuple[int, int]] = Counter()
    for number, task in enumerate(graph.tasks):
        assert all(0 <= earlier < number for earlier in task.after)
        for place, op in zip(task.places, task.ops, strict=bool(task.places)):
            shares[place] = shares.get(place, 0.0) + task.share
            payloads[place] += op.payload_bytes if isinstance(op, CollectiveOp) else 0
            assert without_amounts(op) == without_amounts(step[place[0]][place[1]])
    assert sorted(shares) == [(wave, item) for wave, ops in enumerate(step) for item in range(len(ops))]
    for (wave, item), share in shares.items():
        op = step[wave][item]
        if isinstance(op, CollectiveOp):
            assert payloads[wave, item] == op.payload_bytes
        else:
            assert share == pytest.approx(1, rel=1e-12)
    travels = [op for ops in step for op in ops if isinstance(op, CollectiveOp)]
    codes = [op for task in graph.tasks if not task.places for op in task.ops]
    for way in ("encode", "decode"):
        done = amounts(op for op in codes if isinstance(op, ComputeOp) and op.purpose == way)
        assert done == pytest.approx(amounts(filter(None, (getattr(op, way) for op in travels))), rel=1e-12)


def without_amounts(op: Any) -> Any:
    """What parts of an operation have in common with it."""
    if isinstance(op, ComputeOp):
        return replace(op, flops=0.0, memory_bytes=0.0)
    return replace(bare(op), payload_bytes=0) if isinstance(op, CollectiveOp) else op


def amounts(ops: Iterable[ComputeOp]) -> list[float]:
    """The FLOPs, bytes and numbers of some work."""
    found = [(op.flops, op.memory_bytes, op.numbers) for op in ops]
    return [float(sum(column)) for column in zip(*found, strict=True)] or [0.0] * 3


def check_order(step: StepOps, graph: StepGraph) -> None:
    """Every task comes, by waiting for it or by their stream, after all tasks whose results it needs.

    Of gradients that may travel apart as many leave as are complete.
    """
    tasks_of: dict[int, set[int]] = {wave: set() for wave in range(len(step))}
    before: list[set[int]] = []
    last: dict[str, int] = {}
    for number, task in enumerate(graph.tasks):
        direct = {*task.after, *([last[task.stream]] if task.stream in last else [])}
        before.append(direct.union(*(before[earlier] for earlier in direct)))
        last[task.stream] = number
        for wave, _ in task.places:
            tasks_of[wave].add(number)
    for earlier, later in needs(step):
        if not apart(step[later]):
            for number in tasks_of[later]:
                assert tasks_of[earlier] <= before[number] | {number}, (step[earlier], step[later])
    for wave in filter(lambda wave: apart(step[wave]), tasks_of):
        for item, op in enumerate(step[wave]):
            assert isinstance(op, CollectiveOp)
            left, whole = 0, sum(gradient.numbers for gradient in op.gradients)
            for number in sorted(tasks_of[wave]):
                task = graph.tasks[number]
                left += sum(
                    part.payload_bytes
                    for place, part in zip(task.places, task.ops, strict=True)
                    if place == (wave, item) and isinstance(part, CollectiveOp)
                )
                done: dict[int, float] = defaultdict(float)
                for one in before[number]:
                    for computed in {place[0] for place in graph.tasks[one].places}:
                        done[computed] += graph.tasks[one].share
                assert left <= op.payload_bytes * complete(step, wave, op, done) / whole


def apart(wave: WaveOps) -> bool:
    """Whether a wave consists of gradients that may travel apart."""
    return bool(wave) and all(isinstance(op, CollectiveOp) and op.gradients for op in wave)


def complete(step: StepOps, reduced: int, op: CollectiveOp, done: Mapping[int, float]) -> int:
    """How many numbers of a reduction are complete when so much of each wave is done."""
    own: list[int] = []  # the unit's backward passes since the last forward pass
    for number, wave in enumerate(step[:reduced]):
        passes = [one for one in wave if isinstance(one, ComputeOp) and one.purpose in ("forward", "backward")]
        if passes and not any(one.purpose == "backward" for one in passes):
            own = []
        own += [number] * any(one.purpose == "backward" and one.tensor == op.tensor for one in passes)
    return sum(
        gradient.numbers
        for gradient in op.gradients
        if not own or done[own[max(0, len(own) - 1 - gradient.passes_left)]] >= gradient.done - 1e-9
    )


def needs(step: StepOps) -> list[tuple[int, int]]:
    """Pairs of waves of which the second uses what the first made, from the labels alone."""
    found: list[tuple[int, int]] = []
    gathered: dict[str, list[int]] = {}
    last_pass: int | None = None
    chain: list[int] = []  # the backward pass, and the reductions since
    for number, wave in enumerate(step):
        purposes = {op.purpose for op in wave if isinstance(op, (CollectiveOp, ComputeOp))}
        tensor = next((op.tensor for op in wave if isinstance(op, (CollectiveOp, ComputeOp))), "")
        if purposes == {"param_gather"}:
            gathered.setdefault(tensor, []).append(number)
        elif purposes <= {"forward", "backward"}:
            found += [(gather, number) for gather in gathered.pop(tensor, [])]
            found += [(last_pass, number)] if last_pass is not None else []
            last_pass, chain = number, [number]
        elif purposes == {"grad_reduce"}:
            found.append((chain[-1], number))
            chain.append(number)
        else:  # the optimizer, measurements: after all before, before all after
            found += [(earlier, number) for earlier in range(number)]
            found += [(number, later) for later in range(number + 1, len(step))]
    return found
