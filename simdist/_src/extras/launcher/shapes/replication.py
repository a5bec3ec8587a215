"""The steps of the ranks that did not run: those of their sources, with their own groups and peers."""

from __future__ import annotations

from collections.abc import Hashable, Iterator, Mapping
from dataclasses import replace
from typing import Any

import torch

from simdist._src.clock.communication.descriptors import CollectiveOp, ComputeOp, ReceiveOp, SendOp, StepOps
from simdist._src.extras.launcher.collectives import name_ranks, split_evenly
from simdist._src.extras.launcher.protocol import Call, StepRecord
from simdist._src.extras.launcher.shapes.roles import RankTrace, Roles

#: Ranks of one role whose FLOPs differ by more than this fraction get a note.
_MAX_IMBALANCE = 0.01


def replicate_steps(traces: Mapping[int, RankTrace], roles: Roles) -> Iterator[StepRecord]:
    """Yield the first step of all ranks, then the second, and so on. Ranks with equal operations share them."""
    calls = {rank: _split_calls(trace) for rank, trace in traces.items()}
    owners: dict[tuple[int, int], int] = {}
    for number in range(max(len(trace.steps) for trace in traces.values())):
        shared: dict[Hashable, int] = {}
        axes = {rank: _list_axes(x.steps[number].waves or ()) for rank, x in traces.items() if number < len(x.steps)}
        for rank, source in roles.sources.items():
            if source not in axes:
                continue
            step, waves = traces[source].steps[number], None
            if step.waves is not None:
                names = dict(zip(roles.groups[source], roles.groups[rank], strict=True))
                key = rank if (used := axes[source]) is None else (source, *map(names.get, used))
                owners[rank, step.structure] = shared.setdefault(key, rank)
                if rank == source:
                    waves = step.waves
                elif shared[key] == rank:
                    waves = _translate(step.waves, calls[source][number], roles, rank)
            yield step._replace(rank=rank, waves=waves, owner=owners[rank, step.structure])


def describe_imbalance(traces: Mapping[int, RankTrace], roles: Roles) -> list[str]:
    """Return a note if ranks that make equal calls compute different amounts, as with batches of unequal lengths."""
    for ranks in sorted(roles.peers):
        flops = [_count_flops(traces[rank]) for rank in ranks]
        if max(flops) - min(flops) > _MAX_IMBALANCE * max(flops):
            fact = f"the FLOPs of {name_ranks(ranks)} differ by {1 - min(flops) / max(flops):.0%}"
            return [f"{fact}, so a rank that did not run may be slower or need more memory"]
    return []


def _count_flops(trace: RankTrace) -> float:
    """Return the FLOPs between the first step and the last, in which a single rank may also validate."""
    flops: list[float] = []
    by_structure = {}
    for step in trace.steps:
        if step.waves is not None:
            by_structure[step.structure] = sum(x.flops for wave in step.waves for x in wave if isinstance(x, ComputeOp))
        if step.trains or not flops:
            flops.append(by_structure[step.structure])
    return sum(flops[1:-1] or flops[-1:])


def _split_calls(trace: RankTrace) -> list[list[Call]]:
    steps: list[list[Call]] = [[]]
    for call in trace.calls:
        if call is None:
            steps.append([])
        else:
            steps[-1].append(call)
    return steps


def _list_axes(waves: StepOps) -> list[str] | None:
    """Return the groups of a step's collectives, or None if it has messages, which no two ranks share."""
    ops = [op for wave in waves for op in wave]
    if any(isinstance(op, SendOp | ReceiveOp) for op in ops):
        return None
    return sorted({op.axis for op in ops if isinstance(op, CollectiveOp)})


def _translate(waves: StepOps, calls: list[Call], roles: Roles, rank: int) -> StepOps:
    """Return a step of ``rank``, given the waves and calls of its source."""
    source = roles.sources[rank]
    theirs, ours = roles.groups[source], roles.groups[rank]
    names = dict(zip(theirs, ours, strict=True))
    gathers = (call for call in calls if call.op in ("gather", "reduce") and call.members[call.peer or 0] != source)

    def translate(op: Any) -> Any:
        if isinstance(op, CollectiveOp):
            return replace(op, axis=names[op.axis])
        if not isinstance(op, SendOp | ReceiveOp):
            return op
        axis, _, label = str(op.tag).partition("/")
        members, tag, peer = ours[names[axis]], f"{names[axis]}/{label}", op.to if isinstance(op, SendOp) else op.source
        if peer is not None:  # the messages of a collective are tagged with its name, and a script's with a number
            peer = members[theirs[axis].index(peer)] if label.isidentifier() else peer + rank - source
        if isinstance(op, ReceiveOp):
            return replace(op, source=peer, tag=tag)
        size = op.payload_bytes
        if label == "gather" and (call := next(gathers)).op == "reduce":
            numel = split_evenly(sum(call.inputs), len(members))[members.index(rank)]
            size = numel * getattr(torch, call.dtype).itemsize
        return replace(op, to=peer or 0, tag=tag, payload_bytes=size)

    return tuple(tuple(map(translate, wave)) for wave in waves)
