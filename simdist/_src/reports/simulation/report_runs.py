"""The runs that a report shows when it is given sites or ``--retime``."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from simdist._src.base.errors import InputError
from simdist._src.base.files.folder_format import dump_settings
from simdist._src.base.files.import_trust import block_scenario_imports
from simdist._src.base.url_redaction import redact_data
from simdist._src.runs.retime.runner import retime_run, retime_runs
from simdist._src.runs.site_options import SiteOptions
from simdist._src.runs.storage.atomic import atomic_folder
from simdist._src.runs.storage.numerics import TIMING_REVISION
from simdist._src.runs.storage.output_folder import unwritable_error
from simdist._src.runs.storage.recorder import Recorder, write_json
from simdist._src.runs.storage.run_reader import Run, find_runs
from simdist._src.runs.storage.schemas import read_yaml

#: Hidden, so that later reports of the folder do not count each run twice.
_COPIES = ".retimed-runs"
#: The files above a run folder that give the order of the methods, their budgets and their tuning.
_CONTEXT_FILES = ("sweep.yaml", "study.yaml", "tuning/tuning.json")
_RESULT_SUFFIXES = (".yaml", ".json", ".parquet")


def prepare_report_runs(
    paths: Sequence[Path],
    folder: Path,
    sites: SiteOptions,
    fixed: Mapping[str, Any],
    retime: Mapping[str, list[Any]],
    log: Callable[[str], None],
    copies: bool = False,
) -> list[Path]:
    """Retime the runs below ``paths``, and return the folders to report.

    With sites, these are copies in the report's ``folder`` that have the new network as their own, so that timelines,
    ledgers and required bandwidths agree with the times.

    Args:
        fixed: further timing overrides for the copies.
        copies: whether to make them without sites too.

    Raises:
        InputError: if a run cannot be retimed, or ``folder`` is not writable.
    """
    notes: list[str] = []
    with block_scenario_imports([fixed, retime]):
        if sites or copies:
            try:
                paths = _copy_to_sites(paths, folder / _COPIES, sites, fixed, notes)
            except OSError as error:
                raise unwritable_error(folder, error) from error
        if retime:
            notes += retime_runs([run.path for run in find_runs(paths) if _can_retime(run)], retime)
    for note in dict.fromkeys(notes):
        log(note)
    return list(paths)


def _can_retime(run: Run) -> bool:
    return run.finished or run.diverged or run.launched or run.summary.get("status") == "stopped"


def _copy_to_sites(
    paths: Sequence[Path], target: Path, sites: SiteOptions, fixed: Mapping[str, Any], notes: list[str]
) -> list[Path]:
    runs = {run.path.resolve(): run for run in find_runs(paths)}
    notes += [f"Left out {run.label}, which cannot be retimed" for run in runs.values() if not _can_retime(run)]
    runs = {source: run for source, run in runs.items() if _can_retime(run)}
    if not runs:
        raise InputError(f"got no finished run in {', '.join(map(str, paths))}; expected one to place on the sites")
    root = Path(os.path.commonpath([source.parent for source in (*runs, *map(Path.resolve, paths))]))
    target.parent.mkdir(parents=True, exist_ok=True)
    with atomic_folder(target) as draft:
        for source, run in runs.items():
            notes += _copy_run(run, draft / source.relative_to(root), sites, fixed)
        for parent in {parent for source in runs for parent in source.parents if parent.is_relative_to(root)}:
            for file in (parent / name for name in _CONTEXT_FILES if (parent / name).is_file()):
                (draft / file.relative_to(root)).parent.mkdir(exist_ok=True)
                shutil.copyfile(file, draft / file.relative_to(root))
    # A run behind a symlink may lie outside all of the paths.
    sources = [path.resolve() for path in paths]
    sources += [source for source in runs if not any(map(source.is_relative_to, sources))]
    return [copy for source in sources if (copy := target / source.relative_to(root)).exists()]


def _copy_run(run: Run, copy: Path, sites: SiteOptions, fixed: Mapping[str, Any]) -> Sequence[str]:
    """Write the results that a run would have had on the sites, without its parameters, and return notes."""
    copy.mkdir(parents=True, exist_ok=True)
    with TemporaryDirectory() as scratch:
        over = {key: [value] for key, value in fixed.items()}
        result = retime_run(run.path, over, Path(scratch), sites=sites, timeline=True)
        [retimed] = result.folders
        for file in (*run.path.iterdir(), *retimed.iterdir()):
            if file.suffix in _RESULT_SUFFIXES and file.name != "network.yaml" and file.is_file():
                shutil.copyfile(file, copy / file.name)
        scenario = redact_data({**run.saved, **read_yaml(retimed / "network.yaml")})
    # Earlier releases stored the command with the script's arguments, and the copy is shared with the report.
    environment = {key: value for key, value in run.environment.items() if key != "command"}
    write_json(copy / "environment.json", {**environment, "timing_revision": TIMING_REVISION})
    Recorder(copy).write_scenario(dump_settings(scenario))
    write_json(copy / "summary.json", {**run.summary, "overridden": [*fixed], **result.rows[0][1]})
    return result.notes
