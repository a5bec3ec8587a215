"""What a report compares, and by which rules."""

from __future__ import annotations

import math
import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path

import numpy as np

from simdist.compat.labels import modernize_label
from simdist.results.compare.cautions import cautions
from simdist.results.compare.labels import rate_label
from simdist.results.compare.loss_metrics import LossKind, Target, choose_target, reached, sent_per_worker
from simdist.results.compare.methods import Method, lower_target, methods
from simdist.results.compare.ranking import Verdict, rank
from simdist.results.compare.timings import Timings, joined, log_seconds, timings
from simdist.results.compare.traffic import accumulate_slow_link_bytes, measure_traffic
from simdist.results.compare.warnings import notices
from simdist.results.io.run_reader import Run, Steps, find_runs, unfinished
from simdist.results.io.schemas import Column
from simdist.results.io.tuning_file import Tuning, tunings

#: methods that one figure can hold
MOST = 8
#: what runs are timed under where they have no bandwidth in common
OWN_NETWORK = "own network"


@dataclass(frozen=True, eq=False)
class Comparison:
    """Everything a report or a script shows about a set of runs.

    Attributes:
        runs: all of them.
        methods: that they are runs of.
        shown: the methods that figures draw: all, or the baseline and those with the least final losses.
        timed: times by bandwidth, of the runs that stand for the shown methods.
        target: the loss that they are timed to.
        unfinished: run folders that hold no result yet.
        tunings: how settings were chosen, where a study tells.
        baseline: the first method; None: it is not shown, or settings of one method are compared.
    """

    runs: Sequence[Run]
    methods: Sequence[Method]
    shown: Sequence[Method]
    timed: Timings
    target: Target
    unfinished: Sequence[Path] = ()
    tunings: Sequence[Tuning] = ()
    baseline: Method | None = None

    def notices(self, beside: Path | None = None) -> list[str]:
        """Return what makes some of these runs no match for the others.

        Args:
            beside: a folder that unfinished runs are named from; None: by their paths.
        """
        names = [str(path if beside is None else os.path.relpath(path, beside)) for path in self.unfinished]
        return notices(self.runs, names)

    @cached_property
    def cautions(self) -> list[str]:
        """What a reader must know before believing a difference between methods."""
        return cautions(self.methods, self.shown, self.target, self.tunings)

    @cached_property
    def well_tuned(self) -> bool:
        """Whether each shown method has settings that a tuning on several seeds found better than all others."""
        known = {label for one in self.tunings for label, tuned in one.found.methods.items() if tuned.known}
        return {*map(modernize_label, known)} >= {method.label for method in self.shown}

    @cached_property
    def places(self) -> dict[str, Mapping[Run, Steps]]:
        """The networks that times are told for, by name: three of the common bandwidths, or each run's own."""
        rates = self.timed.panels()
        if rates:
            return {rate_label(rate): self.timed.under(rate) for rate in rates}
        return {OWN_NETWORK: {run: run.steps for method in self.shown for run in method.runs}}

    @cached_property
    def networks(self) -> Mapping[str, Mapping[Run, Steps]]:
        """As :attr:`places`, with all of the common bandwidths."""
        return {rate_label(rate): self.timed.under(rate) for rate in self.timed.common} or self.places

    @property
    def drawn(self) -> list[Run]:
        """The runs that stand for the shown methods."""
        return [run for method in self.shown for run in method.runs]

    @property
    def first_seeds(self) -> dict[str, Run]:
        """A run of each shown method, for what does not depend on seeds, or cannot be averaged."""
        return {method.label: method.runs[0] for method in self.shown}

    @property
    def seeds(self) -> int:
        """The most seeds that a shown method has."""
        return max(len(method.runs) for method in self.shown)

    @property
    def takes_time(self) -> bool:
        """Whether simulated time passed in all runs."""
        return all(run.steps["simulated_seconds"][-1] > 0 for run in self.drawn)

    @property
    def final_kind(self) -> LossKind:
        """Which loss is compared at the end of training."""
        return self.shown[0].settings[0].kind

    @cached_property
    def final_losses(self) -> dict[str, dict[int, float]]:
        """Method -> seed -> final loss, of the shown methods with runs that ended; infinity: it diverged."""
        return {method.label: losses for method in self.shown if (losses := method.settings[0].losses)}

    @cached_property
    def least_loss(self) -> Verdict | None:
        """Who ends with the least loss; None: there are no losses."""
        return rank(self.final_losses).at() if self.final_losses else None

    @cached_property
    def low_target(self) -> Target | None:
        """The least loss that two methods reach, where that is below the target, which the last of all decides."""
        return None if self.target.by_hand or not self.target.exists else lower_target(self.shown, self.target)

    @property
    def why_these_losses(self) -> str:
        """Say to which losses methods are timed, and by which rule these were chosen."""
        if not self.target.exists:
            return f"No target: {self.target.rule}."
        text = f"Target: {self.target.kind} loss {self.target.text}, {self.target.rule}."
        if self.low_target is not None:
            text += f" Second target: {self.low_target.text}, {self.low_target.rule}."
        return text if self.target.by_hand else f"{text} Set another with --target LOSS."

    @cached_property
    def log_times(self) -> dict[str, dict[int, Column]]:
        """:meth:`log_times_to` the target."""
        return self.log_times_to(self.target)

    def log_times_to(self, target: Target) -> dict[str, dict[int, Column]]:
        """Method -> seed -> log simulated seconds to a loss in each of :attr:`places`; infinity: never reached."""
        times = log_seconds(self.shown, np.array([target.loss]), [*self.places.values()], target.kind)
        return {label: {seed: one[0] for seed, one in by_seed.items()} for label, by_seed in times.items()}

    @cached_property
    def log_bytes(self) -> dict[str, dict[int, float]]:
        """Method -> seed -> log of the bytes that one worker sends until the target; infinity: it never gets there."""
        return self._log_at_target(lambda run: sent_per_worker(run.steps))

    @cached_property
    def log_slow_link_bytes(self) -> dict[str, dict[int, float]]:
        """Like :attr:`log_bytes`, for the slow-link bytes of all workers; requires :attr:`uses_slow_links`."""
        return self._log_at_target(lambda run: accumulate_slow_link_bytes(run, self.timed.conditions))

    @cached_property
    def traffic(self) -> dict[str, dict[str, float]]:
        """Mean bytes per step of the shown methods, summed over workers: ``slow-link`` (if known), then ``total``."""
        return measure_traffic(self.shown, self.timed.conditions)

    @property
    def uses_slow_links(self) -> bool:
        """Whether slow-link bytes are known, and nonzero for at least one shown method."""
        return any(self.traffic.get("slow-link", {}).values())

    def _log_at_target(self, column: Callable[[Run], Column]) -> dict[str, dict[int, float]]:
        target = np.array([self.target.loss])
        with np.errstate(divide="ignore"):
            return {
                method.label: {
                    run.seed: float(np.log(reached(run.steps, column(run), target, self.target.kind)[0]))
                    for run in method.runs
                }
                for method in self.shown
            }


def compare(paths: Sequence[Path], target: float | None = None, by: Sequence[str] | None = None) -> Comparison:
    """Read the runs at or below the paths and settle by which rules they are compared.

    Args:
        target: the loss that methods are timed to, in place of the chosen one.
        by: dotted keys that make a method, in place of all that is not tuned.

    Raises:
        InputError: for a path without a readable run that recorded a step, or a key that no run has.
    """
    return replace(compared(find_runs(paths), target, by), unfinished=unfinished(paths), tunings=tunings(paths))


def compared(runs: Sequence[Run], target: float | None = None, by: Sequence[str] | None = None) -> Comparison:
    """Settle by which rules runs with labels are compared; see :func:`compare`."""
    runs = [replace(run, label=modernize_label(run.label)) for run in runs]
    found = methods(joined(runs), by)
    baseline: Method | None = found[0]
    if len(found) == 1 and len(found[0].settings) > 1 and by is None:
        found, baseline = found[0].apart(), None  # there is nothing else to compare
    best = sorted(found, key=lambda method: method.settings[0].loss)[:MOST]
    if baseline is not None and baseline not in best and math.isfinite(baseline.settings[0].loss):
        best[-1] = baseline
    shown = [method for method in found if method in best]
    drawn = [run for method in shown for run in method.runs]
    aim = choose_target(drawn, target)
    return Comparison(runs, found, shown, timings(drawn), aim, baseline=baseline if baseline in shown else None)
