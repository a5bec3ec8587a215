"""The division of a model between the clients and the server of split learning."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from torch import Tensor

from simdist._src.base.errors import InputError, suggest
from simdist._src.models.workload import Task, Unit
from simdist._src.training.parallelism.pass_order import sequential_segments
from simdist._src.training.parallelism.pipeline.split import find_split_points, split_model
from simdist._src.training.parallelism.pipeline.stage_task import StageTask

#: The index of the server's stage. The head comes before it and the tail, if any, after it.
BODY = 1


class Side(Task):
    """The stages that one side of the cut holds, as a task with one optimizer.

    Attributes:
        stages: The server's body, or a client's head and, in the U shape, its tail.
        owners: The index in the model of the stage to which each of :attr:`stretches` belongs.
    """

    def __init__(self, stages: Sequence[StageTask]) -> None:
        self.stages, self.whole = tuple(stages), stages[0].split.whole
        units: dict[str, Unit] = {}
        for unit in (unit for stage in stages for unit in stage.units):
            known = units.get(unit.name)
            params = unit.params if known is None else tuple(dict.fromkeys((*known.params, *unit.params)))
            units[unit.name] = replace(unit, params=params, gradients=())
        self.units = tuple(units.values())
        self.stretches = tuple(segment for stage in stages for segment in stage.stretches)
        self.owners = tuple(stage.index for stage in stages for _ in stage.stretches)
        self.samples_per_step, self.skips = self.whole.samples_per_step, self.whole.skips
        self.examples, self.data_shards = self.whole.examples, self.whole.data_shards
        self.scale_costs = self.whole.scale_costs
        self.label_counter = self.whole.label_counter if stages[-1].is_last else None

    def initial(self) -> dict[str, Tensor]:
        initial = self.whole.initial()
        return {param.name: initial[param.name] for unit in self.units for param in unit.params}

    def buffers(self) -> dict[str, Tensor]:
        return {name: x for stage in self.stages for name, x in stage.buffers().items()}

    def batch(self, slot: int, step: int) -> Any:
        return self.whole.batch(slot, step)

    def loss(self, params: dict[str, Tensor], batch: Any) -> Tensor:
        """Return the whole model's loss, given the parameters of both sides."""
        return self.whole.loss(params, batch)


def cut_model(task: Task, cut: str | None, tail: str | None) -> tuple[Side, Side]:
    """Return the client's and the server's side of a model.

    Args:
        cut: The server's first FSDP unit, or None for the first one that leaves the client some parameters.
        tail: The unit from which the client takes over again, or None if the server holds the rest.

    Raises:
        InputError: If the model cannot be cut there, or both sides would train the same parameter.
    """
    points = find_split_points(task.units, task.stretches or sequential_segments(task.units))
    names = [name for name, start in points.items() if start]
    if cut is None:
        cut = _choose_cut(task, names, points)
    _check_unit("cut", cut, names)
    if tail is not None:
        _check_unit("tail", tail, names[names.index(cut) + 1 :])
    split_at = [cut] if tail is None else [cut, tail]
    try:
        stages = split_model(task, len(split_at) + 1, split_at, lambda index: 1)
    except InputError as error:
        raise InputError(f"schedule.cut: got a model that cannot be split before {split_at}: {error}") from error
    for stage in stages:
        for param, owner in stage.borrowed.items():
            if BODY in (stage.index, owner):
                raise InputError(
                    f"schedule.tail: got {tail!r}, so that the clients and the server both use the trained parameter "
                    f"{param.name!r}; expected a tail that leaves all its uses with the clients, or untied weights"
                )
    return Side(stages[::2]), Side([stages[BODY]])


def _choose_cut(task: Task, names: Sequence[str], points: dict[str, int]) -> str:
    if not names:
        raise InputError(
            "schedule.cut: got a model without an FSDP unit at which it can be cut; expected a deeper model, or "
            "workload.units that name its blocks"
        )
    # Whether the root has parameters before the first block shows only in the stages.
    try:
        first = task.split_stages([points[names[0]]])[0]
    except InputError:
        return names[0]  # splitting there reports the reason
    return names[0] if first.params or len(names) == 1 else names[1]


def _check_unit(key: str, name: str, names: Sequence[str]) -> None:
    if name not in names:
        raise InputError(
            f"schedule.{key}: got {name!r}; expected one of the FSDP units at which the "
            f"{'server' if key == 'cut' else 'tail'} can begin: {', '.join(names) or 'there is none'}."
            f"{suggest(name, list(names))}"
        )
