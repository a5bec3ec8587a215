"""A short description of the experiment behind a comparison, read from the saved scenarios."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from pathlib import PurePath
from typing import Any

from simdist._src.base.settings.units import format_epochs
from simdist._src.reports.compare.assumptions import flatten_assumptions, format_changes, list_shown_changes
from simdist._src.reports.compare.comparison import Comparison
from simdist._src.reports.compare.conditions import TIMING, summarize_differences
from simdist._src.reports.compare.privacy import describe_privacy
from simdist._src.reports.summary_tables.timing_settings import list_taken_buckets
from simdist._src.runs.storage.config_diff import flatten_config
from simdist._src.runs.storage.imported_losses import describe_files
from simdist._src.runs.storage.labels import LABEL_DEFINITIONS, display_name, format_setting, join_words, rate_label
from simdist._src.runs.storage.launched_scripts import format_script
from simdist._src.runs.storage.run_reader import Run
from simdist._src.runs.storage.stored_latency import describe_stored_latency
from simdist._src.runs.storage.stored_mesh import get_mesh_shape

_MODEL_SIZES = ("width", "hidden", "depth", "context", "rows", "columns")
_RANK_KEYS = ("optimizer.rank", "optimizer.rank_fraction", "compression.replicas.rank", "compression.shards.rank")
_CORPORA = {"stdlib": "Python standard library sources", "torch": "PyTorch sources", "fineweb": "FineWeb"}


def describe_experiment(comparison: Comparison) -> dict[str, str]:
    """Return heading -> short description of the model, data, device mesh, timing and low-rank settings.

    Launched scripts are described by their commands instead. Headings that do not apply are omitted.
    """
    settings = [flatten_config(run.scenario) for run in comparison.shown_runs if not run.launched]
    changes = (change for run in comparison.shown_runs for change in format_changes(list_shown_changes(run)))
    timing = {
        "Device": _describe_devices(comparison),
        "Network": _describe_network(comparison),
        "Overlap": _describe_overlap(comparison),
        "Buckets": _describe_buckets(comparison),
        "Retimed with": join_words([*dict.fromkeys(changes)], limit=6),
    }
    facts = _describe_scenarios(comparison, settings) if settings else {}
    facts |= _describe_scripts(comparison) | timing | {"Rank": _describe_ranks(settings)}
    facts["Losses"] = describe_files([run.summary for run in comparison.shown_runs])
    return {heading: text for heading, text in facts.items() if text}


def summarize_experiment(comparison: Comparison) -> dict[str, str]:
    """Return the part of :func:`describe_experiment` without which times or losses would be misread."""
    facts = describe_experiment(comparison) | {"Network": _describe_network(comparison, with_sites=False)}
    headings = ("Network", "Overlap", "Buckets", "Retimed with", "Losses")
    return {heading: facts[heading] for heading in headings if facts.get(heading)}


def _describe_scripts(comparison: Comparison) -> dict[str, str]:
    runs = [run for run in comparison.shown_runs if run.launched]
    if not runs:
        return {}
    settings = [flatten_config(run.scenario) for run in runs]
    commands = _list_values(format_script(config, config.get("launch.args", ())) for config in settings)
    workers = _list_values(f"{count:,}" for count in sorted({run.summary.get("workers", 1) for run in runs}))
    steps = _list_values(f"{count:,}" for count in sorted({len(run.steps["step"]) for run in runs}))
    codecs = (
        format_setting(key, config[key]) for config in settings for key in config if key.startswith("launch.wire.")
    )
    return {
        "Script": f"{commands}; {_count(workers, 'worker')}, {_count(steps, 'step')}",
        "Codecs": join_words([*dict.fromkeys(codecs)], limit=6),
    }


def _describe_scenarios(comparison: Comparison, settings: Sequence[Mapping[str, Any]]) -> dict[str, str]:
    steps = _list_values(f"{count:,}" for count in sorted({config.get("steps", 1) for config in settings}))
    if ends := sorted({budget.scenario["steps"] for run in comparison.shown_runs for budget in run.budgets}):
        steps = f"budgets of {ends[0]:,} to {ends[-1]:,}"
    seeds = _list_values(map(str, sorted({len(method.runs) for method in comparison.shown})))
    partitions = _list_values(str(config.get("workload.partition.name") or "none") for config in settings)
    divided = "" if partitions == "none" else f"partition: {partitions}"
    summaries = [run.summary for run in comparison.shown_runs if "global_batch" in run.summary]
    sizes = sorted({(summary["global_batch"], summary.get("batch_unit", "")) for summary in summaries})
    batches = f"global batch {_list_values(f'{size:,} {unit}'.strip() for size, unit in sizes)}" if sizes else ""
    epochs = {budget.summary.get("epochs") or 0 for run in comparison.shown_runs for budget in (run, *run.budgets)}
    repeats = f"{'up to ' * (len(epochs) > 1)}{format_epochs(max(epochs))}" if max(epochs) > 1 else ""
    data = [_list_values(map(_describe_data, settings)), divided, batches]
    data += [_count(steps, "step"), repeats, _count(seeds, "seed")]
    return {
        "Model": _describe_models(settings),
        "Data": ", ".join(filter(None, data)),
        "Mesh": _describe_meshes(settings),
        "Schedule": _describe_schedules(settings),
        "Privacy": describe_privacy(comparison.shown_runs),
    }


def define_labels(comparison: Comparison) -> list[str]:
    """Return a one-sentence definition for each plotted method whose label needs one."""
    return [
        f"{label} {definition}."
        for label, definition in LABEL_DEFINITIONS.items()
        if any(label in method.label for method in comparison.shown)
    ]


def _list_values(values: Iterable[str]) -> str:
    return join_words([*dict.fromkeys(filter(None, values))], "or", limit=6)


def _count(number: str, noun: str) -> str:
    return f"{number} {noun}{'' if number == '1' else 's'}"


def _describe_models(settings: Iterable[Mapping[str, Any]]) -> str:
    by_name: dict[str, list[Mapping[str, Any]]] = {}
    for run_settings in settings:
        name = run_settings.get("workload.model") or run_settings.get("workload.name", "")
        by_name.setdefault(PurePath(str(name)).name, []).append(run_settings)
    models = []
    for name, group in by_name.items():
        sizes = {
            key: _list_values(str(config.get(f"workload.{key}") or "") for config in group) for key in _MODEL_SIZES
        }
        text = ", ".join(f"{key} {values}" for key, values in sizes.items() if values)
        models.append(f"{name} ({text})" if text else name)
    return _list_values(models)


def _describe_data(settings: Mapping[str, Any]) -> str:
    if settings.get("losses.file"):
        return ""
    for key in ("corpus", "dataset", "images"):
        if source := str(settings.get(f"workload.{key}") or ""):
            return _CORPORA.get(source, PurePath(source).name)
    return "built into the workload"


def _describe_meshes(settings: Sequence[Mapping[str, Any]]) -> str:
    staged = any(config.get("mesh.stages", 1) != 1 for config in settings)
    axes: tuple[str, ...] = ("replicas", "stages", "shards") if staged else ("replicas", "shards")
    split = any(config.get("mesh.tensor", 1) != 1 for config in settings)
    axes = (*axes, "tensor") if split else axes
    meshes = [*dict.fromkeys(tuple(str(config.get(f"mesh.{axis}", 1)) for axis in axes) for config in settings)]
    if len(meshes) > 1 or split:
        return f"{_list_values(map(' × '.join, meshes))} ({' × '.join(axes)})"
    [mesh] = meshes
    replicas, shards = mesh[0], mesh[-1]
    if replicas == shards == "1":
        return f"{mesh[1]} pipeline stages" if staged else "1 worker"
    sizes = " × ".join(_count(size, axis.removesuffix("s")) for size, axis in zip(mesh, axes, strict=True))
    # DDP and HSDP mean that the replicas average their gradients at every step, which other schedules need not do.
    if replicas != "1" and _describe_schedules(settings):
        return sizes if shards == "1" else f"{sizes} (FSDP in each {'pipeline stage' if staged else 'replica'})"
    kind = "FSDP" if replicas == "1" else "DDP" if shards == "1" else "HSDP"
    return f"{sizes} ({kind}{' in each pipeline stage' if staged else ''})"


def _describe_schedules(settings: Sequence[Mapping[str, Any]]) -> str:
    """List the schedules; return an empty string if all runs have the default one, whose display name is empty."""
    names = [str(config.get("schedule.name") or "") for config in settings]
    return _list_values(name.rpartition(":")[2] for name in names) if any(map(display_name, names)) else ""


def _describe_devices(comparison: Comparison) -> str:
    def describe(run: Run) -> str:
        compute = run.conditions["compute"]
        if not compute.get("device"):
            return ""
        if compute.get("profile"):
            return f"simulated {compute['device']} with measured times"
        if "compute.software" in flatten_assumptions(run):
            scaled = "" if compute.get("scale") is None else ", scaled to a measured step"
            return f"simulated {compute['device']} with {compute['software']} software{scaled}"
        mfu = compute.get("mfu")
        return f"simulated {compute['device']}" + (f" at {100 * mfu:g}% MFU" if isinstance(mfu, float | int) else "")

    return _list_values(map(describe, comparison.shown_runs))


def _describe_network(comparison: Comparison, with_sites: bool = True) -> str:
    """Describe the network on which the reported times were simulated, which may differ from the one in training."""
    networks = [run.conditions["network"] for run in comparison.shown_runs]
    parts = [_list_values(PurePath(str(network.get("topology", ""))).name for network in networks)]
    if rates := comparison.timings.common or sorted(filter(None, (run.bandwidth for run in comparison.shown_runs))):
        parts.append(" to ".join(dict.fromkeys(map(rate_label, (rates[0], rates[-1])))))
    uploads = (rate for network in networks for rate in (network.get("upload"), *(network.get("uploads") or ())))
    if upload := _list_values(format_setting("network.bandwidth", rate) for rate in uploads):
        parts.append(f"upload {upload}")
    parts.append(describe_latency(comparison))
    inner = _list_values(format_setting("network.bandwidth", network.get("island_bandwidth")) for network in networks)
    if inner and with_sites:
        parts.append(f"{inner} within sites")
    return ", ".join(filter(None, parts))


def describe_latency(comparison: Comparison) -> str:
    """Return the one-way latency of the shown runs as a phrase; empty if their links have several."""
    networks = ((run.conditions["network"], run.summary.get("workers", 1)) for run in comparison.shown_runs)
    latency = _list_values(describe_stored_latency(*item) for item in networks)
    return f"latency {latency}" if latency else ""


def _describe_overlap(comparison: Comparison) -> str:
    return _list_values(PurePath(str(run.conditions["overlap"].get("policy"))).name for run in comparison.shown_runs)


def _list_bucket_settings(comparison: Comparison) -> str:
    runs = (run for run in comparison.shown_runs if get_mesh_shape(run).replicas > 1)
    return _list_values(str(run.conditions["overlap"].get("buckets") or "") for run in runs)


def _describe_buckets(comparison: Comparison) -> str:
    """Name the values of ``overlap.buckets``, and the numbers that ``auto`` took."""
    settings = _list_bucket_settings(comparison)
    taken = (latencies for by_network in list_taken_buckets(comparison).values() for latencies in by_network.values())
    numbers = sorted(
        {number for choice in taken if choice for number in (choice["buckets"], *choice.get("other_buckets", ()))}
    )
    return f"{settings} (took {_list_values(map(str, numbers))})" if numbers else settings


def summarize_assumptions(comparison: Comparison, over_links: bool = False) -> str:
    """Return the overlap and the latency in a few words, for figures that are read without the report.

    Args:
        over_links: whether the figure shows the times of ``comparison.link_map``, at all latencies.
    """
    if any(difference.condition is TIMING for difference in comparison.data.differences):
        return summarize_differences(comparison.data.differences)
    overlap = _describe_overlap(comparison)
    parts = ["no overlap" if overlap == "none" else f"overlap {overlap}"]
    if buckets := _list_bucket_settings(comparison):
        parts.append(f"buckets {buckets}")
    parts.append("" if over_links else describe_latency(comparison))
    return "; ".join(filter(None, [", ".join(filter(None, parts)), summarize_differences(comparison.data.differences)]))


def _describe_ranks(settings: list[dict[str, Any]]) -> str:
    ranks = (format_setting(key, config.get(key)) for key in _RANK_KEYS for config in settings)
    text = _list_values(rank.removeprefix("rank ") for rank in ranks)
    relative = any(config.get("optimizer.rank_fraction") for config in settings)
    return f"{text} (d: the shorter side of a matrix)" if relative else text
