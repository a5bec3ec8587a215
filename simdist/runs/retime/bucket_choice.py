"""The offer of one bucket to runs that a report shows at another latency than their own, or on CPU cores.

Buckets start in turn, so a method with two exchanges waits for the latency once more per bucket. The number that suits
a short link would handicap it on a long one. On a CPU, each bucket also repeats the calls of the update.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import replace

from simdist.errors import InputError
from simdist.results.compare.assumptions import find_subjects
from simdist.results.compare.labels import join_labels
from simdist.results.compare.timings import key_without_bandwidth
from simdist.results.io.run_reader import Run
from simdist.runs.retime.run_simulator import BUCKETS_KEY, RunSimulator
from simdist.timing.compute.uncertainty import read_speed_settings


def may_change_buckets(runs: Sequence[Run], given: Collection[str]) -> bool:
    """Return whether some run has several buckets, and the user has neither named nor compared their number."""
    named = {*given, *find_subjects(runs), *(key for run in runs for key in run.summary.get("overridden", ()))}
    # Another policy brings its default number along.
    named |= {key for run in runs if "overlap.policy" not in run.changes for key in run.changes}
    return not named & {"overlap", BUCKETS_KEY} and any(run.conditions["overlap"].get("buckets", 1) > 1 for run in runs)


def offer_one_bucket(runs: Sequence[Run], simulator: RunSimulator, given: Collection[str]) -> tuple[list[Run], str]:
    """Return the runs with the better times at each bandwidth, and a sentence that says so; empty if none gains."""
    is_moved = any("network.latency" in {*run.changes, *run.summary.get("overridden", ())} for run in runs)
    repeats_calls = any(read_speed_settings(run.conditions["compute"]).eager_costs for run in runs)
    if not ((is_moved or repeats_calls) and may_change_buckets(runs, given)):
        return [*runs], ""
    try:
        improved = {run: own for run in runs if (own := _improve(run, simulator.offer_one_bucket()))}
    except InputError:  # all methods get the offer, or none
        return [*runs], ""
    who = join_labels(dict.fromkeys(run.scenario.get("label") or run.label for run in improved), limit=3)
    sentence = (
        f"Each method gets the better of its own {BUCKETS_KEY} and one, which speeds up {who}; "
        f"--retime {BUCKETS_KEY}=N prevents that."
    )
    return [improved.get(run, run) for run in runs], sentence if improved else ""


def _improve(run: Run, simulator: RunSimulator) -> Run | None:
    key = key_without_bandwidth(run.conditions)
    shown = (one for one in run.retimed if key_without_bandwidth(one.conditions) == key)
    links: dict[object, dict[str, float]] = {run: {}, **{one: {"network.bandwidth": one.bandwidth} for one in shown}}
    better = {one: simulator.simulate(run, link) for one, link in links.items() if simulator.choose_buckets(run, link)}
    retimed = tuple(replace(one, steps=better.get(one, one.steps)) for one in run.retimed)
    return replace(run, steps=better.get(run, run.steps), retimed=retimed) if better else None
