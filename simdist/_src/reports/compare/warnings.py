"""Warnings about runs that are not comparable, and caveats on the statistics of a comparison."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from functools import partial

import numpy as np

from simdist._src.base.files.named_files import list_edited_files
from simdist._src.base.machine.numerics_fingerprint import FINGERPRINT_TITLES
from simdist._src.clock.communication.ledger import describe_padding_share
from simdist._src.clock.timing.compute.uncertainty import find_compute_range, is_estimated, read_speed_settings
from simdist._src.reports.compare.budgets import describe_missed_budgets, get_study_file, list_budget_caveats
from simdist._src.reports.compare.loss_metrics import UNSENT_BYTES, Target
from simdist._src.reports.compare.methods import Method
from simdist._src.reports.compare.privacy import list_privacy_caveats
from simdist._src.reports.compare.timings import hash_results
from simdist._src.reports.compare.uncertainty import MID_SCHEDULE_ERROR, USUAL_STEP_DIFFERENCE, is_read_mid_schedule
from simdist._src.runs.storage.batch_sizes import read_mean_batch_size
from simdist._src.runs.storage.config_diff import is_within
from simdist._src.runs.storage.environment import latest_fingerprint
from simdist._src.runs.storage.grouping import group_by
from simdist._src.runs.storage.imported_losses import describe_estimate
from simdist._src.runs.storage.labels import join_labels, list_labels
from simdist._src.runs.storage.launched_scripts import describe_memory_shortage
from simdist._src.runs.storage.numerics import FORMER_TIMES_NOTE, describe_corrections, get_latest_revision
from simdist._src.runs.storage.run_reader import Run
from simdist._src.runs.storage.tuning_file import TuningRecord, quick_study_name
from simdist._src.runs.storage.unused_settings import NEEDS_REPLICAS, drop_shared_notes

#: numerics fingerprint entries to compare; the thread count follows from the engine, which the report shows
_NUMERICS_KEYS = tuple(key for key in FINGERPRINT_TITLES if key != "threads")
#: placeholder for a value that an older version did not record
_UNKNOWN = "not recorded"
#: number of runs listed by name before "and N more"
_MAX_NAMES = 6
#: a target reached after this fraction of the steps counts as reached at the end of training
_END_FRACTION = 0.98


def list_warnings(runs: Sequence[Run], without_result: Sequence[str] = ()) -> list[str]:
    """Return one warning for each reason why some runs are not comparable with the others.

    Args:
        without_result: names of run folders under the same paths that have no results.
    """
    messages = describe_revisions(runs) + describe_memory_shortages(runs)
    if not all(run.has_former_times for run in runs):
        messages += _attribute_notes({run: [FORMER_TIMES_NOTE] for run in runs if run.has_former_times})
    trained = [run for run in runs if run.summary.get("engine") != "plan" and not run.launched]
    splits = {key: _by_value(trained, partial(_numerics_value, key)) for key in _NUMERICS_KEYS}
    differences = [f"{FINGERPRINT_TITLES[key]} {split}" for key, split in splits.items() if split]
    if differences:
        messages.append(
            f"Computed with different numerics ({'; '.join(differences)}): rounding changes parameters and losses even "
            "with equal settings. Byte counts and simulated times are unaffected."
        )
    free = [run for run in runs if run.compresses_free]
    if len(free) < len(runs):
        messages += _warn(free, "Compression time is excluded (compute.codec: free) in {}, but not in the others.")
    changed = [run for run in trained if run.environment.get("arithmetic_changes")]
    messages += _warn(changed, "Resumed with different numerics (environment.json lists the steps): {}.")
    messages += _warn(
        [run for run in trained if run.environment.get("code_changes")],
        "Resumed with changed user code (environment.json lists the steps and files): {}. "
        "No single version of the code reproduces these results.",
    )
    messages += describe_mesh_changes(trained)
    messages += _attribute_notes({run: describe_padding_share(run.summary) for run in runs})
    if sizes := [(run, size) for run in trained if (size := read_mean_batch_size(run)) is not None]:
        totals = [f"{run.label} ({size * run.steps['step'][-1]:,.0f} examples)" for run, size in sizes]
        messages.append(
            f"Trained with an adaptive batch size: {_join_names(totals)}. Equal steps are not equal data; compare by "
            "time or bytes."
        )
    messages += _attribute_notes({run: run.summary.get("notes", ()) for run in runs})
    messages += describe_training_notes(trained)
    for run in runs:
        samples = [run.summary.get("estimated_from_steps"), *(retimed.estimated_from_steps for retimed in run.retimed)]
        messages += [f"{run.label}: {note}." for note in describe_estimate(min(filter(None, samples), default=None))]
    edited = [run for run in runs if run.scenario_edited]
    messages += _warn(edited, "scenario.yaml was changed after the run: {}. The settings shown may not be those used.")
    messages += _warn(
        [run for run in runs if list_edited_files(run.training_environment, run.saved)],
        "A file of its settings was edited after the run: {}. Times that are simulated now use the new contents.",
    )
    stale = [run for run in runs if run.outdated]
    messages += _warn(stale, "Retimings made before the run was resumed are not shown: {}. Run simdist retime again.")
    unfinished = [run for run in runs if not run.finished]
    messages += _warn(unfinished, "Ended early: {}. These results are partial and do not set the target.")
    if without_result:
        messages.append(f"Not finished, so not shown: {_join_names(without_result)}.")
    return messages


def describe_memory_shortages(runs: Sequence[Run]) -> list[str]:
    """Return a warning for the launched scripts that would run out of memory."""
    return _attribute_notes({run: describe_memory_shortage(run.summary) for run in runs})


def describe_training_notes(runs: Sequence[Run]) -> list[str]:
    """Return the notes that were printed before the runs trained, as far as they concern a comparison."""
    notes = [[note for note in _read_notes(run) if _concerns_comparison(run, note)] for run in runs]
    shown = drop_shared_notes([(run.scenario, run_notes) for run, run_notes in zip(runs, notes, strict=True)])
    return _attribute_notes(dict(zip(runs, shown, strict=True)))


def _read_notes(run: Run) -> list[str]:
    notes = run.training_environment.get("notes")
    return [*map(str, notes)] if isinstance(notes, list) else []


def _concerns_comparison(run: Run, note: str) -> bool:
    """Return False for a note on the engine or on a retimed setting, and for that of :func:`explain_one_replica`."""
    key = note.partition(":")[0]
    return NEEDS_REPLICAS not in note and not is_within(key, ("engine", *run.changes))


def explain_one_replica(runs: Mapping[str, Run]) -> list[str]:
    """Return why methods, given by label, that compress only between replicas save nothing, and what would."""
    labels = [label for label, run in runs.items() if any(NEEDS_REPLICAS in note for note in _read_notes(run))]
    if not labels:
        return []
    explanation = (
        f"On one replica, {join_labels(labels, limit=3)} cannot send less than AdamW at equal bits: shards exchange "
        "whole parameters and gradients, and low rank saves bytes only between replicas (mesh.replicas). Fewer bits do "
        "save bytes: wire.params=int8 and wire.grads=int8 send about a quarter of float32, or half of bf16."
    )
    return [explanation]


def _attribute_notes(notes: Mapping[Run, Sequence[str]]) -> list[str]:
    """Return each distinct note once, after the names of the runs that have it."""
    messages = []
    for note in dict.fromkeys(note for texts in notes.values() for note in texts):
        text = "".join(letter if letter.isprintable() else " " for letter in note)
        runs = [run for run in notes if note in notes[run]]
        messages.append(f"{_labels(runs)}: {text.removesuffix('.')}.")
    return messages


def describe_mesh_changes(runs: Sequence[Run]) -> list[str]:
    """Return a warning if any of the runs was resumed on another mesh, so that its settings cover only some steps."""
    return _warn(
        [run for run in runs if run.summary.get("mesh_changes")],
        "Resumed on another mesh or batch split (environment.json lists the steps): {}. Times and bytes count each "
        "step on its own mesh; settings and utilization are those of the last mesh.",
    )


def describe_revisions(runs: Sequence[Run]) -> list[str]:
    """Return warnings if the runs were trained, or resumed, with simdist versions that can compute other losses."""
    trained = [run for run in runs if run.summary.get("engine") != "plan" and run.training_environment]
    revisions = {run: get_latest_revision(run.training_environment) for run in trained}
    messages = []
    if len(distinct := {*revisions.values()}) > 1:
        named = _by_value(trained, lambda run: f"revision {revisions[run]}")
        corrections = describe_corrections(min(distinct), max(distinct))
        messages.append(
            f"Not comparable across numerics revisions ({named}): {corrections}. "
            "Rerun the older runs before relying on a ranking or average."
        )
    resumed = [run for run in trained if run.training_environment.get("numerics_changes")]
    return messages + _warn(resumed, "Resumed under another numerics revision (environment.json lists the steps): {}.")


def _numerics_value(key: str, run: Run) -> str:
    return str(latest_fingerprint(run.environment).get(key, "none" if key == "device" else _UNKNOWN))


def _by_value(runs: Sequence[Run], value: Callable[[Run], str]) -> str:
    """Format runs grouped by value as "A: run1, run2; B: run3"; return "" if all values are equal."""
    groups = group_by(runs, value)
    return "; ".join(f"{key}: {_labels(members)}" for key, members in groups.items()) if len(groups) > 1 else ""


def _warn(runs: Sequence[Run], template: str) -> list[str]:
    """Return ``template`` with the labels of the runs, unless there are none."""
    return [template.format(_labels(runs))] if runs else []


def _labels(runs: Sequence[Run]) -> str:
    return _join_names([run.label for run in runs])


def _join_names(names: Sequence[str]) -> str:
    rest = len(names) - _MAX_NAMES
    return list_labels(names) if rest <= 1 else f"{list_labels(names[:_MAX_NAMES])} and {rest} more"


def list_caveats(
    methods: Sequence[Method], shown: Sequence[Method], target: Target, tunings: Sequence[TuningRecord] = ()
) -> list[str]:
    """Return caveats on the statistics of a comparison, such as few seeds or an optimum at the tuning grid's edge.

    Args:
        methods: all compared methods.
        shown: the methods whose time to the target is reported.
        tunings: the tuning results from which the methods' hyperparameters were chosen.
    """
    caveats = _list_script_caveats(shown, target) if _has_external_losses(shown) else []
    caveats += list_budget_caveats([run for method in shown for run in method.runs])
    caveats += list_privacy_caveats(shown)
    if unsent := [
        method.label for method in shown if target.curve != "training" and _scores_unsent_average(method.runs[0])
    ]:
        caveats.append(
            f"Validation scored an average of replicas that no worker held: {list_labels(unsent)}. Times to the target "
            "include its exchange, which the loss curves do not. evaluation.of=each scores the replicas themselves."
        )
    caveats += list_compute_caveats([run for method in shown for run in method.runs]) if len(shown) > 1 else []
    studies = dict.fromkeys(get_study_file(run) for method in methods for run in method.runs)
    if small := dict.fromkeys(filter(None, map(quick_study_name, studies))):
        caveats.append(f"This is the quick form of a study ({', '.join(small)}); the ranking may change at full size.")
    if single := [label for tuning in tunings for label in tuning.single_seed_methods]:
        caveats.append(
            f"Settings were chosen on one seed ({list_labels(single)}): the intervals do not include tuning "
            "error. Add seeds with tuning.seeds."
        )
    if open_ends := [f"{method.label} ({', '.join(method.grid_edges)})" for method in methods if method.grid_edges]:
        caveats.append(f"Tuned to the edge of the grid, so a better value may lie outside it: {'; '.join(open_ends)}.")
    if len(shown) > 1 and not all(method.lacks_loss(target.kind) for method in shown):
        seeds = {method.label: len(method.runs) for method in shown}
        if single := [label for label, count in seeds.items() if count == 1]:
            which = "each method" if len(single) == len(seeds) else list_labels(single)
            usual = f"{math.expm1(USUAL_STEP_DIFFERENCE):.0%}"
            caveats.append(f"One seed of {which}: a lead below {usual} is a tie. Your seeds may differ more than that.")
    caveats += list_target_caveats(shown, target)
    if chosen := [method.label for method in methods if _tuned_on_reported_seeds(method)]:
        caveats.append(
            f"Settings were chosen on the reported seeds ({list_labels(chosen)}), which favors the most-tuned methods; "
            "simdist tune uses separate seeds."
        )
    return caveats


def list_compute_caveats(runs: Sequence[Run]) -> list[str]:
    """Return how far the bandwidths in a comparison may be off, if its GPU times are estimates."""
    sections = (read_speed_settings(run.conditions.get("compute", {})) for run in runs)
    ranges = [find_compute_range(compute) for compute in sections if is_estimated(compute)]
    if not ranges:
        return []
    low, high = max(ranges, key=lambda factors: factors.high / factors.low).crossover
    factors = f"{low:.1f} to {high:.1f} times"
    return [f"GPU time is estimated and real links may be slower, so crossovers may be at {factors} those shown."]


def list_target_caveats(shown: Sequence[Method], target: Target) -> list[str]:
    """Return those of :func:`list_caveats` that depend on the target's value."""
    caveats = describe_missed_budgets([run for method in shown for run in method.runs], target)
    caveats += describe_upper_bounds(shown, target)
    if len(shown) > 1 and any(_is_reached_mid_schedule(method, target) for method in shown):
        remedy = "" if _has_external_losses(shown) else "; budgets avoid that"
        caveats.append(f"Read mid-schedule, a lead of up to {math.expm1(MID_SCHEDULE_ERROR):.0%} can be a tie{remedy}.")
    return caveats


def describe_upper_bounds(shown: Sequence[Method], target: Target) -> list[str]:
    """Return a caveat on the methods that start beyond the target, if there are any."""
    if not (early := [method.label for method in shown if method.starts_below(target)]):
        return []
    first = "first evaluation"
    remedy = "log losses more often" if _has_external_losses(shown) else "evaluation.every"
    if any(method.runs[0].budgets for method in shown):
        first = "smallest budget"
        remedy = "add a smaller budget"
    side, verb = ("Above", "raise") if target.metric and target.metric.sign < 0 else ("Below", "lower")
    where = f"{side} the target {target.text} at the {first}: {list_labels(early)}"
    return [f"{where}. Their times are upper bounds; {verb} the target or {remedy}."]


def _scores_unsent_average(run: Run) -> bool:
    return UNSENT_BYTES in run.steps and bool(run.steps[UNSENT_BYTES][np.isfinite(run.steps["val_loss"])].any())


def _has_external_losses(shown: Sequence[Method]) -> bool:
    return any(method.runs[0].launched or method.runs[0].imported for method in shown)


def _list_script_caveats(shown: Sequence[Method], target: Target) -> list[str]:
    """Return caveats on what is not known of launched scripts and imported losses."""
    caveats, with_loss = [], [method for method in shown if not method.lacks_loss(target.kind)]
    if with_loss and (silent := [method.label for method in shown if method not in with_loss]):
        caveats.append(f"No {target.kind} loss, so compared only by bytes and step time: {_join_names(silent)}.")
    if len({(method.runs[0].scenario.get("launch") or {}).get("script") for method in with_loss}) > 1:
        caveats.append("A script's model and data are not recorded: losses are comparable only if they are the same.")
    if len(with_loss) > 1 and any(method.runs[0].imported for method in with_loss):
        caveats.append("Imported losses are comparable only on the same data and tokenizer.")
    for method in shown:
        kept = {hash_results(run) for run in method.runs}
        if unequal := [run for run in method.settings[0].repeats if run.launched and hash_results(run) not in kept]:
            caveats.append(
                f"Same script and settings as {method.label} but other losses or bytes, and not drawn: "
                f"{_labels(unequal)}. Give each run its own label or seed."
            )
    return caveats


def _is_reached_mid_schedule(method: Method, target: Target) -> bool:
    """Return whether a method reaches the target well before its learning rate has finished decaying."""
    if not (target.exists and is_read_mid_schedule(method.runs[0])):
        return False
    shares = [target.find_value(run.steps, run.steps["step"]) / run.steps["step"][-1] for run in method.runs]
    return bool(np.mean(shares) < _END_FRACTION)


def _tuned_on_reported_seeds(method: Method) -> bool:
    """Return whether the best hyperparameters were selected on any of the seeds used for the reported results."""
    best, *others = method.settings
    return any(other.losses.keys() & best.losses.keys() for other in others)
