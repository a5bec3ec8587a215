"""The part of a comparison that does not depend on which of several targets is chosen."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from statistics import fmean

import numpy as np

from simdist._src.reports.compare.conditions import MODEL, TOKENS, Difference
from simdist._src.reports.compare.link_use import LinkUse
from simdist._src.reports.compare.loss_metrics import (
    CurveKind,
    choose_loss_kind,
    describe_unfit_curves,
    read_paid_seconds,
)
from simdist._src.reports.compare.methods import Method
from simdist._src.reports.compare.run_conditions import find_run_differences
from simdist._src.reports.compare.timings import Timings, log_seconds_to_targets, mean_step_seconds
from simdist._src.reports.compare.traffic import measure_traffic
from simdist._src.reports.compare.training_data import describe_different_data
from simdist._src.reports.compare.uncertainty import Readings, decide_losses, measure_uncertainty, read_costs
from simdist._src.reports.compare.verdict import Uncertainty, Verdict
from simdist._src.reports.compare.warnings import describe_revisions
from simdist._src.runs.storage.labels import rate_label
from simdist._src.runs.storage.run_reader import Run, StepColumns
from simdist._src.runs.storage.schemas import Column
from simdist._src.runs.storage.tuning_file import TuningRecord

#: network name used when the runs have no bandwidth in common
OWN_NETWORK = "own network"


@dataclass(frozen=True, eq=False)
class ComparisonData:
    """The results shared by every :class:`Comparison` of these runs whose target is one of ``losses`` on ``curve``."""

    runs: Sequence[Run]
    shown: Sequence[Method]
    timings: Timings
    tunings: Sequence[TuningRecord]
    link_use: Mapping[Path, LinkUse]
    curve: CurveKind
    losses: Sequence[float]

    @cached_property
    def mixes_revisions(self) -> bool:
        """Whether the runs come from simdist versions that compute different losses."""
        return bool(describe_revisions(self.runs))

    @cached_property
    def mixes_data(self) -> bool:
        """Whether the final losses are on different data, such as each replica's own, so that they rank nothing."""
        runs = [run for method in self.shown for run in method.runs]
        is_local = choose_loss_kind(runs, points=1) == "training" and describe_unfit_curves(runs, "training")
        return bool(is_local or describe_different_data(runs))

    @cached_property
    def differences(self) -> list[Difference]:
        """The conditions that differ between the methods, other than those being compared."""
        return find_run_differences(self.shown, self.tunings, self.link_use)

    @cached_property
    def well_tuned(self) -> bool:
        """Whether every method was tuned on several seeds, with an untied optimum inside its tuning grid."""
        known = {
            label for tuning in self.tunings for label, tuned in tuning.data.methods.items() if tuned.is_clear_optimum
        }
        return known >= {method.label for method in self.shown}

    @cached_property
    def panel_networks(self) -> dict[str, Mapping[Run, StepColumns]]:
        """Per-step metrics as network name -> run -> columns, with one network per figure panel.

        The networks are up to three bandwidths at which all runs were simulated. If there is no such bandwidth, a
        single entry holds each run on the network it was trained with.
        """
        rates = self.timings.panel_bandwidths()
        if rates:
            return {rate_label(rate): self.timings.at_bandwidth(rate) for rate in rates}
        return {OWN_NETWORK: self.timings.own}

    @cached_property
    def timed_networks(self) -> Sequence[tuple[str, Mapping[Run, StepColumns]]]:
        """Like the items of :attr:`panel_networks`, for every common bandwidth. Close ones may have equal names."""
        timed = [(rate_label(rate), self.timings.at_bandwidth(rate)) for rate in self.timings.common]
        return timed or [*self.panel_networks.items()]

    @cached_property
    def step_seconds(self) -> dict[str, dict[str, float]]:
        """Mean simulated seconds per step, as network name -> method -> seconds, on :attr:`timed_networks`."""
        return {
            name: {
                method.label: fmean(mean_step_seconds(run, steps[run]) for run in method.runs) for method in self.shown
            }
            for name, steps in self.timed_networks
        }

    @cached_property
    def final_losses(self) -> dict[str, dict[int, float]]:
        """Method -> seed -> final loss (infinity if diverged), for methods with completed runs."""
        return {method.label: losses for method in self.shown if (losses := method.settings[0].losses)}

    @cached_property
    def final_loss_verdict(self) -> Verdict | None:
        """The verdict on the final losses, or None if no run has one or :attr:`ranks_final_losses` is false."""
        return decide_losses(self.final_losses).at() if self.final_losses and self.ranks_final_losses else None

    @property
    def ranks_final_losses(self) -> bool:
        """Whether the methods trained the same model on equally much of the same data."""
        return not (self.mixes_data or any(difference.condition in (MODEL, TOKENS) for difference in self.differences))

    @property
    def mixes_problems(self) -> bool:
        """Whether the methods ran on different models or hardware, so that only a given target names a winner."""
        return any(difference.changes_problem for difference in self.differences)

    @cached_property
    def traffic(self) -> dict[str, dict[str, float]]:
        """Mean bytes per step of all workers, as kind -> method -> bytes.

        The kinds are ``slow-link`` (links whose rate is ``network.bandwidth``; only if known) and ``total``.
        """
        return measure_traffic(self.shown)

    @property
    def uses_slow_links(self) -> bool:
        """Whether the traffic on links limited by ``network.bandwidth`` is known, and nonzero for a method."""
        return any(self.traffic.get("slow-link", {}).values())

    @cached_property
    def log_times(self) -> dict[str, dict[int, Column]]:
        """Method -> seed -> log simulated seconds to each loss on :attr:`timed_networks`: [losses, networks]."""
        tables = [steps for _, steps in self.timed_networks]
        return log_seconds_to_targets(self.shown, np.array(self.losses), tables, self.curve)

    @cached_property
    def readings(self) -> dict[str, Readings]:
        """:attr:`log_times` with the whole runs' times as their limits, by method."""

        def measure_whole(run: Run) -> Column:
            return np.array([read_paid_seconds(steps[run], self.curve)[-1] for _, steps in self.timed_networks])

        targets = np.array(self.losses)[:, None]
        return {
            method.label: read_costs(method, self.log_times[method.label], measure_whole, targets, self.curve)
            for method in self.shown
        }

    @cached_property
    def uncertainty(self) -> Uncertainty:
        """The uncertainty between the methods' :attr:`log_times`: [methods, methods, losses].

        Seeds differ in their steps to a loss, and so hardly by the network. The largest value stands for all networks,
        including those that were not simulated.
        """
        return measure_uncertainty(self.readings).reduce(lambda by_network: by_network.max(axis=-1))
