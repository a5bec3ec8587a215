"""A run's features depend on the declared properties of its schedule, not on the loop that executes it.

Lockstep is the reference: a uniform program that is not declared uniform runs per worker and gives the same results.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any, ClassVar

import numpy as np
import pandas as pd
import pytest

import simdist
from simdist._src.extras.planner.core import plan
from simdist._src.frontend.commands.plan_command import write_plan
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.storage.step_columns import TIME_COLUMNS
from simdist.errors import InputError
from simdist.schedules import DiLoCo, EveryStep


class Unsaid(EveryStep):
    name: str = "unsaid"
    uniform: ClassVar[bool] = False


class Mistaken(DiLoCo):
    name: str = "mistaken"

    def kind(self, step: int) -> bool:
        return False


BASE: dict[str, Any] = {
    "steps": 3,
    "workload": {"name": "byte_gpt", "width": 8, "depth": 2, "heads": 1, "context": 8, "validation_batches": 1},
    "optimizer": {"name": "adamw", "lr": 0.01},
    "mesh": {"replicas": 2, "shards": 2},
    "network": {"bandwidth": "20Mbit/s", "latency": "50us"},
    "compute": (DEVICE := {"device": "custom", "peak_flops": 1e8, "mfu": 1.0}),
    "evaluation": {"every": 2},
}
FSDP = {"overlap": {"policy": "fsdp"}}
CASES: dict[str, dict[str, Any]] = {
    "low rank": {"optimizer": {"name": "orth_dion", "lr": 0.02, "rank": 2}},
    "overlap": {**FSDP, "accumulate": 2},
    "contention": {**FSDP, "compute": {**DEVICE, "contention": 0.5}},
    "buckets": {"mesh": {"replicas": 3}, "overlap": {"policy": "ddp", "bucket": 3000, "first_bucket": 1000}},
    "two shots": {**FSDP, "wire": {"grads": "int8"}},
    "noise": {"wire": {"grads": "natural", "params": "natural"}},
    "compression": {"compression": {"replicas": {"name": "powersgd", "rank": 2}}},
    "stragglers": {"compute": {**DEVICE, "stragglers": {"name": "lognormal", "sigma": 0.5}}},
    "profile": {"compute": {**DEVICE, "profile": "profile.json"}},
}


@pytest.fixture(autouse=True)
def _profile(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("profile.json").write_text(json.dumps({"forward": 0.02, "backward": 0.05}))


def ran(out: str, **changes: Any) -> simdist.Run:
    return simdist.run(Scenario.from_dict({**BASE, **changes}), out, progress=False)


@pytest.mark.cover(1)
@pytest.mark.slow
@pytest.mark.parametrize("case", CASES)
def test_worker_by_worker_is_as_lock_step(case: str) -> None:
    together, apart = ran("together", **CASES[case]), ran("apart", schedule=Unsaid(), **CASES[case])
    assert apart.summary["params_sha256"] == together.summary["params_sha256"]
    np.testing.assert_allclose(apart.steps[[*TIME_COLUMNS]], together.steps[[*TIME_COLUMNS]], rtol=1e-9, atol=1e-12)
    sent = [run.ledger.groupby(["step", "op", "purpose", "tensor"]).sent_bytes_total.sum() for run in (apart, together)]
    pd.testing.assert_series_equal(*sent)


@pytest.mark.cover(1)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("schedule", "case"),
    [("gossip", "contention"), ("gossip", "profile"), (Unsaid(), "two shots"), (Unsaid(), "buckets")],
)
def test_run_re_timing_and_plan_agree(schedule: Any, case: str) -> None:
    run = ran("run", schedule=schedule, **CASES[case])
    planned = plan(run.scenario)
    assert planned.ledger.sha256() == run.summary["ledger_sha256"]
    assert [[getattr(one, name) for name in TIME_COLUMNS] for one in planned.times] == run.steps[
        [*TIME_COLUMNS]
    ].to_numpy().tolist()
    plain = {**CASES[case], "overlap": {"policy": "none"}, "compute": DEVICE}
    other = ran("other", schedule=schedule, **plain)
    assert other.summary["simulated_seconds"] != run.summary["simulated_seconds"]
    (again,) = simdist.retime(other, {key: run.scenario.to_dict()[key] for key in ("overlap", "compute")})
    assert again.steps[[*TIME_COLUMNS]].equals(run.steps[[*TIME_COLUMNS]])


@pytest.mark.slow
def test_a_plan_of_each_worker_says_what_that_of_one_does() -> None:
    one, each = (plan(Scenario.from_dict({**BASE, **FSDP, "schedule": kind()})) for kind in (EveryStep, Unsaid))
    for name in ("phases", "collectives", "flops", "sent", "utilisation"):
        assert getattr(each, name) == pytest.approx(getattr(one, name)), name
    assert each.memory == one.memory
    np.testing.assert_allclose(each.passes, one.passes)
    write_plan(each, Path("plan"))
    (again,) = simdist.retime("plan", {"network.bandwidth": BASE["network"]["bandwidth"]})
    assert again.summary["simulated_seconds"] == each.times[-1].simulated_seconds


def test_a_plan_refuses_steps_of_one_kind_that_differ() -> None:
    with pytest.raises(InputError, match=r"kind\(\) False for steps 8 and 9"):
        plan(Scenario.from_dict({**BASE, "steps": 9, "schedule": Mistaken(every=9)}))
