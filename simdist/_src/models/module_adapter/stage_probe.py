"""Trial passes that find the parameters and buffers of each pipeline stage, and the tensors that cross between them."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from contextlib import AbstractContextManager
from typing import Any, NamedTuple

from torch import Tensor, nn
from torch.utils.weak import WeakIdKeyDictionary

from simdist._src.base.errors import InputError
from simdist._src.models.module_adapter.layout import ParamLayout, unit_of
from simdist._src.models.module_adapter.stage_values import SplitPoints, ValueKey, ValueTracker, list_tensors
from simdist._src.models.workload import Task

#: Prepares a trial pass and, within the context, provides the function that runs it.
Trial = Callable[[], AbstractContextManager[Callable[[], object]]]


class Crossing(NamedTuple):
    """A tensor that one stage sends to the next.

    Attributes:
        argument: Its position among the tensors that the next stage's first unit is called with, if it is one of them.
            This takes precedence over ``key``, which changes if the module drops layers at random.
    """

    key: ValueKey
    argument: int | None
    shape: tuple[int, ...]


class StageContents(NamedTuple):
    """The names of a stage's parameters and buffers, and the tensors that it sends (None for the last stage)."""

    params: frozenset[str]
    buffers: frozenset[str]
    outputs: tuple[Crossing, ...] | None


def describe_split(starts: Sequence[str]) -> str:
    """Return the beginning of an error message about a split before the units ``starts``."""
    return f"mesh.split_at: got a split before {', '.join(map(repr, starts))} (given, or chosen for mesh.stages)"


def probe_stages(
    task: Task, module: nn.Module, layout: ParamLayout, starts: Sequence[int], trials: Sequence[Trial]
) -> tuple[SplitPoints, list[StageContents]]:
    """Find the contents of the stages that begin with the forward segments ``starts`` of a task's module.

    Raises:
        InputError: If a batch skips a split point, a tensor that must cross one is not floating-point, or a buffer that
            training updates is used by several stages.
    """
    segments = task.stretches or ()
    units = {unit.name: module.get_submodule(unit.name) for unit in task.units if not unit.root}
    points = SplitPoints(units, tuple(segments[start].unit for start in starts))
    changing = task.buffers().keys() - layout.values().keys()
    while True:
        probes = [_run_probe(module, points, changing, trial) for trial in trials]
        traced = points.traced.union(*(probe.to_trace for probe in probes))
        if traced == points.traced:
            break
        points = points._replace(traced=traced)

    homes = {segment.unit: sum(start <= index for start in starts) for index, segment in enumerate(segments)}
    called = [name for name in units if name in homes]

    def find_users(name: str) -> set[int]:
        # A unit's tensors stay with it even if no trial batch uses them.
        unit = unit_of(name, called)
        home = {homes[unit]} if unit in units else set()
        return home.union(*(probe.users.get(name, ()) for probe in probes))

    stages = range(len(starts) + 1)
    # Any stage may turn out to use a trained parameter that has not been seen.
    params = {
        param.name: find_users(layout.owner(param.name)) or set(stages if param.moves else ())
        for unit in task.units
        for param in unit.params
    }
    buffers = {name: find_users(name) or {0} for name, _ in module.named_buffers()}
    for name in sorted(changing):
        if len(buffers[name]) > 1:
            raise InputError(
                f"{describe_split(points.starts)}, but the stages {sorted(buffers[name])} all use the buffer {name!r}, "
                "which training updates; expected a split that leaves its users in one stage"
            )
    return points, [
        StageContents(
            frozenset(name for name, users in params.items() if stage in users),
            frozenset(name for name, users in buffers.items() if stage in users),
            _merge_crossings([probe.list_crossings(stage) for probe in probes]) if stage < len(starts) else None,
        )
        for stage in stages
    ]


def _run_probe(module: nn.Module, points: SplitPoints, changing: Collection[str], trial: Trial) -> _StageProbe:
    with trial() as run:
        probe = _StageProbe(module, points, changing)
        with probe.track():
            run()
    if probe.stage < len(points.starts):
        raise InputError(
            f"{describe_split([points.starts[probe.stage]])}, but some batches skip that unit; expected one that "
            "every forward pass calls"
        )
    probe.note_replaced_buffers(probe.stage)
    return probe


def _merge_crossings(trials: Sequence[Sequence[Crossing]]) -> tuple[Crossing, ...]:
    merged: dict[int | ValueKey, Crossing] = {}
    for crossings in trials:
        for crossing in crossings:
            merged.setdefault(crossing.key if crossing.argument is None else crossing.argument, crossing)
    return tuple(merged.values())


class _StageProbe(ValueTracker):
    """Records which stages read each tensor in one pass of the whole module.

    Attributes:
        users: The stages that use each parameter and buffer, by name.
        to_trace: The units found to need tracing (see :class:`SplitPoints`).
    """

    def __init__(self, module: nn.Module, points: SplitPoints, changing: Collection[str]) -> None:
        self._module, self._buffers = module, {name: module.get_buffer(name) for name in changing}
        super().__init__(points, [*module.parameters(), *self._buffers.values()])
        self._named = {id(x): (name, x) for name, x in (*module.named_parameters(), *module.named_buffers())}
        self.users: dict[str, set[int]] = {}
        self.to_trace: set[str] = set()
        #: The stage that created each tracked tensor, its shape, and whether it is floating-point.
        self._created: dict[ValueKey, tuple[int, tuple[int, ...], bool]] = {}
        self._last_reader: dict[ValueKey, int] = {}
        self._arguments: list[list[ValueKey | None]] = []
        self._creators: Any = WeakIdKeyDictionary()

    def cross(self, arguments: Sequence[Tensor]) -> None:
        self._arguments.append([self.keys.get(x) for x in arguments])
        self.note_replaced_buffers(self.stage - 1)

    def admit(self, key: ValueKey, x: Tensor, replaceable: bool) -> Tensor:
        self._created[key] = self.stage, tuple(x.shape), x.is_floating_point()
        if key.place is None and not x.is_floating_point():
            self.to_trace.add(key.call[0])
        return x

    def observe(self, read: Sequence[Tensor], created: Sequence[Tensor]) -> None:
        for x in read:
            if id(x) in self._named:
                self.users.setdefault(self._named[id(x)][0], set()).add(self.stage)
            if (key := self.keys.get(x)) is not None:
                self._last_reader[key] = self.stage
            elif (creator := self._creators.get(x, self.running)) not in (self.running, None):
                self.to_trace.add(creator)
        if self.running is not None:
            for x in created:
                self._creators[x] = self.running

    def run_unit(self, name: str, call: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        result = call(*args, **kwargs)
        self.observe(list_tensors(result), ())
        return result

    def note_replaced_buffers(self, stage: int) -> None:
        """Count ``stage`` as a user of the buffers that were assigned a new tensor since the last call."""
        for name, before in self._buffers.items():
            if (now := self._module.get_buffer(name)) is not before:
                self.users.setdefault(name, set()).add(stage)
                self._buffers[name], self._named[id(now)] = now, (name, now)

    def list_crossings(self, stage: int) -> list[Crossing]:
        """Return the tracked tensors that exist at the end of ``stage`` and are read later."""
        crossings, arguments = [], self._arguments[stage]
        for key, (creator, shape, floating) in self._created.items():
            if creator <= stage < self._last_reader.get(key, 0):
                if not floating:
                    raise InputError(
                        f"{describe_split([self.points.starts[stage]])}, but later code uses a tensor of shape {shape} "
                        "that depends on earlier parameters and is not floating-point; expected a split that only "
                        "floating-point tensors cross"
                    )
                crossings.append(Crossing(key, arguments.index(key) if key in arguments else None, shape))
        return crossings
