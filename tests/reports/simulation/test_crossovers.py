"""A report's crossovers are those of retimed runs, even from two bandwidths and where overlap bends the curves."""

from itertools import pairwise

import pytest

import simdist
from simdist.reports.compare.loss_metrics import time_to_loss
from simdist.reports.simulation.unsent_averages import charge_unsent_averages
from simdist.studies.comparison import build_comparison
from tests.schedules.test_invariants import DECODER, configure


@pytest.mark.slow
@pytest.mark.parametrize(
    ("schedule", "overlap", "wire"), [("every_step", "fsdp", "grads"), ("gossip", "none", "params")]
)
def test_the_fastest_changes_within_three_percent_of_each_crossover(tmp_path, schedule, overlap, wire):
    scenario = configure(schedule, workload={**DECODER, "validation_batches": 2}, mesh={"replicas": 2, "shards": 1})
    # The one sends fewer bytes, and the other computes less.
    methods = {
        "small": {f"wire.{wire}": "bf16", "activation_checkpointing": "full"},
        "quick": {},
    }
    network = {"network.bandwidth": "10kbit/s", "network.latency": 0, "overlap.policy": overlap}
    runs = {
        label: simdist.run(scenario, tmp_path / label, settings={"label": label, **network, **own}, progress=False)
        for label, own in methods.items()
    }
    for run in runs.values():
        run.retime(bandwidth=["1Tbit/s"])
    comparison = build_comparison([tmp_path], 100.0)
    assert comparison.timings.common == (1e4, 1e12)

    def simulate(label, rate):
        if label not in runs:
            return comparison.one_site.seconds
        [retimed] = runs[label].retime(bandwidth=rate)
        return time_to_loss(charge_unsent_averages(retimed.record).steps, 100.0, comparison.target.kind)

    ranges = comparison.ranges
    assert len(ranges) > 1
    for below, above in pairwise(ranges):
        assert below.end.is_precise
        for rate, faster, slower in ((below.high / 1.03, below, above), (below.high * 1.03, above, below)):
            assert simulate(faster.labels[0], rate) < simulate(slower.labels[0], rate)
