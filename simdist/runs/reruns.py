"""Support for commands that repeat or extend runs from a simdist version that computed different losses or times."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path

from simdist.compat.compute_settings import LATEST_GPU_FIT
from simdist.compat.former_timing import PLANNED_OVERLAPS, find_former_timing
from simdist.compat.padded_runs import find_former_padding
from simdist.compat.scenario_comparison import predates_software
from simdist.compat.scenarios import infer_release
from simdist.errors import InputError, join_first, warn_caller
from simdist.files.folder_format import check_folder, find_run_folders
from simdist.scenario import Scenario
from simdist.scenario.overrides import override
from simdist.storage.numerics import NUMERICS_REVISION, NumericsWarning, infer_initial_revision, list_corrections
from simdist.storage.output_folder import detect_folder_kind
from simdist.storage.schemas import Environment, FileSchema, read_json, read_yaml
from simdist.timing.compute.uncertainty import read_speed_settings
from simdist.timing.overlap.bucket_choice import chooses_buckets

#: The versions that had no ``compute.software``.
_VERSIONS_WITHOUT_SOFTWARE = ("0.1.", "0.2.", "0.3.")


def warn_of_rerun(source: str | Path) -> None:
    """Warn if rerunning a stored run, sweep or study can give different losses, because simdist has changed since.

    Args:
        source: what a training command was given: a folder, a YAML file or a Python file.

    Raises:
        NewerFormatError: if a later release stored it.
    """
    path = Path(source)
    folder = path.parent if path.name in ("scenario.yaml", "sweep.yaml", "study.yaml") else path
    check_folder(folder)
    runs = find_run_folders(folder)
    if revisions := _describe(_find_affected(runs).values() if runs else _inspect_copy(path)):
        warn_caller(f"{source} was stored under {revisions}. New losses can differ from the old ones", NumericsWarning)


def warn_of_reuse(folder: Path) -> None:
    """Warn if a sweep or tuning folder holds earlier runs whose losses this release would compute differently."""
    if affected := _find_affected(find_run_folders(folder)):
        listed = join_first([str(run.relative_to(folder)) for run in affected], 3)
        warn_caller(
            f"{folder} holds runs ({listed}) of {_describe(affected.values())}. They are kept, but are not "
            "comparable with new runs. Choose another --out to train all of them under one revision",
            NumericsWarning,
        )


def keep_stored_speeds(base: Scenario, folder: Path, notify: Callable[[str], None]) -> Scenario:
    """Return ``base`` timed like the runs of earlier releases in ``folder``, so that all compare."""
    for run in find_run_folders(folder):
        with suppress(InputError):  # the command reports damage if it needs this run
            saved = read_yaml(run / "scenario.yaml")
            for key, value in find_former_timing(run, saved, base.to_dict()).items():
                notify(f"note: {folder} is from an earlier release, so new runs also have {key}={json.dumps(value)}")
                base = override(base, {key: value})
            if base.compute.software in ("unknown", "fused") and _began_without_software(run):
                if base.compute.sheet.kernels is not None:
                    notify(f"note: {folder} is from an earlier release, so new runs are also timed by compute.mfu")
                return override(base, {"compute.software": None})
            stored = read_speed_settings(saved.get("compute", {}))
            if stored.operator_model and stored.fit < min(base.compute.fit, LATEST_GPU_FIT):
                notify(f"note: {folder} is from an earlier release, so new runs also have compute.fit={stored.fit}")
                return override(base, {"compute.fit": stored.fit})
    return base


def keep_planned_overlap(scenario: Scenario, folder: Path) -> Scenario:
    """Return a plan's scenario with the overlap that an earlier release chose for it, if ``folder`` has that plan."""
    if not (chooses_buckets(scenario.overlap) and detect_folder_kind(folder) == "plan"):
        return scenario
    stored = read_yaml(folder / "scenario.yaml")
    former = (override(scenario, changes) for changes in PLANNED_OVERLAPS)
    return next((one for one in former if one.to_dict()["overlap"] == stored.get("overlap")), scenario)


def keep_stored_padding(scenario: Scenario, source: str | Path) -> Scenario:
    """Return the ``scenario`` that was loaded from ``source`` with the bytes of the run there, if it is one."""
    path = Path(source)
    padding = find_former_padding(path.parent if path.name == "scenario.yaml" else path, scenario)
    return override(scenario, padding) if padding and not scenario.optimizer.elementwise else scenario


def _began_without_software(run: Path) -> bool:
    saved = read_yaml(run / "scenario.yaml")
    if predates_software(saved):
        return True
    # Resuming stores the scenario again, with the new key set to null.
    versions = read_json(run / "environment.json", Environment).get("versions", {})
    is_old = str(versions.get("simdist")).startswith(_VERSIONS_WITHOUT_SOFTWARE)
    return is_old and saved.get("compute", {}).get("software") is None


def _find_affected(runs: Iterable[Path]) -> dict[Path, tuple[int, list[str]]]:
    """Map each run whose losses later code changes would alter to its numerics version and those changes."""
    affected = {}
    for run in runs:
        with suppress(InputError):  # the command reports damage if it needs this run
            revision = infer_initial_revision(read_json(run / "environment.json", Environment))
            if revision == NUMERICS_REVISION or detect_folder_kind(run) != "run":
                continue
            if corrections := list_corrections(read_yaml(run / "scenario.yaml"), revision):
                affected[run] = revision, corrections
    return affected


def _inspect_copy(file: Path) -> list[tuple[int, list[str]]]:
    """Return the numerics version and later loss-altering changes for a config file copied out of its run folder.

    Only files of the first release can be recognized, by their keys; for others the list is empty.
    """
    try:
        data = read_yaml(file, FileSchema) if file.suffix.lower() in (".yaml", ".yml") else {}
    except InputError:  # the scenario loader reports it
        return []
    scenario = data.get("base", data)
    return [(1, list_corrections(scenario, 1))] if isinstance(scenario, dict) and infer_release(scenario) else []


def _describe(affected: Iterable[tuple[int, list[str]]]) -> str:
    ordered = sorted(affected)
    revisions = " and ".join(dict.fromkeys(str(revision) for revision, _ in ordered))
    reasons = "; ".join(dict.fromkeys(reason for _, corrections in ordered for reason in corrections))
    return (
        f"numerics revision {revisions}; this simdist has revision {NUMERICS_REVISION} ({reasons})" if ordered else ""
    )
