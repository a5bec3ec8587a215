"""DiPaCo (Douillard et al., arXiv 2403.10616): replicas train different paths through shared modules."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, ClassVar, Literal, NamedTuple

from pydantic import Field
from torch import Tensor

from simdist._src.base.errors import InputError
from simdist._src.base.settings import PositiveInt
from simdist._src.models.workload import Unit
from simdist._src.training.parallelism import Values
from simdist._src.training.parallelism.job import Job
from simdist._src.training.parallelism.outer_optimizer import Outer, OuterLoopState
from simdist._src.training.parallelism.replica import Replica, WorkerState
from simdist._src.training.parallelism.validation import average_reports
from simdist._src.training.parallelism.weight_averaging import recompute_norm_statistics
from simdist._src.training.schedules.local.base import LocalProgram
from simdist._src.training.schedules.local.diloco import DiLoCo
from simdist._src.training.schedules.local.elastic_state import check_group_sizes
from simdist._src.training.schedules.local.outer_loop import drop_trained
from simdist._src.training.schedules.schedule import Conflicts, schedules
from simdist._src.worker.program import MeshShape, Worker, together
from simdist._src.worker.program.program import Report


class Module(NamedTuple):
    """One expert of one level: its trained parameters, and the replicas and the number of paths that use it."""

    units: tuple[Unit, ...]
    replicas: tuple[int, ...]
    paths: int


def assign_paths(replicas: int, paths: int) -> list[int]:
    """Return the path of each replica. Consecutive replicas share a path, as they share a data shard.

    >>> assign_paths(6, 4)
    [0, 0, 1, 2, 2, 3]
    """
    return [replica * paths // replicas for replica in range(replicas)]


def build_modules(units: Sequence[Unit], experts: Sequence[int], replicas: int, private_root: bool) -> list[Module]:
    """Divide a model into levels with ``experts`` copies each. A path's number has one digit per level.

    The levels are consecutive FSDP units, and the root unit is a further module. If there are too few units, the levels
    are consecutive parameters of all units.

    Raises:
        InputError: If there are more paths than replicas, or more levels than parameters.
    """
    paths, levels = math.prod(experts), len(experts)
    moving = [replace(unit, params=tuple(p for p in unit.params if p.moves), gradients=()) for unit in units]
    root, parts = ([unit for unit in moving if unit.params and unit.root == is_root] for is_root in (True, False))
    if len(parts) < levels:
        root, parts = [], [replace(unit, name=p.name, params=(p,)) for unit in moving for p in unit.params]
    if paths > replicas or levels > len(parts):
        raise InputError(
            f"schedule.experts: got {list(experts)}, which is {paths} paths through {levels} levels; expected at most "
            f"{replicas} paths (mesh.replicas) and {len(parts)} levels (trained parameters)"
        )
    # Each level's name, its units, and the expert that each path takes.
    choices = [("root", root, [path if private_root else 0 for path in range(paths)])] if root else []
    for level, count in enumerate(experts):
        own = [unit for i, unit in enumerate(parts) if i * levels // len(parts) == level]
        stride = math.prod(experts[level + 1 :])
        choices.append((f"level{level}", own, [path // stride % count for path in range(paths)]))
    path_of = assign_paths(replicas, paths)
    return [
        Module(
            tuple(
                replace(unit, name=f"{name}.expert{expert}/{unit.name}", root=False, calls=1) for unit in level_units
            ),
            tuple(replica for replica, path in enumerate(path_of) if chosen[path] == expert),
            chosen.count(expert),
        )
        for name, level_units, chosen in choices
        for expert in sorted(set(chosen))
    ]


def count_examples(shard_sizes: Sequence[int], replicas: int) -> list[float]:
    """Return each replica's part of the data, given that the shards supply equal, consecutive parts of each batch.

    >>> count_examples([10, 30], 4), count_examples([1, 2, 3, 4], 2)
    ([5.0, 5.0, 15.0, 15.0], [3.0, 7.0])
    """
    count = len(shard_sizes)
    return [
        sum(
            size * max(0, min((shard + 1) * replicas, (replica + 1) * count) - max(shard * replicas, replica * count))
            for shard, size in enumerate(shard_sizes)
        )
        / replicas
        for replica in range(replicas)
    ]


@schedules.register("dipaco")
class DiPaCo(DiLoCo):
    """DiPaCo: each replica trains one path, and each module runs DiLoCo among its paths (arXiv 2403.10616).

    The model is divided into levels, each with several experts that start from the same weights. A path takes one
    expert per level, and trains on its replicas' part of ``workload.partition``.

    Bytes: Each module all-reduced per round, among the replicas whose paths share it.

    Deviations: There is no router: ``val_loss`` is the mean of the paths' losses on all validation data. The final
    model is path 0, and path p is saved beside it as ``model/path<p>.safetensors``.

    Checked against: A plain loop (``tests/extras/catalog/schedules/test_dipaco.py``).

    Attributes:
        every: Steps between outer steps.
        experts: Number of experts in each level; their product is the number of paths. Null is ``[2, 2]``, or ``[2]``
            with fewer than four replicas.
        root: Whether all paths share the root FSDP unit (embedding and head), or each has its own. If the model has
            fewer other units than levels, the root is part of the levels instead.
        weighting: Weight each replica's change by the size of its ``data``, or all replicas equally.
        normalize: Scale the weights to sum to 1 within each module. Otherwise they sum to 1 over all replicas.
        rescale: Multiply a module's outer gradient by the square root of the number of paths that share it.
    """

    name: str = "dipaco"
    every: PositiveInt = 150
    experts: tuple[PositiveInt, ...] | None = Field(default=None, min_length=1)
    root: Literal["shared", "private"] = "shared"
    weighting: Literal["data", "uniform"] = "data"
    normalize: bool = True
    rescale: bool = True

    supports_stages: ClassVar[bool] = False
    uniform: ClassVar[bool] = False
    conflicts: ClassVar[Conflicts] = {"schedule.membership": "never synchronizes the whole model at once"}

    def program(self, job: Job) -> DiPaCoProgram:
        return DiPaCoProgram(job, self)


class DiPaCoState(NamedTuple):
    """A worker's inner training state, and the outer state (without ``trained``) of each module on its path."""

    trained: WorkerState
    modules: list[Any]


class _SharedModule(NamedTuple):
    """A module as one replica sees it: who shares it, its outer optimizer, and the factor on the replica's change."""

    replicas: tuple[int, ...]
    outer: Outer
    factor: float


class DiPaCoProgram(LocalProgram):
    """The DiPaCo worker program."""

    recomputes_norms: ClassVar[bool] = True

    def __init__(self, job: Job, settings: DiPaCo) -> None:
        super().__init__(job, settings)
        self.every, replicas = settings.every, job.mesh.replicas
        has_levels = sum(p.moves for unit in job.task.units for p in unit.params) > 1
        experts = settings.experts or ((2, 2) if replicas >= 4 and has_levels else (min(2, replicas),))
        modules = build_modules(job.task.units, experts, replicas, settings.root == "private")
        self.paths = assign_paths(replicas, math.prod(experts))
        weights = count_examples(job.task.shard_sizes(replicas) if settings.weighting == "data" else [1], replicas)
        self.modules: list[list[_SharedModule]] = [[] for _ in range(replicas)]
        for units, members, paths in modules:
            mesh = MeshShape(len(members), job.mesh.shards)
            outer = Outer(replace(settings.averages("replicas", job), mesh=mesh), self.replica, units)
            check_group_sizes(outer, {len(members)}, "schedule.experts")
            total = math.fsum(weights[r] for r in (members if settings.normalize else range(replicas)))
            for r in members:
                factor = len(members) * weights[r] / total * (math.sqrt(paths) if settings.rescale else 1.0)
                self.modules[r].append(_SharedModule(members, outer, factor))
        self.each_replica = Replica(replace(self.replica.job, judges="each"))

    def _list_modules(self, worker: Worker) -> list[_SharedModule]:
        assert worker.mesh.replicas.index is not None
        return self.modules[worker.mesh.replicas.index]

    async def start(self, worker: Worker) -> DiPaCoState:
        trained = await self.replica.start(worker.within("shards"))
        states = [m.outer.attach(worker.among(m.replicas), trained) for m in self._list_modules(worker)]
        return DiPaCoState(trained, list(map(drop_trained, states)))

    async def synchronize(self, worker: Worker, state: DiPaCoState, step: int) -> Any:
        if step % self.every:
            return state
        local, modules = self.get_shards(state), self._list_modules(worker)

        async def update(module: _SharedModule, own: OuterLoopState) -> OuterLoopState:
            group, outer = worker.among(module.replicas), module.outer
            change = {name: module.factor * x for name, x in outer.change(own, local).items()}
            own, mean = await outer.average_change(group, own, change, step)
            return await outer.update(group, own, mean)

        states = await together(*map(update, modules, state.modules, strict=True))
        anchors = [module.outer.layout.unstack(updated.anchor) for module, updated in zip(modules, states, strict=True)]
        return self.replace_shards(state._replace(modules=states), {k: x for part in anchors for k, x in part.items()})

    async def _gather_paths(self, worker: Worker, state: DiPaCoState) -> list[tuple[Values, Values]]:
        """Return each path's full parameters and buffers. A module is the mean over the replicas that share it."""
        local, replicas = self.replica.get_eval_shards(worker, state.trained), worker.mesh.measuring().replicas
        for module, stored in zip(self._list_modules(worker), state.modules, strict=True):
            sharers, anchor = worker.among(module.replicas).mesh.measuring(), module.outer.layout.unstack(stored.anchor)
            local |= {name: x - await sharers.replicas.mean(x - local[name]) for name, x in anchor.items()}
        assert replicas.index is not None
        same_path = worker.among([r for r, path in enumerate(self.paths) if path == self.paths[replicas.index]])
        params = await self.replica.whole(worker, local)
        buffers = await self.replica.combine_buffers(same_path, state.trained.buffers)

        async def broadcast(values: Values, root: int) -> Values:
            received = await together(*(replicas.broadcast(x, root) for x in values.values()))
            return dict(zip(values, received, strict=True))

        roots = map(self.paths.index, sorted(set(self.paths)))
        return [(await broadcast(params, root), await broadcast(buffers, root)) for root in roots]

    async def evaluate(self, worker: Worker, state: DiPaCoState) -> Report:
        report: Report = {}
        if self.job.judges != "each":
            scores = [await self.replica.score(worker, *path) for path in await self._gather_paths(worker, state)]
            report = {f"val_loss_path{path}": score["val_loss"] for path, score in enumerate(scores)}
            report |= average_reports(scores)
        if self.job.judges != "mean":
            each = await self.each_replica.losses(worker, {}, state.trained)
            report |= average_reports([each], "" if self.job.judges == "each" else "_each")
        return report

    async def gather_model(self, worker: Worker, state: DiPaCoState) -> dict[str, Tensor]:
        """Return path 0 under the model's own names, and every other path p under ``path<p>/<name>``."""
        values: Values = {}
        for path, (params, buffers) in enumerate(await self._gather_paths(worker, state)):
            computing = {name: self.job.precision.computing(x) for name, x in params.items()}
            model = params | buffers | await recompute_norm_statistics(self.job, worker, computing, buffers)
            values |= {f"path{path}/{name}" if path else name: x for name, x in model.items()}
        return values
