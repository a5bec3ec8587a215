"""The catalog of components that can be selected by name, with their settings, built from the registries."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from simdist._src.base.settings import Settings
from simdist._src.base.settings.named_config import ComponentKind
from simdist._src.base.settings.registry import Registry, get_doc_summary
from simdist._src.clock.communication.algorithms import collectives
from simdist._src.clock.timing.compute.device_specs import CUSTOM, CUSTOM_GPU, devices
from simdist._src.clock.timing.compute.settings import STRAGGLERS
from simdist._src.runs.scenario import ATTACK, COMPRESSION, NETWORK, OPTIMIZER, OVERLAP, SCHEDULE, WORKLOAD, Scenario
from simdist._src.runs.scenario.privacy import NOISE, PrivacySettings
from simdist._src.runs.scenario.schema_docs import describe_settings
from simdist._src.runs.tracking import trackers
from simdist._src.worker.codecs import codecs

Rows = list[tuple[str, str]]

#: Component families: chapter title, scenario key and kind.
COMPONENT_CHAPTERS: tuple[tuple[str, str, ComponentKind], ...] = (
    ("Workloads", "workload", WORKLOAD),
    ("Optimizers", "optimizer", OPTIMIZER),
    ("Schedules", "schedule", SCHEDULE),
    ("Networks", "network", NETWORK),
    ("Overlap", "overlap", OVERLAP),
    ("Gradient compression and robust aggregation", "compression.replicas` or `compression.shards", COMPRESSION),
    ("Attacks", "attack", ATTACK),
    ("Privacy noise", "privacy.noise", NOISE),
    ("Stragglers", "compute.stragglers", STRAGGLERS),
)


def _summarize(registry: Registry[Any], prefix: str = "") -> Rows:
    return [(prefix + name, get_doc_summary(cls)) for name, cls in registry.items()]


def _rows_for(kind: ComponentKind) -> Callable[[], Rows]:
    return lambda: _summarize(kind.load_registry())


def _devices() -> Rows:
    custom_summary = (
        "user-defined device: set compute.peak_flops, peak_memory and memory; uses one FLOP rate and no launch "
        "overhead unless peaks, products, factorisation or launch are set"
    )
    gpu_summary = "a GPU on PCIe from its data sheet: set compute.peak_flops (16 bits), peak_memory and memory"
    presets = ((name, device.summary) for name, device in devices.items())
    return [*presets, (CUSTOM_GPU, gpu_summary), (CUSTOM, custom_summary)]


def _models() -> Rows:
    from simdist._src.models.presets import presets

    return [(name, preset.summary) for name, preset in presets.items()]


CATEGORIES: dict[str, Callable[[], Rows]] = {
    "optimizers": _rows_for(OPTIMIZER),
    # Also list stateful compressors and robust aggregators, which are set under compression.<axis>.
    "codecs": lambda: _summarize(codecs) + _summarize(COMPRESSION.load_registry(), "compression: "),
    "compressions": _rows_for(COMPRESSION),
    "topologies": _rows_for(NETWORK),
    "collectives": lambda: _summarize(collectives),
    "overlap": _rows_for(OVERLAP),
    "workloads": _rows_for(WORKLOAD),
    "models": _models,
    "schedules": _rows_for(SCHEDULE),
    "devices": _devices,
    "stragglers": _rows_for(STRAGGLERS),
    "trackers": lambda: _summarize(trackers),
    "attacks": _rows_for(ATTACK),
    "noises": _rows_for(NOISE),
}


def list_components() -> list[tuple[str, Any]]:
    """Return the (name, class) pairs that ``simdist list NAME`` accepts. A codec and a compressor can share a name."""
    kinds = (OPTIMIZER, COMPRESSION, ATTACK, SCHEDULE, WORKLOAD, OVERLAP, NETWORK, NOISE)
    named = (pair for kind in kinds for pair in kind.load_registry().items())
    return [*named, *codecs.items(), ("privacy", PrivacySettings)]


def build_catalog() -> dict[str, Any]:
    """Return the data behind ``simdist list``: summaries by category, settings by component, and scenario keys."""
    title = "Scenario keys. For the keys of a component, use `simdist list NAME`, such as `simdist list muon`."
    settings: dict[str, list[Any]] = {}
    for name, cls in list_components():
        settings.setdefault(name, []).append([f"{name}: {get_doc_summary(cls)}", _keys(cls)])
    lists = {kind: dict(rows()) for kind, rows in CATEGORIES.items()}
    return {"lists": lists, "settings": settings, "keys": [title, _keys(Scenario)]}


def _keys(settings: type[Settings]) -> list[dict[str, str]]:
    return [key._asdict() for key in describe_settings(settings)]
