"""The asynchronous parameter server: update order, staleness, bytes, and a replay of its updates.

``peak_flops`` is chosen so that a training worker of speed 1 computes for one second.
"""

from __future__ import annotations

import json
import math
from collections import Counter
from pathlib import Path
from typing import Any

import pyarrow.parquet as pq
import pytest
import torch
from torch import Tensor

from simdist._src.runs.builders import build_job, build_task
from simdist._src.runs.runner import run
from simdist._src.runs.scenario import Scenario
from simdist.errors import InputError
from simdist.workloads import Teacher
from tests.engines.events import trained

TEACHER = {"name": "teacher", "rows": 5, "columns": 4, "matrices": 2, "batch": 3}
NUMBERS = 2 * 5 * 4 + 5
UNITS = Teacher.model_validate(TEACHER).build(0, torch.float64, torch.device("cpu")).units
FLOPS = sum(unit.forward_flops + unit.backward_flops for unit in UNITS)


def scenario(workers: int = 3, steps: int = 10, speeds: dict[int, float] | None = None, **changes: Any) -> Scenario:
    return Scenario.from_dict(
        {
            "steps": steps,
            "dtype": "float64",
            "workload": TEACHER,
            "optimizer": {"name": "sgd", "lr": 0.05, "momentum": 0.9},
            "mesh": {"replicas": workers},
            "schedule": "async_server",
            "wire": {"params": "fp64", "grads": "fp64"},
            # as good as no network, and a server whose own work takes no time
            "network": {"bandwidth": "1000000Gbit/s", "latency": 0},
            "compute": {"device": "custom", "peak_flops": FLOPS, "mfu": 1.0, "speeds": {0: 1e12, **(speeds or {})}},
            **changes,
        }
    )


def tables(folder: Path) -> tuple[list[dict[str, Any]], list[dict[str, Any]], list[dict[str, Any]], dict[str, Any]]:
    """Return steps, ledger, the server's notes and the summary of a run folder."""
    steps, ledger, notes = (
        pq.read_table(folder / f"{name}.parquet").to_pylist() for name in ("steps", "ledger", "diagnostics")
    )
    return steps, ledger, notes, json.loads((folder / "summary.json").read_text())


@pytest.fixture
def go(tmp_path: Path) -> Any:
    """Run a scenario and return its tables."""
    return lambda chosen: tables(run(chosen, out=tmp_path / "run", progress=False))


@pytest.mark.slow
def test_updates_come_in_the_order_of_time(go: Any) -> None:
    """Worker 1 pushes at 1, 2, 3, ... seconds, worker 2 every 10/3 seconds."""
    steps, _, notes, _ = go(scenario(speeds={2: 0.3}))
    assert [row["worker"] for row in notes] == [1, 1, 1, 2, 1, 1, 1, 2, 1, 1]
    # worker 2 computes on version 0 while 1, 2, 3 are made, then on version 4 while 5, 6, 7 are
    assert [row["staleness"] for row in notes] == [0, 0, 0, 3, 1, 0, 0, 3, 1, 0]
    assert [row["step"] for row in notes] == [row["step"] for row in steps] == list(range(1, 11))
    seconds = [1, 2, 3, 10 / 3, 4, 5, 6, 20 / 3, 7, 8]
    assert [row["simulated_seconds"] for row in steps] == pytest.approx(seconds, rel=1e-9)


@pytest.mark.slow
def test_a_slow_worker_makes_fewer_updates_on_older_parameters(go: Any) -> None:
    steps, _, notes, _ = go(scenario(5, 40, {4: 0.23}, network={"bandwidth": "1Mbit/s", "latency": "1ms"}))
    made = Counter(row["worker"] for row in notes)
    assert made[4] < min(made[worker] for worker in (1, 2, 3)) / 3
    mean = {w: sum(row["staleness"] for row in notes if row["worker"] == w) / made[w] for w in made}
    # equal workers take turns: two others come between; while worker 4 computes they make about 3 / 0.23 updates
    assert all(1 <= mean[worker] <= 3 for worker in (1, 2, 3))
    assert mean[4] > 9
    times = [row["simulated_seconds"] for row in steps]
    assert times == sorted(times)
    assert all(row["compute_seconds"] >= 0 and row["exposed_comm_seconds"] >= 0 for row in steps)


@pytest.mark.slow(quick=2)
@pytest.mark.parametrize(("workers", "steps"), [(3, 10), (2, 4), (5, 1), (6, 3)])
@pytest.mark.parametrize(("up", "down"), [("fp64", "fp64"), ("bf16", "fp32")])
def test_bytes_are_one_gradient_up_and_one_model_down_per_push(
    go: Any, workers: int, steps: int, up: str, down: str
) -> None:
    """Also with fewer updates than workers: every worker's last push is answered by a dismissal."""
    size = {"bf16": 2, "fp32": 4, "fp64": 8}
    rows, ledger, _, summary = go(scenario(workers, steps, wire={"grads": up, "params": down}))
    pushes = steps + workers - 2
    for purpose, codec in (("grad_push", up), ("param_pull", down)):
        mine = [row for row in ledger if row["purpose"] == purpose]
        assert [row["sent_bytes_total"] for row in mine] == [NUMBERS * size[codec]] * pushes
        assert {(row["op"], row["codec"], row["plan"], row["group_size"]) for row in mine} == {
            ("send", codec, "direct", 2)
        }
    assert len(ledger) == 2 * pushes
    assert summary["sent_bytes_total"] == pushes * NUMBERS * (size[up] + size[down])
    assert summary["sent_bytes_per_worker_per_step"] == summary["sent_bytes_total"] / workers / steps
    assert len(rows) == summary["steps"] == steps
    # what comes after the last update is in the ledger and the summary, but in no step
    assert rows[-1]["sent_bytes_total"] < summary["sent_bytes_total"]
    assert rows[-1]["val_loss"] is not None


def replay(chosen: Scenario, notes: list[tuple[int, int]]) -> dict[str, Tensor]:
    """Make the same updates one after the other, by hand: SGD with momentum 0.9 on the versions that were read."""
    task = chosen.workload.build(chosen.seed, torch.float64, torch.device("cpu"))
    versions = [task.initial()]
    momentum = {name: torch.zeros_like(x) for name, x in versions[0].items()}
    pushed: Counter[int] = Counter()
    for worker, staleness in notes:
        pushed[worker] += 1
        read = {name: x.clone().requires_grad_() for name, x in versions[len(versions) - 1 - staleness].items()}
        loss = task.loss(read, task.batch(worker, pushed[worker]))
        found = dict(zip(read, torch.autograd.grad(loss, list(read.values())), strict=True))
        momentum = {name: 0.9 * m + found[name] for name, m in momentum.items()}
        weight = 1 / math.sqrt(1 + staleness) if "inverse_sqrt" in repr(chosen.schedule) else 1.0
        versions.append({name: x - 0.05 * weight * momentum[name] for name, x in versions[-1].items()})
    return versions[-1]


@pytest.mark.slow
@pytest.mark.parametrize("weight", ["none", "inverse_sqrt"])
@pytest.mark.parametrize(("workers", "speeds"), [(3, {2: 0.3}), (4, {1: 0.7, 3: 0.4})])
def test_parameters_are_those_of_the_same_updates_by_hand(weight: str, workers: int, speeds: dict[int, float]) -> None:
    chosen = scenario(workers, 12, speeds, schedule={"name": "async_server", "staleness_weight": weight})
    heard = trained(chosen)
    found, notes = heard.params, [(note["worker"], note["staleness"]) for note in heard.notes]
    assert len(notes) == 12
    assert max(staleness for _, staleness in notes) >= 3
    expected = replay(chosen, notes)
    assert found.keys() == expected.keys()
    for name, x in found.items():
        torch.testing.assert_close(x, expected[name], rtol=0, atol=1e-12)


FEATURES: dict[str, dict[str, Any]] = {
    "accumulate": {"accumulate": 3},
    "clipping": {"clip_grad_norm": 0.05},
    "precision": {"precision": {"param_dtype": "float32"}},
    "ema": {"evaluation": {"ema": 0.75}},
    "swa": {"evaluation": {"swa": {"start": 3}}},
    "sam": {"optimizer": {"name": "sam", "radius": 0.1, "base": {"name": "sgd", "lr": 0.05}}},
    "attack": {"attack": "sign_flip"},
    "privacy": {"privacy": {"clip": 0.1, "noise_multiplier": 0.5}},
}


@pytest.mark.slow
@pytest.mark.parametrize("feature", FEATURES)
def test_training_features_equal_a_plain_loop(feature: str) -> None:
    chosen = scenario(3, 6, {2: 0.4}, **{"optimizer": {"name": "sgd", "lr": 0.05}, **FEATURES[feature]})
    heard, task, count = trained(chosen), build_task(chosen), chosen.accumulate
    initial = task.initial()
    shapes = {p.name: initial[p.name].shape for unit in task.units for p in unit.params}

    def differentiate(x: Tensor, batch: Any) -> Tensor:
        x = x.to(torch.float32 if feature == "precision" else x.dtype).clone().requires_grad_()
        parts = zip(shapes, x.split([shape.numel() for shape in shapes.values()]), strict=True)
        loss = task.loss({name: part.view(shapes[name]) for name, part in parts}, batch)
        return torch.autograd.grad(loss, x)[0].double()

    versions, pushed = [torch.cat([initial[name].flatten() for name in shapes])], Counter[int]()
    ema = versions[0]
    for note in heard.notes:
        worker, x = note["worker"], versions[-1 - note["staleness"]]
        pushed[worker] += 1
        batches = [task.worker_batch(worker * count + micro, count, pushed[worker], None) for micro in range(count)]
        g = torch.stack([differentiate(x, batch) for batch in batches]).mean(0)
        if feature == "sam":
            g = differentiate(x + 0.1 * g / g.norm(), batches[0])
        elif feature == "clipping":
            g = g * min(1, 0.05 / (g.norm() + 1e-6))
        elif feature == "attack" and worker == 1:
            g = -g
        elif feature == "privacy":
            each = [differentiate(x, [y[i : i + 1] for y in batches[0]]) for i in range(3)]
            noise = build_job(chosen, task).privacy.draw_noise(worker, pushed[worker], NUMBERS)
            assert noise.std() == pytest.approx(0.05, rel=0.3)
            g = (sum(one * min(1, 0.1 / one.norm()) for one in each) + noise) / 3
        versions.append(versions[-1] - 0.05 * g)
        ema = 0.75 * ema + 0.25 * versions[-1]
    expected = {"ema": ema, "swa": torch.stack(versions[3:]).mean(0)}.get(feature, versions[-1])
    found = torch.cat([heard.params[name].flatten() for name in shapes])
    torch.testing.assert_close(found, expected, rtol=0, atol=1e-7 if feature == "privacy" else 1e-12)
    assert set(pushed) == {1, 2}


@pytest.mark.parametrize(("feature", "passes"), [("accumulate", 3), ("sam", 2)])
def test_further_passes_take_their_time(feature: str, passes: int) -> None:
    assert passes <= trained(scenario(2, 1, **FEATURES[feature])).seconds < passes + 0.5


def test_attackers_are_counted_without_the_server() -> None:
    with pytest.raises(InputError, match=r"attack.workers: got 2"):
        trained(scenario(attack={"name": "noise", "workers": 2}))


def test_stale_gradients_weigh_less_on_request(go: Any) -> None:
    steps, _, notes, _ = go(
        scenario(speeds={2: 0.3}, schedule={"name": "async_server", "staleness_weight": "inverse_sqrt"})
    )
    assert [row["lr"] for row in steps] == pytest.approx([0.05 / math.sqrt(1 + row["staleness"]) for row in notes])
    assert steps[3]["lr"] == pytest.approx(0.025)


@pytest.mark.slow
@pytest.mark.parametrize("workers", [2, 5])
def test_more_bandwidth_is_never_slower_among_equals(workers: int) -> None:
    """No law for unequal workers: there another order of updates can make a given number of them end later."""
    ends = []
    for bandwidth in ("1kbit/s", "10kbit/s", "100kbit/s", "1Mbit/s", "1Gbit/s", "1000000Gbit/s"):
        chosen = scenario(workers, 12, network={"bandwidth": bandwidth, "latency": 0})
        ends.append(trained(chosen).seconds)
    assert ends == sorted(ends, reverse=True)
    # no network left: rounds of one second in which every training worker makes an update, and the last pushes
    assert ends[-1] == pytest.approx({2: 12, 5: 4}[workers], rel=1e-6)
