"""The division of a model's FSDP units among pipeline stages."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace

import numpy as np

from simdist._src.base.compute_types import add_operators
from simdist._src.base.errors import InputError, suggest
from simdist._src.models.stages import Stage
from simdist._src.models.workload import ParamSpec, Task, Unit
from simdist._src.training.parallelism.pass_order import sequential_segments
from simdist._src.training.parallelism.pipeline.stage_task import SplitModel, StageTask
from simdist._src.worker.program.forward_segment import ForwardSegment


def split_model(
    task: Task, count: int, split_at: Sequence[str] | None, count_in_flight: Callable[[int], int]
) -> tuple[StageTask, ...]:
    """Split a model into ``count`` stages.

    Args:
        split_at: The FSDP units with which the stages after the first begin. None balances the stages' FLOPs.
        count_in_flight: Returns how many micro-batches a stage may have between forward and backward.

    Raises:
        InputError: If the model cannot be split in this way.
    """
    segments = task.stretches or sequential_segments(task.units)
    points = find_split_points(task.units, segments)
    starts = _balance(segments, points, count) if split_at is None else _look_up(split_at, points)
    models = task.split_stages(starts)
    spans = [range(first, end) for first, end in zip((0, *starts), (*starts, len(segments)), strict=True)]
    specs = {param.name: param for unit in task.units for param in unit.params}
    if modified := sorted(specs.keys() & task.buffers().keys()):
        raise InputError(
            f"mesh.stages: got {count} for a model whose forward pass modifies the parameter {modified[0]!r}; "
            "expected 1, or a buffer in its place"
        )
    users = {name: [index for index, model in enumerate(models) if name in model.params] for name in specs}
    homes = {segment.unit: index for index, span in enumerate(spans) for segment in segments[span.start : span.stop]}
    stored: list[set[str]] = [set() for _ in models]
    for unit in task.units:
        for param in unit.params:
            # Every user keeps a copy of a frozen parameter. An unused one stays with its unit.
            for index in (users[param.name][:1] if param.moves else users[param.name]) or [homes.get(unit.name, 0)]:
                stored[index].add(param.name)
    ties = [(specs[name], used[0], user) for name, used in users.items() if specs[name].moves for user in used[1:]]
    split = SplitModel(task)
    for index, (model, span) in enumerate(zip(models, spans, strict=True)):
        stage = _build_stage(split, model, index, stored[index], segments, span)
        stage.in_flight = count_in_flight(index)
        stage.differentiated = any(specs[name].moves for names in stored[: index + 1] for name in names)
        stage.borrowed = {param: owner for param, owner, user in ties if user == index}
        stage.lent = [(param, user) for param, owner, user in ties if owner == index]
        split.stages.append(stage)
    return tuple(split.stages)


def find_split_points(units: Sequence[Unit], segments: Sequence[ForwardSegment]) -> dict[str, int]:
    """Return the first segment of each unit that the root calls directly and exactly once, by unit name."""
    roots = {unit.name for unit in units if unit.root}
    calls = Counter(segment.unit for segment in segments if segment.begins)
    points = {}
    depth = 0
    for index, segment in enumerate(segments):
        if segment.unit not in roots:
            if segment.begins and not depth and calls[segment.unit] == 1:
                points[segment.unit] = index
            depth += segment.begins - segment.ends
    return points


def _look_up(names: Sequence[str], points: dict[str, int]) -> tuple[int, ...]:
    for name in names:
        if name not in points:
            raise InputError(
                f"mesh.split_at: got {name!r}; expected an FSDP unit that is called once and is not inside another "
                f"one: {_abbreviate(list(points))}.{suggest(name, list(points))}"
            )
    starts = tuple(points[name] for name in names)
    if 0 in starts or list(starts) != sorted(set(starts)):
        raise InputError(
            f"mesh.split_at: got {list(names)}, which leaves a stage empty; expected distinct units in the order of "
            f"the forward pass: {_abbreviate([name for name, start in points.items() if start])}"
        )
    return starts


def _abbreviate(names: Sequence[str]) -> str:
    return ", ".join(names if len(names) <= 6 else [*names[:4], "...", names[-1]]) or "the model has none"


def _balance(segments: Sequence[ForwardSegment], points: dict[str, int], count: int) -> tuple[int, ...]:
    """Return the split with the fewest FLOPs in the slowest stage and, among those, the most even one."""
    if count > max(1, len(points)):
        raise InputError(
            f"mesh.stages: got {count} for a model with {len(points)} blocks at which it can be split "
            f"({_abbreviate(list(points))}); expected at most {max(1, len(points))}, or a deeper model"
        )
    edges = [0, *list(points.values())[1:], len(segments)]
    total = np.cumsum([0.0, *(max(1.0, segment.forward_flops + segment.backward_flops) for segment in segments)])[edges]
    # work[i, j] is the cost of a stage from edge i to edge j.
    work = np.where(np.triu(np.ones((len(edges),) * 2, dtype=bool), 1), total[None, :] - total[:, None], np.inf)
    slowest = work[0]
    for _ in range(count - 1):
        slowest = np.maximum(slowest[:, None], work).min(0)
    squares = np.where(work <= slowest[-1], work * work, np.inf)
    best = squares[0]
    choices = []
    for _ in range(count - 1):
        candidates = best[:, None] + squares
        best = candidates.min(0)
        choices.append(candidates.argmin(0))
    edge = len(edges) - 1
    starts = []
    for choice in reversed(choices):
        edge = int(choice[edge])
        starts.append(edges[edge])
    return tuple(reversed(starts))


def _build_stage(
    split: SplitModel, model: Stage, index: int, stored: set[str], segments: Sequence[ForwardSegment], span: range
) -> StageTask:
    """Return the stage that stores the parameters ``stored`` and runs the segments ``span``."""
    own: dict[str, tuple[ParamSpec, ...]] = {}
    for unit in split.whole.units:
        if params := tuple(param for param in unit.params if param.name in stored):
            own[unit.name] = params
    kept = [number for number in span if segments[number].unit in own]
    if not kept:
        raise InputError(
            f"mesh.split_at: got a split whose stage {index} has no parameters of its own; expected other split points"
        )
    # A segment without parameters in this stage, such as a tied head, is counted with the segment before it.
    covered = [range(first, end) for first, end in zip((span.start, *kept[1:]), (*kept[1:], span.stop), strict=True)]
    stretches = [
        segments[number]._replace(
            forward_flops=sum(segments[other].forward_flops for other in part),
            backward_flops=sum(segments[other].backward_flops for other in part),
            forward_operators=add_operators(segments[other].forward_operators for other in part),
            backward_operators=add_operators(segments[other].backward_operators for other in part),
            dtypes=tuple(share for other in part for share in segments[other].dtypes),
        )
        for number, part in zip(kept, covered, strict=True)
    ]
    units = []
    for unit in (unit for unit in split.whole.units if unit.name in own):
        places = [place for place, segment in enumerate(stretches) if segment.unit == unit.name]
        if places:  # the root's call begins and ends in each stage
            stretches[places[0]] = stretches[places[0]]._replace(begins=True)
            stretches[places[-1]] = stretches[places[-1]]._replace(ends=True)
        units.append(
            replace(
                unit,
                params=own[unit.name],
                forward_flops=sum(stretches[place].forward_flops for place in places),
                backward_flops=sum(stretches[place].backward_flops for place in places),
                gradients=unit.gradients if own[unit.name] == unit.params else (),
            )
        )
    return StageTask(split, model, index, tuple(units), tuple(stretches), tuple(covered))
