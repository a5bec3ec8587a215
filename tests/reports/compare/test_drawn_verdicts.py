"""On drawn run folders, a comparison has the times, winners and crossovers of the rule in docs/reports.md."""

import math
import random
from itertools import combinations

import numpy as np
import pytest
import scipy.stats

from simdist._src.reports.compare.comparison import compare
from simdist._src.reports.compare.time_to_target import measure_time_to_target
from tests.runs.storage.synthetic_runs import loss

RATES = (1e6, 1e7, 1e8, 1e9, 1e10)
OPTIMIZERS = {"AdamW": "adamw", "Muon": "muon", "Dion": "dion"}
VALIDATED = np.arange(10, 201, 10)


class Method:
    """A method whose step takes ``compute + 8 sent / bandwidth`` seconds, with a loss curve for each seed."""

    def __init__(self, draw, seeds, target):
        self.compute = draw.uniform(0.01, 0.03)
        self.sent = round(10 ** draw.uniform(4, 6))
        pace = draw.uniform(0.02, 0.03)
        self.paces = [pace * draw.uniform(0.96, 1.04) for _ in range(seeds)]
        self.steps = np.array([np.interp(-target, -loss(VALIDATED, pace), VALIDATED) for pace in self.paces])

    def compute_seconds(self, rate):
        return scipy.stats.gmean(self.steps) * (self.compute + 8 * self.sent / rate)

    def compute_margin(self, other):
        """Return the log ratio by which one of two methods must be faster to beat the other."""
        logs = np.log(self.steps / other.steps)
        if len(logs) == 1:
            return 0.13
        return max(0.005, scipy.stats.t.ppf(0.975, len(logs) - 1) * scipy.stats.sem(logs))


def find_leaders(methods, rate):
    def is_beaten(method):
        ratios = ((method.compute_seconds(rate) / rival.compute_seconds(rate), rival) for rival in methods.values())
        return any(math.log(ratio) > method.compute_margin(rival) for ratio, rival in ratios)

    unbeaten = [label for label, method in methods.items() if not is_beaten(method)]
    return tuple(sorted(unbeaten, key=lambda label: methods[label].compute_seconds(rate)))


@pytest.mark.slow(quick=4)
@pytest.mark.parametrize("seed", range(24))
def test_a_drawn_comparison_follows_the_documented_rule(seed, write_run, tmp_path):
    draw = random.Random(seed)
    target = draw.uniform(1.3, 3.0)
    seeds = [3, 2, 1][seed % 3]
    methods = {label: Method(draw, seeds, target) for label in OPTIMIZERS}
    for label, method in methods.items():
        for index, pace in enumerate(method.paces):
            costs = {"sent": method.sent, "flop_seconds": method.compute, "retimed": RATES}
            write_run(f"{label}{index}", optimizer=OPTIMIZERS[label], rate=pace, settings={"seed": index}, **costs)
    comparison = compare([tmp_path], target)

    stored = measure_time_to_target(comparison)
    assert stored["coverage"] == (0.95 if seeds > 1 else None)
    for label, method in methods.items():
        seconds = {f"{rate:.0f}": method.compute_seconds(rate) for rate in RATES}
        assert stored["seconds_to_target"][label] == pytest.approx(seconds)
        sent = scipy.stats.gmean(method.steps) * method.sent
        assert stored["bytes_to_target_per_worker"][label] == pytest.approx(sent)

    # A step time that is linear in 1 / bandwidth is interpolated exactly.
    for rate in (*RATES, *(10 ** draw.uniform(6, 10) for _ in range(8))):
        verdict = comparison.race.decide_at(rate)
        best, second, _ = sorted(methods.values(), key=lambda method: method.compute_seconds(rate))
        assert verdict.leaders == find_leaders(methods, rate)
        assert verdict.lead == pytest.approx(math.log(second.compute_seconds(rate) / best.compute_seconds(rate)))
        assert any(span.low <= rate <= span.high for span in comparison.ranges) or verdict.is_tie

    for span in comparison.ranges:
        assert {*find_leaders(methods, math.sqrt(span.low * span.high))} <= {*span.labels}

    expected = {}
    for (label, one), (other_label, other) in combinations(methods.items(), 2):
        steps, other_steps = scipy.stats.gmean(one.steps), scipy.stats.gmean(other.steps)
        rate = 8 * (steps * one.sent - other_steps * other.sent) / (other_steps * other.compute - steps * one.compute)
        least = min(method.compute_seconds(rate) for method in methods.values())
        if RATES[0] < rate < RATES[-1] and one.compute_seconds(rate) == pytest.approx(least, rel=1e-9):
            sends_less = one.sent * steps < other.sent * other_steps
            expected[(label, other_label) if sends_less else (other_label, label)] = rate
    found = {(crossover.below, crossover.above): crossover.rate for crossover in comparison.race.crossovers}
    assert found == pytest.approx(expected, rel=1e-6)
