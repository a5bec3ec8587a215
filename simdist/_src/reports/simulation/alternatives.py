"""The other timing assumptions under which a report tests its conclusion."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

from simdist._src.base.errors import InputError
from simdist._src.base.machine.progress_bars import track
from simdist._src.base.settings.units import format_time
from simdist._src.clock.network.link_settings import CONNECTIONS_KEY
from simdist._src.clock.network.route_latency import count_latencies
from simdist._src.clock.timing.compute.uncertainty import find_compute_range
from simdist._src.clock.timing.overlap import NoOverlap
from simdist._src.reports.compare.assumptions import find_subjects
from simdist._src.reports.compare.comparison import Alternative, Comparison
from simdist._src.reports.compare.link_use import LinkUse
from simdist._src.reports.compare.timings import Timings
from simdist._src.reports.simulation.crossovers import refine_crossovers
from simdist._src.reports.simulation.link_alignment import Changes, find_shares, may_share_connections
from simdist._src.reports.simulation.run_simulator import RunSimulator
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.scenario.timing_config import Conditions
from simdist._src.runs.storage.labels import quote_label
from simdist._src.runs.storage.run_reader import Run, StepColumns

#: One-way latency in seconds of a long-distance link, such as one across a continent.
LONG_LATENCY = 0.03
#: A network whose longest route takes at least this many seconds already is a long-distance one.
_LONG_ALREADY = 0.01


class _Variation(NamedTuple):
    """One changed assumption.

    Attributes:
        name: see :class:`simdist._src.reports.compare.comparison.Alternative`.
        key: the setting that changes.
        choose: returns its value for the settings of a run, given whether that is a launched script. None keeps it.
    """

    name: str
    key: str
    choose: Callable[[Conditions, bool], Any]

    def build_changes(self, settings: Conditions, launched: bool) -> dict[str, Any]:
        value = self.choose(settings, launched)
        return {} if value is None else {self.key: value}


def list_alternatives(comparison: Comparison) -> list[Alternative]:
    """Return the comparison with and without overlap, with other compute times, and at a long latency.

    An assumption is left out if the runs already have it, or if it is what they compare.
    """
    if not comparison.lacks_losses:  # a method that diverged or has no loss competes under no assumption
        timed = {*comparison.reaching, *comparison.race.bounds}
        comparison = replace(comparison, shown=[method for method in comparison.shown if method.label in timed])
    simulator = RunSimulator(estimates=True, shortcuts=True)
    settings = {}
    for method in comparison.shown:
        try:
            for run in method.runs:
                simulator.load_recording(run)
                settings[run] = simulator.read_settings(run)
        except InputError as error:
            return [Alternative("under other assumptions", {}, None, _explain(quote_label(method.label), error))]
    subjects = find_subjects(comparison.shown_runs)
    alternatives = []
    variations = [*_list_variations([*settings.values()], simulator)]
    for variation in track(variations, "Testing other assumptions"):
        try:
            changes = {run: variation.build_changes(settings[run], run.launched) for run in comparison.shown_runs}
            if variation.key not in subjects and any(changes.values()):
                alternatives.append(_apply(variation, changes, comparison, simulator))
        except InputError as error:
            alternatives.append(Alternative(variation.name, {}, None, _explain("the runs", error)))
    return alternatives


def _explain(subject: str, error: InputError) -> str:
    return f"{subject} cannot be retimed: {str(error).partition(';')[0]}"


def _list_variations(settings: list[Conditions], simulator: RunSimulator) -> Iterator[_Variation]:
    # PyTorch's own schedules would overlap only the rivals' gradients.
    native = "fsdp" if any(config.mesh.shards > 1 for config in settings) else "ddp"
    policy = "dataflow" if simulator.sends_updates else native
    yield _Variation("with overlap", "overlap.policy", partial(_enable_overlap, policy))
    yield _Variation("without overlap", "overlap.policy", _disable_overlap)
    # A profile holds measured times, which have no range.
    if ranges := [find_compute_range(config.compute) for config in settings if config.compute.profile is None]:
        for factor in (min(span.low for span in ranges), max(span.high for span in ranges)):
            name = f"with {abs(factor - 1):.0%} {'less' if factor < 1 else 'more'} compute time"
            yield _Variation(name, "compute.scale", partial(_scale_passes, factor))
    yield _Variation(f"at {1e3 * LONG_LATENCY:g} ms latency", "network.latency", _lengthen_latency)
    if simulator.has_float32_updates:
        yield _Variation("with TF32 matmuls", "compute.tf32", _enable_tf32)


def _enable_tf32(settings: Conditions, launched: bool) -> bool | None:
    return settings.compute.can_enable_tf32 or None


def _enable_overlap(policy: str, settings: Conditions, launched: bool) -> str | None:
    if not isinstance(settings.overlap, NoOverlap):
        return None
    return "streams" if launched else policy


def _disable_overlap(settings: Conditions, launched: bool) -> str | None:
    return None if isinstance(settings.overlap, NoOverlap) else "none"


def _scale_passes(factor: float, settings: Conditions, launched: bool) -> float | None:
    return None if settings.compute.profile else factor * (settings.compute.scale or 1.0)


def _lengthen_latency(settings: Conditions, launched: bool) -> str | None:
    """Return the ``network.latency`` at which the longest route takes :data:`LONG_LATENCY`, to two digits."""
    count = count_latencies(settings.network, settings.workers)
    if not count or count * settings.network.latency >= _LONG_ALREADY:
        return None
    return format_time(float(f"{LONG_LATENCY / count:.2g}"))


def _apply(variation: _Variation, changes: Changes, comparison: Comparison, simulator: RunSimulator) -> Alternative:
    """Return the comparison with each run's ``changes``."""
    first, *others = filter(None, changes.values())
    stated = first if all(other == first for other in others) else {}
    if variation.key == "overlap.policy" and may_share_connections(changes):  # the policy decides a method's own
        changes = {run: {**changed, CONNECTIONS_KEY: None} for run, changed in changes.items()}
        shares = find_shares(changes, simulator)
        changes = {run: {**changed, CONNECTIONS_KEY: shares.get(run)} for run, changed in changes.items()}
    common = comparison.timings.common
    steps: dict[Run, dict[float, StepColumns]] = {}
    own: dict[Run, StepColumns] = {}
    alone = dict(comparison.alone)
    for method in comparison.shown:
        for run in method.runs:
            if common:
                steps[run] = simulator.simulate_curve(run, changes[run], common)
            else:
                own[run] = simulator.simulate(run, changes[run])
        if (times := alone.get(method.label)) and times.estimate:
            settings = override(times.settings, variation.build_changes(times.settings, method.runs[0].launched))
            alone[method.label] = times._replace(seconds=times.estimate(settings))
    link_use = {
        run.path: LinkUse(simulator.measure_link_use(run, changed).overlaps) for run, changed in changes.items()
    }
    varied = replace(comparison, timings=Timings(steps, common, own), alone=alone, link_use=link_use)
    return Alternative(variation.name, stated, refine_crossovers(varied, simulator, changes))
