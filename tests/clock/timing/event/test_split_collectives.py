"""A collective that DDP's buckets split is one row of the ledger, as in the lockstep clock."""

import pytest

import simdist
from simdist._src.clock.communication.algorithms import Auto, Direct, Ring


def test_a_split_collective_starts_with_its_first_part_and_has_the_largest_parts_algorithm(tmp_path, monkeypatch):
    monkeypatch.setattr(Auto, "choose", lambda self, op, size, *_: Ring() if size > 40_000 else Direct())
    settings = {
        "steps": 1,
        "workload": {"name": "byte_gpt", "width": 32, "depth": 2, "context": 8, "batch": 1, "validation_batches": 1},
        "optimizer": {"name": "sgd", "lr": 0.1},
        "mesh": {"replicas": 4},
        "network": {"topology": "star", "bandwidth": "100Mbit/s", "latency": "200us", "collectives": "auto"},
        "overlap": {"policy": "ddp", "bucket": 51_000, "first_bucket": 2_000},
    }
    ledgers = [
        simdist.run(
            simdist.Scenario(**settings, engine={"name": "inline", "lockstep": lockstep}),
            tmp_path / str(lockstep),
            progress=False,
        ).ledger.sort_values("tensor")
        for lockstep in (True, False)
    ]
    expected, found = ledgers
    assert found.plan.tolist() == expected.plan.tolist()
    assert found.start_seconds.tolist() == pytest.approx(expected.start_seconds.tolist())
