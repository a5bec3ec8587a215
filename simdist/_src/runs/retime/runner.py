"""``simdist retime``: simulation of a recorded run under other networks, without training."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import cached_property, partial
from pathlib import Path
from typing import Any

from simdist._src.base.errors import InputError, join_first
from simdist._src.base.files.folder_format import FORMAT_KEY, FORMAT_VERSION, RUNGS_FOLDER
from simdist._src.base.files.yaml_io import dump_yaml
from simdist._src.base.machine.parallel_calls import Reads, has_cluster, map_calls
from simdist._src.base.machine.progress_bars import track
from simdist._src.base.settings.named_config import to_plain_data
from simdist._src.clock.network.route_latency import ONE_WAY, count_latencies, format_latency
from simdist._src.runs.replay.bottleneck import Bottleneck
from simdist._src.runs.resume_validation import TIMING_SECTIONS, check_timing_keys
from simdist._src.runs.retime.inputs import names_outside_inputs, read_timing_config, reject_time_overflow, was_launched
from simdist._src.runs.retime.replay import RecordedRun, ReplayResult, load_recorded_run
from simdist._src.runs.scenario.link_rates import (
    check_bandwidth_used,
    check_latency_used,
    describe_uncrossed_bandwidth,
    explain_bandwidth_plateaus,
    find_missing_units,
    get_other_rate_settings,
)
from simdist._src.runs.scenario.timing_config import Conditions, check_overlap_source
from simdist._src.runs.site_options import NO_SITES, SiteOptions, describe_sites
from simdist._src.runs.storage.atomic import TEMP_SUFFIX, atomic_folder
from simdist._src.runs.storage.imported_losses import describe_estimate, describe_files
from simdist._src.runs.storage.launched_scripts import describe_memory_shortage
from simdist._src.runs.storage.migration.recordings import MISSING_COSTS_NOTE
from simdist._src.runs.storage.migration.steps import find_recording_gaps
from simdist._src.runs.storage.numerics import FORMER_TIMES_NOTE
from simdist._src.runs.storage.output_folder import detect_folder_kind, is_vacant, lock_folder, unwritable_error
from simdist._src.runs.storage.recorder import write_json
from simdist._src.runs.storage.schemas import Environment, Summary, has_former_times, read_json
from simdist._src.runs.storage.stored_mesh import BUBBLES_NOTE
from simdist._src.runs.sweep.grid import expand_grid
from simdist._src.runs.timing_builders import review_backend

#: A pipeline's report draws its timelines, so up to this many networks get one unasked.
MAX_PIPELINE_TIMELINES = 10
#: Files that retiming writes. Any other file in the folder belongs to the user.
_WRITTEN = frozenset({"network.yaml", "steps.parquet", "ledger.parquet", "trace.json", "summary.json"})
#: Seconds to wait for another command that is writing to the same parent folder.
LOCK_TIMEOUT_SECONDS = 60.0


class _SettingsFormatter:
    """Formatter of ``network.yaml`` that converts each distinct setting to YAML once; networks share most of them."""

    def __init__(self) -> None:
        self._sections: dict[str, tuple[object, str]] = {}
        self._lines: dict[tuple[str, str, str], str] = {}

    def format(self, conditions: Conditions) -> str:
        for section in TIMING_SECTIONS:
            settings = getattr(conditions, section)
            if section not in self._sections or self._sections[section][0] is not settings:
                lines = [
                    self._format_setting(section, *item) for item in to_plain_data(settings, conditions.kinds).items()
                ]
                self._sections[section] = settings, "".join([f"{section}:\n", *lines])
        return "".join([f"{FORMAT_KEY}: {FORMAT_VERSION}\n", *(text for _, text in self._sections.values())])

    def _format_setting(self, section: str, key: str, value: Any) -> str:
        text = section, key, repr(value)
        if text not in self._lines:
            self._lines[text] = dump_yaml({section: {key: value}}).partition("\n")[2]
        return self._lines[text]


def _write_retimed(
    recorded: RecordedRun, priced: ReplayResult, folder: Path, settings: str, *, first: bool
) -> dict[str, Any]:
    """Write the results of re-simulating a run on one network to ``folder``, and return their summary.

    Args:
        settings: the contents of ``network.yaml``.
        first: whether this is the command's first result in the parent folder, which is then checked too.

    Raises:
        InputError: if ``folder`` contains something other than an earlier ``simdist retime`` result.
    """
    summary = recorded.summarize(priced)
    with _replace_retiming(folder, first=first) as draft:
        (draft / "network.yaml").write_text(settings, encoding="utf-8")
        recorded.steps.write(draft / "steps.parquet", priced.columns)
        priced.table.write(draft / "ledger.parquet", *priced.times)
        if priced.trace is not None:
            priced.trace.write(draft / "trace.json")
        write_json(draft / "summary.json", summary)
    return summary


@contextmanager
def _replace_retiming(folder: Path, *, first: bool) -> Iterator[Path]:
    """Yield a draft that then replaces ``folder``; see :func:`_write_retimed`."""
    try:
        folder.parent.mkdir(parents=True, exist_ok=True)
        with lock_folder(folder.parent, LOCK_TIMEOUT_SECONDS):  # concurrent commands may write the same folder
            _check_output_folder(folder, with_siblings=first)
            with atomic_folder(folder) as draft:
                yield draft
                _copy_user_files(folder, draft)
    except OSError as error:
        raise unwritable_error(folder, error) from error


@dataclass(frozen=True)
class RetimingResults:
    """The results of re-simulating one run under several networks.

    Attributes:
        run: the folder of the original run.
        rows: the overrides and the resulting summary for each network.
        folders: the output folder for each network.
        notes: remarks on the settings that determine the simulated times.
        link_bytes: for each network, and each overridden link rate other than ``network.bandwidth``, the bytes per step
            on the links that have that rate.
        steady_means: for each network, a launched script's means over its steady steps, by the keys of the summary.
        searches: for each network, the function that finds its bottleneck, if that was requested.
    """

    run: Path
    rows: Sequence[tuple[Mapping[str, Any], Mapping[str, Any]]]
    folders: Sequence[Path]
    notes: Sequence[str] = ()
    link_bytes: Sequence[Mapping[str, float | None]] = ()
    steady_means: Sequence[Mapping[str, float | None]] = ()
    searches: Sequence[Callable[[], Bottleneck]] = ()

    @cached_property
    def bottlenecks(self) -> list[Bottleneck]:
        """What limits the step time on each network. Each costs a few replays of the first steps."""
        with reject_time_overflow(self.run):
            return [search() for search in track(self.searches, "Finding bottlenecks")]


def retime_runs(runs: Sequence[Path], over: Mapping[str, list[Any]]) -> list[str]:
    """Apply :func:`retime_run` to each run in parallel, and return the distinct notes."""
    notes: list[str] = []
    # A retiming replaces its folder atomically, so it is safe to repeat if another process fails.
    retime = partial(_retime_and_collect, over, has_cluster())
    for run_notes, folders in map_calls(retime, runs, "Retiming", partial(_list_reads, over)):
        notes += run_notes
        for index, (folder, files) in enumerate(folders.items()):
            with _replace_retiming(folder, first=index == 0) as draft:
                for name, contents in files.items():
                    (draft / name).write_bytes(contents)
    return [*dict.fromkeys(notes)]


def _retime_and_collect(
    over: Mapping[str, list[Any]], may_be_copy: bool, run: Path
) -> tuple[Sequence[str], dict[Path, dict[str, bytes]]]:
    """Return a retiming's notes and, if ``run`` may be a node's copy, the written files by folder and name."""
    results = retime_run(run, over)
    folders = results.folders if may_be_copy else ()
    files = {
        folder: {file.name: file.read_bytes() for file in folder.iterdir() if file.name in _WRITTEN}
        for folder in folders
    }
    return results.notes, files


def _list_reads(over: Mapping[str, list[Any]], run: Path) -> Reads:
    with suppress(InputError):  # the retiming reports it
        saved = read_timing_config(run)
        if not any(map(names_outside_inputs, [saved, *(point.scenario for point in expand_grid(saved, over))])):
            return [run]
    return None


def retime_run(
    run: Path,
    over: Mapping[str, list[Any]],
    target: Path | None = None,
    *,
    explained: bool = False,
    sites: SiteOptions = NO_SITES,
    finds_bottlenecks: bool = False,
    timeline: bool = False,
) -> RetimingResults:
    """Re-simulate a finished run's times, without training, for every combination of values in ``over``.

    Each combination is written to its own folder.

    Args:
        over: lists of values by dotted key under ``network``, ``compute`` or ``overlap``.
        target: the parent of the output folders. Defaults to ``RUN/retimed``.
        explained: whether to add notes on where more bandwidth does not help, and on pipeline bubbles.
        sites: the sites on which to place the workers. Keys with several values in ``over`` take precedence.
        finds_bottlenecks: whether to keep what :attr:`RetimingResults.bottlenecks` needs.
        timeline: whether to write each network's ``trace.json``, which takes longer than the retiming itself.

    Raises:
        InputError: if an override affects more than time or has no effect, or if ``run`` is not a finished run.
    """
    check_timing_keys(over)
    with reject_time_overflow(run):
        saved, launched = read_timing_config(run, over), was_launched(run)
        placed = sites.build_overrides(
            saved, {key: values[0] for key, values in over.items() if len(values) == 1}, over
        )
        # The sites' keys are part of the folder names, so that different sites never share a folder.
        grid = {**over, **{key: [value] for key, value in placed.items()}}
        recorded = load_recorded_run(run, saved, grid)
        if sites:  # a report shows such a retiming as a run of its own
            recorded.summary["overridden"] = [*grid]
        target = target or run / "retimed"
        points = expand_grid(saved, grid)
        for point in points:
            check_overlap_source(point.scenario.overlap, launched)
        varies_bandwidth = "network.bandwidth" in over
        if varies_bandwidth:
            check_bandwidth_used([point.scenario for point in points], saved.network.bandwidth)
        if "network.latency" in over:
            check_latency_used([point.scenario for point in points], saved.network.latency)
        timeline = timeline or (saved.mesh.stages > 1 and len(points) <= MAX_PIPELINE_TIMELINES)
        steady_means = []
        searches = []
        rows, link_bytes, formatter = [], [], _SettingsFormatter()
        for point in track(points, "Retiming"):
            priced = recorded.replay(point.scenario, timeline)
            settings = formatter.format(point.scenario)
            folder = target / point.name
            summary = _write_retimed(recorded, priced, folder, settings, first=point is points[0])
            rows.append((point.changes, summary))
            rates = get_other_rate_settings(point.scenario.network)
            changed = [key for key, rate in rates.items() if isinstance(rate, float) and f"network.{key}" in over]
            link_bytes.append({f"network.{key}": priced.count_steady_link_bytes(key) for key in changed})
            steady_means.append(priced.summarize_steady_steps())
            if finds_bottlenecks:
                searches.append(recorded.prepare_bottleneck_search(priced))
        notes = [describe_sites(points[0].scenario)] if sites else []
        if not all(str(latency).endswith(ONE_WAY) for latency in over.get("network.latency", ())):
            notes += _explain_latencies([point.scenario for point in points])
        if varies_bandwidth:
            notes += describe_uncrossed_bandwidth(row["bottleneck_bytes_per_step"] for _, row in rows)
        if over.keys() & {"network.collectives", "compute.device"}:
            notes += [note for point in points for note in review_backend(point.scenario)]
        if varies_bandwidth and explained:
            durations = [
                (point.scenario, row["simulated_seconds"]) for point, (_, row) in zip(points, rows, strict=True)
            ]
            notes += explain_bandwidth_plateaus([(saved, recorded.original_seconds), *durations])
    notes += [line for point in points for line in find_missing_units(point.scenario.network)]
    if saved.compute.compresses_free and "compute.codec" not in over:
        notes.append("Encoding, decoding and compression are assumed to take no time (compute.codec)")
    needs_scopes = saved.mesh.replicas > 1 and any(point.scenario.overlap.overlaps_updates for point in points)
    environment = read_json(run / "environment.json", Environment)
    if needs_scopes and (gap := find_recording_gaps(environment).get("scopes")):
        notes.append(f"{run.name}: {gap}")
    if has_former_times(run, environment):
        notes.append(FORMER_TIMES_NOTE)
    if saved.mesh.stages > 1 and explained:
        notes.append(BUBBLES_NOTE)
    if source := describe_files([recorded.summary]):
        notes.append(f"Times are planned, and losses were {source}")
    errors = [error for _, row in rows if (error := row.get("estimated_error")) is not None]
    sample = max((row.get("estimated_from_steps") or 0 for _, row in rows), default=0)
    notes += [f"{run.name}: {note}" for note in describe_estimate(sample, max(errors, default=None))]
    notes += [f"{run.name}: {note}" for _, row in rows for note in describe_memory_shortage(row)]
    if recorded.missing_costs:
        notes.append(f"{run.name}: {MISSING_COSTS_NOTE}")
    folders = [target / point.name for point in points]
    return RetimingResults(run, rows, folders, tuple(dict.fromkeys(notes)), link_bytes, steady_means, searches)


def _explain_latencies(points: Sequence[Conditions]) -> list[str]:
    """Return a note with the one-way latencies that differ from their ``network.latency``."""
    distinct = {
        (point.network.topology, point.network.latency): point for point in points if point.network.latency
    }.values()
    differing = [point for point in distinct if count_latencies(point.network, point.workers) not in (0, 1)]
    texts = [format_latency(point.network, point.workers) for point in differing]
    return [f"A route has several links, so the latency is {join_first(texts, 4)}"] if texts else []


def find_finished_runs(path: Path) -> list[Path]:
    """Return the finished run folders in ``path``, which may be a run, sweep or study folder.

    Raises:
        InputError: if there are no runs, or a run is unfinished.
    """
    kind = detect_folder_kind(path)
    if kind is None:
        runs = []
    elif kind == "study":
        patterns = (f"{rung}runs/[!.]*/scenario.yaml" for rung in ("", f"{RUNGS_FOLDER}/*/"))
        runs = sorted(file.parent for pattern in patterns for file in path.glob(pattern))
    elif (path / "scenario.yaml").is_file():
        runs = [path]
    else:
        runs = sorted(file.parent for file in path.glob("[!.]*/scenario.yaml"))
    if not runs:
        raise InputError(
            f"got {str(path)!r}, which is not a run folder; expected a folder written by `simdist run` or `simdist "
            "sweep`"
        )
    finished = []
    for run in runs:
        file = run / "summary.json"
        summary = read_json(file, Summary) if file.exists() else {"status": "no summary.json"}
        status = summary.get("status", "no status in summary.json")
        if status in ("interrupted", "failed") and summary.get("steps") and was_launched(run):
            status = "stopped"  # a script cannot be resumed, so the steps that it finished are its result
        if status == "diverged" and len(runs) > 1:
            continue  # finished, but without a meaningful duration
        if status not in ("done", "stopped"):  # a run stopped by a callback has a complete record
            raise InputError(f"got {str(run)!r}, which is not finished ({status}); expected a finished run")
        finished.append(run)
    return finished


def _check_output_folder(folder: Path, *, with_siblings: bool) -> None:
    """Raise InputError if ``folder``, or optionally its parent, contains anything but ``simdist retime`` results."""
    if folder.parent.is_symlink() and detect_folder_kind(folder.parent.parent) is not None:
        raise InputError(
            f"got {str(folder.parent)!r}, a symlink inside a run folder; expected a real folder, or --out DIR"
        )
    for path, is_ours in (*([(folder.parent, _holds_retimings)] if with_siblings else []), (folder, _is_retiming)):
        try:
            foreign = path.exists() and not is_vacant(path) and not is_ours(path)
        except OSError as error:
            raise unwritable_error(path, error) from None
        if foreign:
            raise InputError(
                f"--out: got {str(path)!r}, which contains other files; expected a new folder, or the output of an "
                "earlier retiming: choose another --out"
            )


def _copy_user_files(folder: Path, draft: Path) -> None:
    """Copy the files that users added to ``folder`` into its replacement, ``draft``."""
    for entry in () if is_vacant(folder) else folder.iterdir():
        if entry.name in _WRITTEN:
            continue
        if entry.is_dir() and not entry.is_symlink():
            shutil.copytree(entry, draft / entry.name, symlinks=True)
        else:
            shutil.copy2(entry, draft / entry.name, follow_symlinks=False)


def _is_retiming(path: Path) -> bool:
    return detect_folder_kind(path) is None and (path / "network.yaml").is_file()


def _holds_retimings(path: Path) -> bool:
    inside = (entry for entry in path.iterdir() if not entry.name.endswith(TEMP_SUFFIX))
    return detect_folder_kind(path) is None and all(map(_is_retiming, inside))
