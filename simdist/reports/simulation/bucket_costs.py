"""The caveat on a fixed number of buckets that slows a method down. A report never changes that number."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace

from simdist.errors import InputError
from simdist.reports.compare.assumptions import find_subjects
from simdist.reports.compare.comparison import Comparison
from simdist.reports.simulation.run_simulator import RunSimulator
from simdist.storage.labels import join_labels
from simdist.storage.run_reader import Run
from simdist.storage.stored_mesh import get_mesh_shape
from simdist.timing.overlap.bucket_choice import BUCKETS_KEY
from simdist.timing.overlap.dataflow import AUTO

#: A fixed number is mentioned if it makes a run longer than ``auto`` by more than this fraction.
_MIN_COST = 0.1


def note_costly_buckets(comparison: Comparison) -> Comparison:
    """Add a caveat if a fixed number of buckets costs a method much time at one of the comparison's bandwidths."""
    fixed = {label: run for label, run in comparison.first_runs.items() if _has_fixed_buckets(run)}
    if not fixed or BUCKETS_KEY in find_subjects(comparison.shown_runs):
        return comparison
    simulator = RunSimulator(estimates=True, shortcuts=True)
    costs = {}
    for label, run in fixed.items():
        with suppress(InputError):  # the option would not work either
            costs[label] = _measure_cost(run, comparison, simulator)
    if not (slowed := [label for label, cost in costs.items() if cost > _MIN_COST]):
        return comparison
    caveat = (
        f"A fixed number of buckets costs {join_labels(slowed, limit=3)} up to {max(costs.values()):.0%} more time; "
        f"--retime {BUCKETS_KEY}={AUTO} avoids that."
    )
    return replace(comparison, bucket_caveat=caveat)


def _has_fixed_buckets(run: Run) -> bool:
    return isinstance(run.conditions["overlap"].get("buckets"), int) and get_mesh_shape(run).replicas > 1


def _measure_cost(run: Run, comparison: Comparison, simulator: RunSimulator) -> float:
    """Return the largest fraction by which a run takes longer than with ``auto``."""
    if rates := comparison.timings.common:
        chosen = simulator.simulate_curve(run, {BUCKETS_KEY: AUTO}, rates)
        pairs = [(comparison.timings.steps[run][rate], chosen[rate]) for rate in rates]
    else:
        pairs = [(run.steps, simulator.simulate(run, {BUCKETS_KEY: AUTO}))]
    ends = [(own["simulated_seconds"][-1], other["simulated_seconds"][-1]) for own, other in pairs]
    return max((float(own / other) - 1 for own, other in ends if other), default=0.0)
