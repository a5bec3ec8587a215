"""A report's crossovers are those of retimed runs, even from two bandwidths and where overlap bends the curves."""

import math

import pytest

import simdist
from simdist._src.extras.studies.comparison import build_comparison
from simdist._src.reports.compare.loss_metrics import time_to_loss
from simdist._src.reports.compare.verdict import RESOLUTION
from simdist._src.reports.simulation.unsent_averages import charge_unsent_averages
from tests.training.schedules.test_invariants import DECODER, configure


@pytest.mark.slow
@pytest.mark.parametrize(
    ("schedule", "overlap", "wire"), [("every_step", "fsdp", "grads"), ("gossip", "none", "params")]
)
def test_an_interval_ends_where_the_lead_exceeds_its_uncertainty(tmp_path, schedule, overlap, wire):
    scenario = configure(schedule, workload={**DECODER, "validation_batches": 2}, mesh={"replicas": 2, "shards": 1})
    # The one sends fewer bytes, and the other computes less.
    methods = {
        "small": {f"wire.{wire}": "bf16", "activation_checkpointing": "full"},
        "quick": {},
    }
    network = {"network.bandwidth": "10kbit/s", "network.latency": 0, "overlap.policy": overlap, "evaluation.every": 1}
    runs = {
        label: simdist.run(scenario, tmp_path / label, settings={"label": label, **network, **own}, progress=False)
        for label, own in methods.items()
    }
    for run in runs.values():
        run.retime(bandwidth=["1Tbit/s"])
    target = max(run.steps["val_loss"].min() for run in runs.values())
    comparison = build_comparison([tmp_path], target)
    assert comparison.timings.common == (1e4, 1e12)

    def simulate(label, rate):
        if label not in runs:
            return comparison.one_site.seconds
        [retimed] = runs[label].retime(bandwidth=rate)
        return time_to_loss(charge_unsent_averages(retimed.record).steps, target, comparison.target.kind)

    crossovers = comparison.race.crossovers
    assert crossovers
    for one in crossovers:
        margin = max(RESOLUTION, comparison.uncertainty.between(one.below, one.above))
        for rate, inward, faster, slower in (
            (one.low, 1.25, one.below, one.above),
            (one.high, 0.8, one.above, one.below),
        ):
            if rate:
                leads = [math.log(simulate(slower, own) / simulate(faster, own)) for own in (rate, inward * rate)]
                assert leads[0] > margin > leads[1] - margin / 5
