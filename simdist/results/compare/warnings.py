"""Warnings about runs that are not comparable: different data, different numerics, unfinished training."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

from simdist.compat.numerics import infer_revision, list_corrections
from simdist.machine.numerics_fingerprint import TITLES
from simdist.results.io.environment import arithmetic_of
from simdist.results.io.run_reader import Run

#: what decides rounding besides settings that the page shows anyway (threads follow the engine)
_COMPARED = tuple(key for key in TITLES if key != "threads")
#: what stands for a value that an earlier version did not record
_UNKNOWN = "not recorded"
#: runs that are named one by one
_NAMED = 6


def notices(runs: Sequence[Run], without_result: Sequence[str] = ()) -> list[str]:
    """Return one paragraph for each thing that makes some of these runs no match for the others; none if all match.

    Args:
        without_result: names of run folders below the same paths that hold no result.
    """
    found = describe_revisions(runs)
    trained = [run for run in runs if run.summary.get("engine") != "plan"]
    if split := _split(trained, lambda run: str(run.environment.get("data_sha256") or _UNKNOWN)[:12]):
        found.append(f"Trained on different data (data_sha256 {split}): their losses are not comparable.")
    splits = {key: _split(trained, partial(_computed_by, key)) for key in _COMPARED}
    unlike = [f"{TITLES[key]} {split}" for key, split in splits.items() if split]
    if unlike:
        found.append(
            f"Computed with different numerics ({'; '.join(unlike)}): rounding changes parameters and losses even "
            "with equal settings. Byte counts and simulated times are unaffected."
        )
    free = [run for run in runs if run.compresses_free]
    if free and len(free) < len(runs):
        found.append(f"Compression time is excluded (compute.codec: free) in {_names(free)}, but not in the others.")
    if changed := [run for run in trained if run.environment.get("arithmetic_changes")]:
        found.append(f"Resumed with different numerics (environment.json lists the steps): {_names(changed)}.")
    if mixed := [run for run in trained if run.environment.get("code_changes")]:
        found.append(
            f"Resumed with changed user code (environment.json lists the steps and files): {_names(mixed)}. "
            "No single version of the code reproduces these results."
        )
    if edited := [run for run in runs if run.changed_since]:
        found.append(
            f"scenario.yaml was changed after the run: {_names(edited)}. The settings shown may not be those used."
        )
    if outdated := [run for run in runs if run.outdated]:
        found.append(
            f"Retimings made before the run was resumed are not shown: {_names(outdated)}. Run simdist retime again."
        )
    if cut := [run for run in runs if not run.finished]:
        found.append(f"Ended early: {_names(cut)}. These results are partial and do not set the target.")
    if without_result:
        found.append(f"Not finished, so not shown: {_listed(without_result)}.")
    return found


def describe_revisions(runs: Sequence[Run]) -> list[str]:
    """Return a paragraph if the runs differ in numerics revision, and one if any changed revision when resumed.

    An older run counts only if a later correction can affect its scenario.
    """
    trained = [run for run in runs if run.summary.get("engine") != "plan" and run.training_environment]
    revisions = {run: infer_revision(run.training_environment) for run in trained}
    newest = max(revisions.values(), default=0)
    missed = {run: list_corrections(run.scenario, revision, newest) for run, revision in revisions.items()}
    found = []
    if reasons := dict.fromkeys(reason for some in missed.values() for reason in some):
        named = [run for run in trained if missed[run] or revisions[run] == newest]
        found.append(
            f"Not comparable across numerics revisions ({_split(named, lambda run: f'revision {revisions[run]}')}): "
            f"{'; '.join(reasons)}. Rerun the older runs before relying on a ranking or average."
        )
    if resumed := [run for run in trained if run.training_environment.get("numerics_changes")]:
        found.append(f"Resumed under another numerics revision (environment.json lists the steps): {_names(resumed)}.")
    return found


def _computed_by(key: str, run: Run) -> str:
    return str(arithmetic_of(run.environment).get(key, "none" if key == "device" else _UNKNOWN))


def _split(runs: Sequence[Run], value: Callable[[Run], str]) -> str:
    """Return "A: these runs, B: those runs"; empty where all have the same value."""
    groups: dict[str, list[Run]] = {}
    for run in runs:
        groups.setdefault(value(run), []).append(run)
    return "; ".join(f"{key}: {_names(members)}" for key, members in groups.items()) if len(groups) > 1 else ""


def _names(runs: Sequence[Run]) -> str:
    return _listed([run.label for run in runs])


def _listed(names: Sequence[str]) -> str:
    rest = len(names) - _NAMED
    return ", ".join(names) if rest <= 1 else f"{', '.join(names[:_NAMED])} and {rest} more"
