"""The slowest simulations of a report, in the planner's disk cache. With them, a repeated report needs no PyTorch."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import fields
from functools import partial
from typing import Any, NamedTuple, get_type_hints

import numpy as np
from pydantic import ConfigDict, TypeAdapter

from simdist._src.base.errors import InputError
from simdist._src.extras.planner.cache_entries import (
    build_key,
    is_caching,
    parse_steps,
    read_entry,
    serialize_steps,
    write_entry,
)
from simdist._src.reports.compare.comparison import Comparison
from simdist._src.reports.compare.link_map import LinkMap, MethodTimes
from simdist._src.reports.compare.link_surface import Patch
from simdist._src.reports.compare.real_size import RealSizeComparison
from simdist._src.reports.simulation.one_site_plan import OneSitePlan
from simdist._src.reports.simulation.required_bandwidth import tabulate_method_utilization
from simdist._src.reports.summary_tables.utilization import UtilizationTable
from simdist._src.runs.resume_validation import TIMING_SECTIONS
from simdist._src.runs.retime.inputs import names_outside_inputs, read_shown_config
from simdist._src.runs.retime.repeated_steps import RepeatedSteps
from simdist._src.runs.scenario.timing_config import Conditions
from simdist._src.runs.storage.repetition import Repetition
from simdist._src.runs.storage.run_reader import Run

#: The files of a run that its simulations read, besides its settings.
_RUN_FILES = ("program.json", "steps.parquet", "summary.json")


class CachedKind(NamedTuple):
    """A kind of result, with its conversions to and from plain data."""

    name: str
    serialize: Callable[[Any], dict[str, Any]]
    parse: Callable[[dict[str, Any]], Any]


def load_or_compute[T](kind: CachedKind, runs: Iterable[Run], inputs: object, compute: Callable[[], T]) -> T:
    """Return the result of ``compute``, which may depend only on the runs and on the plain data ``inputs``.

    Nothing is cached for runs that name code or files from outside simdist, since those may change.
    """
    return load_or_start(kind, runs, inputs, lambda: compute)()


def load_or_start[T](
    kind: CachedKind, runs: Iterable[Run], inputs: object, start: Callable[[], Callable[[], T]]
) -> Callable[[], T]:
    """Like :func:`load_or_compute`, for a computation that ``start`` begins. Both return a function that waits."""
    parts = [_identify(part) for run in runs for part in (run, *run.budgets)] if is_caching() else [None]
    if None in parts or (key := build_key(kind.name, parts, inputs)) is None:
        return start()
    stored: T | None = read_entry(key, kind.parse)
    if stored is not None:
        return lambda: stored
    wait = start()

    def wait_and_store() -> T:
        result = wait()
        write_entry(key, kind.serialize(result))
        return result

    return wait_and_store


def _identify(run: Run) -> list[object] | None:
    try:
        settings = read_shown_config(run)
        hashes = [hashlib.sha256((run.recorded_path / name).read_bytes()).hexdigest() for name in _RUN_FILES]
    except InputError, OSError:  # the simulation reports it
        return None
    if names_outside_inputs(settings, run.saved):
        return None
    return [run.label, repr({**run.saved, **settings.to_dict()}), *hashes]


def _serialize_patches(patches: Sequence[Patch]) -> list[Any]:
    return [[patch.borders.tolist(), patch.planes.tolist()] for patch in patches]


def _parse_patches(data: Sequence[Any]) -> list[Patch]:
    return [Patch(np.array(borders), np.array(planes)) for borders, planes in data]


def _serialize_link_map(links: LinkMap) -> dict[str, Any]:
    methods = {
        label: [[*map(_serialize_patches, times.parts)], [*times.targets.items()], times.curve, times.paid]
        for label, times in links.methods.items()
    }
    return {"map": links._asdict() | {"methods": methods}}


def _parse_link_map(data: dict[str, Any]) -> LinkMap:
    methods = {
        label: MethodTimes([*map(_parse_patches, parts)], dict(targets), curve, paid)
        for label, (parts, targets, curve, paid) in data["map"]["methods"].items()
    }
    values: dict[str, Any] = {
        name: tuple(value) if isinstance(value, list) else value for name, value in data["map"].items()
    }
    values["methods"] = methods
    return LinkMap(**values)


def _serialize_one_site(plan: OneSitePlan) -> dict[str, Any]:
    steps, settings = plan
    conditions = Conditions(**{name: getattr(settings, name) for name in ("mesh", *TIMING_SECTIONS)})
    return {"steps": serialize_steps(steps.recording), "repeat": [*steps.repetition], "settings": conditions.to_dict()}


def _parse_one_site(data: dict[str, Any]) -> OneSitePlan:
    steps = RepeatedSteps(parse_steps(data["steps"]), Repetition(*data["repeat"]))
    return OneSitePlan(steps, Conditions.model_validate(data["settings"]))


def _adapt_fields() -> Mapping[str, TypeAdapter[Any]]:
    """Return the converters of the fields that a second size has, other than its surfaces."""
    hints = get_type_hints(RealSizeComparison)
    names = [field.name for field in fields(RealSizeComparison) if field.name not in ("surfaces", "larger_batch")]
    # mypy cannot check a type that is built at run time.
    return {name: TypeAdapter(tuple[hints[name]], config=_WITH_INFINITY) for name in names}  # type: ignore[valid-type]


def _serialize_second_size(size: RealSizeComparison) -> dict[str, Any]:
    texts = {name: adapter.dump_json((getattr(size, name),)).decode() for name, adapter in _adapt_fields().items()}
    return {
        "fields": texts,
        "surfaces": {label: _serialize_patches(surface) for label, surface in size.surfaces.items()},
    }


def _parse_second_size(data: dict[str, Any]) -> RealSizeComparison:
    values = {name: adapter.validate_json(data["fields"][name])[0] for name, adapter in _adapt_fields().items()}
    surfaces = {label: _parse_patches(surface) for label, surface in data["surfaces"].items()}
    return RealSizeComparison(**values, surfaces=surfaces)


def load_utilization(comparison: Comparison, changes: Mapping[str, Any]) -> UtilizationTable:
    """Return the comparison's utilization table, from the cache unless ``changes`` may name files or code."""
    tabulate = partial(tabulate_method_utilization, comparison, changes)
    if changes:
        return tabulate()
    return load_or_compute(_UTILIZATION, comparison.first_runs.values(), [*comparison.first_runs], tabulate)


def _adapt_utilization() -> TypeAdapter[tuple[UtilizationTable]]:
    return TypeAdapter(tuple[UtilizationTable], config=_WITH_INFINITY)


def _serialize_utilization(table: UtilizationTable) -> dict[str, Any]:
    return {"table": _adapt_utilization().dump_json((table,)).decode()}


def _parse_utilization(data: dict[str, Any]) -> UtilizationTable:
    return _adapt_utilization().validate_json(data["table"])[0]


_WITH_INFINITY = ConfigDict(ser_json_inf_nan="constants")
LINK_MAP = CachedKind("link map", _serialize_link_map, _parse_link_map)
ONE_SITE = CachedKind("one site", _serialize_one_site, _parse_one_site)
SECOND_SIZE = CachedKind("second size", _serialize_second_size, _parse_second_size)
_UTILIZATION = CachedKind("utilization", _serialize_utilization, _parse_utilization)
