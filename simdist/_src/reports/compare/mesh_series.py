"""Detection of methods that were run on several sizes of the mesh, and their division into series of growing meshes."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import pairwise
from typing import Any, TypeAlias

from simdist._src.reports.compare.methods import Method
from simdist._src.reports.compare.rungs import Rung, format_position
from simdist._src.runs.storage.config_diff import canonical_json, flatten_config, is_within
from simdist._src.runs.storage.grouping import group_by, identify_runs
from simdist._src.runs.storage.labels import format_setting
from simdist._src.runs.storage.stored_mesh import get_mesh_shape
from simdist._src.worker.program.mesh_shape import MeshShape

#: Ascending numbers of workers, and the methods on each. A method has the same label on all of them.
MethodsByWorkers: TypeAlias = dict[int, list[Method]]

_AXES = ("replicas", "shards", "stages", "tensor")
#: Settings that are adapted to a mesh. If the mesh determines one of them, it tells no methods apart.
_ADAPTED_KEYS = ("mesh", "workload.batch", "accumulate", "steps", "network", "compute.groups", "launch.tokens_per_step")


def find_mesh_series(methods: Mapping[Rung | None, Sequence[Method]]) -> dict[str, MethodsByWorkers]:
    """Return the series of meshes on which the methods were run, by what tells each series from the others.

    Args:
        methods: those of each rung, or all of them under None.
    """
    found = {}
    for family, members in _group_rungs(methods).items():
        if len({_get_shape(method).workers for method in members}) < 2:
            continue
        for fixed, some in _split_by_axis(_label_without_mesh(members)).items():
            ordered = sorted(some, key=lambda method: _get_shape(method).workers)
            lines = group_by(ordered, lambda method: method.label).values()
            # Otherwise the mesh is a part of the methods, as when one run on a single site is added as a reference.
            if 2 * sum(len(line) for line in lines if len(line) > 1) > len(ordered):
                title = ", ".join(filter(None, [family, fixed]))
                found[title] = group_by(ordered, lambda method: _get_shape(method).workers)
    return found


def _get_shape(method: Method) -> MeshShape:
    return get_mesh_shape(method.runs[0])


def _find_mesh_keys(meshes: Sequence[object], settings: Sequence[Mapping[str, Any]]) -> set[str]:
    """Return the keys that have a single value on each mesh."""
    pairs = [*zip(meshes, settings, strict=True)]
    keys = {key for config in settings for key in config}
    return {
        key for key in keys if len({(mesh, canonical_json(flat.get(key))) for mesh, flat in pairs}) == len({*meshes})
    }


def _group_rungs(methods: Mapping[Rung | None, Sequence[Method]]) -> dict[str, list[Method]]:
    """Pool the methods of the rungs that differ only in their mesh, and in settings that change along with it."""
    positions = [rung.position if rung else {} for rung in methods]
    paired = _find_mesh_keys([frozenset(map(_get_shape, runs)) for runs in methods.values()], positions)
    families: dict[str, list[Method]] = {}
    for position, members in zip(positions, methods.values(), strict=True):
        title = format_position({key: value for key, value in position.items() if key not in paired})
        families.setdefault(title, []).extend(members)
    return families


def _label_without_mesh(methods: Sequence[Method]) -> list[Method]:
    """Relabel the methods so that those which differ only by their mesh have one label."""
    shapes = [*map(_get_shape, methods)]
    names = [method.label for method in methods]
    if len({*names}) == len(names):  # otherwise they come from rungs, which share their labels already
        settings = [flatten_config(method.runs[0].scenario) for method in methods]
        names = _name_across_meshes(shapes, settings)
    # A method that sets its own mesh is the same on every rung.
    groups = group_by(zip(names, methods, strict=True), lambda named: (named[0], _get_shape(named[1])))
    return [replace(group[0][1], label=name) for (name, _), group in groups.items()]


def _name_across_meshes(shapes: Sequence[MeshShape], settings: Sequence[Mapping[str, Any]]) -> list[str]:
    def is_distinct(names: Sequence[str]) -> bool:
        return len({*zip(names, shapes, strict=True)}) == len(names)

    def name_without(keys: set[str]) -> list[str]:
        kept = [{key: value for key, value in config.items() if key not in keys} for config in settings]
        return [identity.method for identity in identify_runs(kept)]

    labels = [str(config.get("label") or "") for config in settings]
    spans_meshes = len({*zip(labels, shapes, strict=True)}) > len({*labels})
    if spans_meshes and all(labels) and is_distinct(labels):
        return labels
    adapted = {key for key in _find_mesh_keys(shapes, settings) if is_within(key, _ADAPTED_KEYS)}
    # A label that occurs on one mesh only, such as "Muon on 8", cannot name a line.
    if not spans_meshes and is_distinct(names := name_without({*adapted, "label"})):
        return names
    return name_without(adapted)


def _split_by_axis(methods: Sequence[Method]) -> dict[str, Sequence[Method]]:
    """Return one series if each method's meshes only grow, and otherwise series along single axes of the mesh."""
    lines = group_by(methods, lambda method: method.label).values()
    if all(_is_growing([*map(_get_shape, line)]) for line in lines):
        return {"": methods}
    shapes = sorted({*map(_get_shape, methods)}, key=lambda shape: shape.sizes)
    varied = [axis for axis in (*_AXES, "experts") if len({getattr(shape, axis) for shape in shapes}) > 1]
    candidates: dict[str, list[MeshShape]] = {}
    for axis in varied:
        for shape in shapes:
            fixed = (_format_axis(other, getattr(shape, other)) for other in varied if other != axis)
            candidates.setdefault(", ".join(fixed), []).append(shape)
    series = {}
    remaining = shapes
    for title, meshes in sorted(candidates.items(), key=lambda item: -len(item[1])):
        if len(meshes) > 1 and _is_growing(meshes) and {*meshes} & {*remaining}:
            series[title] = meshes
            remaining = [shape for shape in remaining if shape not in meshes]
    if len({shape.workers for shape in remaining}) == len(remaining):
        series["other meshes" if series else ""] = remaining
    return {title: [method for method in methods if _get_shape(method) in shapes] for title, shapes in series.items()}


def _format_axis(axis: str, size: int) -> str:
    text = format_setting(f"mesh.{axis}", size)
    return text.removesuffix("s") if size == 1 else text


def _is_growing(shapes: Sequence[MeshShape]) -> bool:
    """Return whether the meshes have distinct sizes, and no axis shrinks from one to the next larger."""
    return all(
        small.workers < large.workers and all(getattr(small, axis) <= getattr(large, axis) for axis in _AXES)
        for small, large in pairwise(sorted(shapes, key=lambda shape: shape.workers))
    )
