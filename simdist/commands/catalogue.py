"""All that can be chosen by name, with its settings, read from the classes themselves."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from simdist.codecs import codecs
from simdist.communication.algorithms import collectives
from simdist.named_config import Kind
from simdist.registry import summary_of
from simdist.scenario import ATTACK, COMPRESSION, NETWORK, OPTIMIZER, OVERLAP, SCHEDULE, WORKLOAD, Scenario
from simdist.scenario.schema_docs import keys_of
from simdist.settings import Settings
from simdist.timing.compute.device_specs import CUSTOM, devices
from simdist.timing.compute.settings import STRAGGLERS
from simdist.tracking import trackers

Rows = list[tuple[str, str]]


def _of(kind: Kind) -> Callable[[], Rows]:
    return lambda: [(name, summary_of(thing)) for name, thing in kind.filled().items()]


def _codecs() -> Rows:
    stateless = [(name, summary_of(thing)) for name, thing in codecs.items()]
    # the other half of the catalogue: methods with a memory and robust rules, which go under compression.<axis>
    return stateless + [(f"compression: {name}", summary_of(thing)) for name, thing in COMPRESSION.filled().items()]


def _devices() -> Rows:
    own = (
        "your own numbers: compute.peak_flops, peak_memory, memory; one rate for all arithmetic and no launches until "
        "peaks, products, factorisation and launch say more"
    )
    return [*((name, device.summary) for name, device in devices.items()), (CUSTOM, own)]


def _models() -> Rows:
    from simdist.workloads.presets import presets

    return [(name, preset.summary) for name, preset in presets.items()]


def _collectives() -> Rows:
    return [(name, summary_of(thing)) for name, thing in collectives.items()]


LISTS: dict[str, Callable[[], Rows]] = {
    "optimizers": _of(OPTIMIZER),
    "codecs": _codecs,
    "compressions": _of(COMPRESSION),
    "topologies": _of(NETWORK),
    "collectives": _collectives,
    "overlap": _of(OVERLAP),
    "workloads": _of(WORKLOAD),
    "models": _models,
    "schedules": _of(SCHEDULE),
    "devices": _devices,
    "stragglers": _of(STRAGGLERS),
    "trackers": lambda: [(name, summary_of(tracker)) for name, tracker in trackers.items()],
    "attacks": _of(ATTACK),
}


def named() -> list[tuple[str, Any]]:
    """Return all that ``simdist list NAME`` shows by itself; a codec may be called as the method that sends by it."""
    kinds = (OPTIMIZER, COMPRESSION, ATTACK, SCHEDULE, WORKLOAD, OVERLAP, NETWORK)
    return [*(pair for kind in kinds for pair in kind.filled().items()), *codecs.items()]


def catalogue() -> dict[str, Any]:
    """Return ``lists`` of names with a line each, and ``settings`` by name: (title, keys) of each so called."""
    title = "a scenario's keys; `simdist list muon` has those of an optimizer called muon"
    settings: dict[str, list[Any]] = {}
    for name, thing in named():
        settings.setdefault(name, []).append([f"{name}: {summary_of(thing)}", _keys(thing)])
    lists = {kind: dict(rows()) for kind, rows in LISTS.items()}
    return {"lists": lists, "settings": settings, "keys": [title, _keys(Scenario)]}


def _keys(settings: type[Settings]) -> list[dict[str, str]]:
    return [key._asdict() for key in keys_of(settings)]
