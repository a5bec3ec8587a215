"""Caveats on a comparison: few seeds, unbracketed tuning grids, targets reached during learning-rate decay."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from simdist.compat.labels import modernize_label
from simdist.results.compare.loss_metrics import Target, loss_curve, reached
from simdist.results.compare.methods import Method
from simdist.results.io.tuning_file import Tuning, small_study

#: share of a run from which on a target counts as reached at its end
END = 0.98


def cautions(
    methods: Sequence[Method], shown: Sequence[Method], target: Target, tunings: Sequence[Tuning] = ()
) -> list[str]:
    """Return each caveat that applies, once.

    Args:
        shown: the methods that are timed to the target.
        tunings: how their settings were chosen.
    """
    found = []
    if small := dict.fromkeys(filter(None, (small_study(run.path) for method in methods for run in method.runs))):
        found.append(f"This is the quick form of a study ({', '.join(small)}); the ranking may change at full size.")
    if single := [modernize_label(label) for tuning in tunings for label in tuning.on_one_seed]:
        found.append(
            f"Settings were chosen on one seed ({', '.join(single)}): the intervals do not include tuning "
            "error. Add seeds with tuning.seeds."
        )
    if open_ends := [f"{method.label} ({', '.join(method.open_ends)})" for method in methods if method.open_ends]:
        found.append(f"Tuned to the edge of the grid, so a better value may lie outside it: {'; '.join(open_ends)}.")
    if early := [method.label for method in shown if _below_at_first(method, target)]:
        found.append(
            f"Below the target {target.text} at the first evaluation: {', '.join(early)}. Their times are "
            "upper bounds; lower the target or evaluation.every."
        )
    if len(shown) > 1:
        seeds = {method.label: len(method.runs) for method in shown}
        if single := [label for label, count in seeds.items() if count == 1]:
            which = "each method" if len(single) == len(seeds) else ", ".join(single)
            found.append(f"One seed of {which}: differences are not tested for significance.")
        if decaying := _inside_decay(shown, target).values():
            when = " to ".join(dict.fromkeys(f"{share:.0%}" for share in (min(decaying), max(decaying))))
            found.append(
                f"The target is reached during learning-rate decay (after {when} of training); schedules that end "
                "there could rank the methods differently."
            )
    if chosen := [method.label for method in methods if _chosen_on_own_seeds(method)]:
        found.append(
            f"Settings were chosen on the reported seeds ({', '.join(chosen)}), which favors the most-tuned methods; "
            "simdist tune uses separate seeds."
        )
    return found


def _below_at_first(method: Method, target: Target) -> bool:
    curves = [loss_curve(run.steps, target.kind)[1] for run in method.runs]
    return any(len(losses) and losses[0] < target.loss for losses in curves)


def _inside_decay(methods: Sequence[Method], target: Target) -> Mapping[str, float]:
    """Return for each method that reaches the target while its learning rate decays after which share of training."""
    found: dict[str, float] = {}
    if not target.exists:
        return found
    for method in methods:
        schedule: Any = method.runs[0].scenario.get("lr_schedule") or {}
        steps = [reached(run.steps, run.steps["step"], np.array([target.loss]), target.kind)[0] for run in method.runs]
        share = float(np.mean(steps)) / int(method.runs[0].scenario.get("steps", 1))
        decays = schedule.get("shape", "constant") != "constant" and schedule.get("final", 0) < 1
        # the first step after the warm-up still uses the full rate
        if decays and np.mean(steps) > schedule.get("warmup", 0) + 1 and math.isfinite(share) and share < END:
            found[method.label] = share
    return found


def _chosen_on_own_seeds(method: Method) -> bool:
    """Whether losing settings were tried on seeds that the winner is reported with."""
    best, *others = method.settings
    return any(one.losses.keys() & best.losses.keys() for one in others)
