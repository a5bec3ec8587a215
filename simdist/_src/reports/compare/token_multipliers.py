"""Token multipliers: the tokens that a method needs for the baseline's loss, over the baseline's tokens."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import replace
from statistics import geometric_mean
from typing import Literal

import numpy as np

from simdist._src.base.errors import InputError
from simdist._src.reports.compare.budgets import find_unit_budget, get_study_file
from simdist._src.reports.compare.comparison import Comparison
from simdist._src.reports.compare.loss_metrics import (
    STUDY_TARGET_RULE,
    Target,
    choose_target,
    final_loss,
    loss_curve,
    measure_overshoot,
    round_target_up,
)
from simdist._src.reports.compare.methods import Method
from simdist._src.reports.compare.multiplier import MethodKind, TokenMultiplier
from simdist._src.reports.compare.run_conditions import count_batches
from simdist._src.runs.storage.batch_sizes import read_mean_batch_size
from simdist._src.runs.storage.run_reader import Run
from simdist._src.runs.storage.schemas import Column, read_yaml


def measure_token_multipliers(comparison: Comparison) -> dict[str, TokenMultiplier]:
    """Return the multiplier of each plotted method by label, at the loss that :func:`choose_reference` returns.

    Tokens are the recorded global batch times the steps. They are interpolated linearly between budgets or
    evaluations, as times to a loss are, and are never extrapolated.

    Raises:
        InputError: if the runs record no loss or no batch, or the baseline's tokens for the loss are unknown.
    """
    target, baseline_tokens = choose_reference(comparison)
    baseline = get_baseline(comparison)
    tokens = _accumulate_tokens(comparison)
    multipliers = {method.label: _measure(method, tokens, target, baseline_tokens) for method in comparison.shown}
    # The baseline keeps its seeds' own values, with which a rival's are paired.
    by_seed = _measure(baseline, tokens, target, baseline_tokens).by_seed
    multipliers[baseline.label] = TokenMultiplier(1.0, by_seed, _get_source(baseline), is_baseline=True)
    parameters = baseline.runs[0].summary.get("parameters") or None
    kinds = {method.label: MethodKind.read(method.runs[0].scenario) for method in (*comparison.shown, baseline)}
    return {
        label: replace(multiplier, parameters=parameters, kind=kinds[label])
        for label, multiplier in multipliers.items()
    }


def get_baseline(comparison: Comparison) -> Method:
    """Return the method to which multipliers refer: the baseline, or without one the first plotted method."""
    return comparison.baseline or comparison.shown[0]


def choose_reference(comparison: Comparison) -> tuple[Target, float]:
    """Return the loss at which multipliers are measured, and the tokens that the baseline needs for it.

    A loss that the user or the study has set takes precedence. Otherwise, with budgets, it is the baseline's highest
    final loss at budget 1 (its own ``steps``). With listed budgets, the report's default target is the loss of the
    largest, which no method that needs more tokens than the baseline could reach. Without budgets, it is the report's
    target. The baseline's tokens are interpolated for each seed as a rival's are, so that a copy of the baseline has
    the multiplier 1.

    Raises:
        InputError: as :func:`measure_token_multipliers`.
    """
    target = comparison.target
    baseline = get_baseline(comparison)
    if not target.exists:
        raise InputError(f"token multipliers need a target loss, but {target.rule}")
    tokens = _accumulate_tokens(comparison)
    stored = read_yaml(get_study_file(baseline.runs[0]))["target"] if target.rule == STUDY_TARGET_RULE else None
    if stored == "baseline" and _measure(baseline, tokens, target, 1.0).bound:
        target = choose_target(comparison.shown_runs, baseline=baseline.runs)
    if not target.by_hand and _get_source(baseline) == "budgets":
        target = _aim_at_unit_budget(baseline, target)
        return target, _measure(baseline, tokens, target, 1.0).value
    for goal in filter(None, [target, comparison.baseline_target]):
        needed = _measure(baseline, tokens, goal, 1.0)
        if needed.bound is None:
            return goal, needed.value
    final = max(final_loss(run, target.kind) for run in baseline.runs)
    example = f", such as --target {round_target_up(final):.4g}" if math.isfinite(final) else ""
    raise InputError(
        f"--target: got {target.goal}, {target.rule}; token multipliers need a target between the first and the last "
        f"value that every seed of the baseline ({baseline.label}) recorded{example}"
    )


def _aim_at_unit_budget(baseline: Method, target: Target) -> Target:
    """Return the baseline's highest final loss at budget 1, or the closest loss within every seed's budgets."""
    units = [find_unit_budget(run) or run.budgets[-1] for run in baseline.runs]
    final = max(final_loss(run, target.kind) for run in units)
    curves = [loss_curve(run.steps, target.kind)[1] for run in baseline.runs]
    loss = float(max(*(losses.min() for losses in curves), min(final, *(losses[0] for losses in curves))))
    steps = units[0].scenario["steps"]
    rule = f"the baseline's highest final {target.kind} loss after {steps:,} steps ({baseline.label})"
    return replace(target, loss=loss, rule=rule if loss == final else f"{rule}, moved to within every seed's budgets")


def _accumulate_tokens(comparison: Comparison) -> dict[Run, Column]:
    """Return the tokens that each plotted run has trained on after each step: [steps]."""
    runs = comparison.shown_runs
    batches = count_batches({str(index): run for index, run in enumerate(runs)})
    tokens = {}
    for run, (batch, _) in zip(runs, batches.values(), strict=True):
        if batch is None or run.launched:
            raise InputError(f"{run.path}: the run does not record its global batch, which token multipliers need")
        steps = run.steps["step"]
        if read_mean_batch_size(run) is not None:  # the recorded global batch is that of the first step
            steps = np.cumsum(run.steps["batch_size"]) / run.steps["batch_size"][0]
        tokens[run] = batch * np.asarray(steps, dtype=np.float64)
    return tokens


def _get_source(method: Method) -> Literal["budgets", "curves"]:
    return "budgets" if all(run.budgets and run.finished for run in method.runs) else "curves"


def _measure(method: Method, tokens: Mapping[Run, Column], target: Target, unit: float) -> TokenMultiplier:
    """Return the tokens that a method needs for ``target``, in multiples of ``unit``."""
    by_seed = {}
    limits = []
    for run in method.runs:
        needed = target.find_value(run.steps, tokens[run])
        by_seed[run.seed] = needed / unit
        # No number of tokens would have helped a run that diverged, so its early end must not look like an advantage.
        tried = max(counts[-1] for counts in tokens.values()) if run.diverged else tokens[run][-1]
        limits.append(min(needed, tried) / unit)
    limit = geometric_mean(limits)
    if math.inf in by_seed.values():
        return TokenMultiplier(math.inf, by_seed, _get_source(method), "lower", limit)
    overshoot = float(np.mean([measure_overshoot(run.steps, target.loss, target.curve) for run in method.runs]))
    multiplier = TokenMultiplier(limit, by_seed, _get_source(method), overshoot=overshoot)
    return replace(multiplier, bound="upper", limit=limit) if overshoot else multiplier
