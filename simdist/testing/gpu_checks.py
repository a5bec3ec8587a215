"""The checks of ``simdist doctor --gpu``. Each returns what it has measured, or raises an error."""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable, Mapping
from datetime import timedelta
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.multiprocessing.spawn import spawn

from simdist.api.planning import plan
from simdist.api.training import resume, run
from simdist.errors import RunError
from simdist.machine.tempdirs import locked_tempdir
from simdist.optim import OrthDion, build_optimizer
from simdist.runs import builders
from simdist.scenario import Scenario
from simdist.units import format_size, format_time

#: The largest distance from the CPU's weights that rounding explains, relative to how far training has moved them.
TOLERANCE = 0.01
STEPS = 6
#: A decoder of 28M parameters. A step takes tens of milliseconds on a GPU, and under 2 GB.
TIMED_WORKLOAD = {"name": "decoder", "width": 512, "depth": 8, "heads": 8, "hidden": 1536, "context": 512, "batch": 8}
_TIMED_STEPS = 12
_REPLICA_METHODS = ({"overlap": "dataflow"}, {"schedule": {"name": "diloco", "every": 4}})
_SMALL_WORKLOAD = {"name": "decoder", "width": 32, "depth": 2, "heads": 2, "hidden": 64, "context": 16, "batch": 4}


class Finding(NamedTuple):
    """The result of a check that has passed: a line for the terminal, and the figures for the report."""

    text: str
    figures: dict[str, Any]


def list_checks(gpu: str) -> dict[str, Callable[[], Finding]]:
    """Return the checks for this machine by title. ``gpu`` is its ``compute.device``, for the plan.

    Raises:
        InputError: if ``gpu`` is unknown, or torch finds no GPU.
    """
    timed = _make_timed_scenario(gpu)
    builders.select_device(timed)
    checks: dict[str, Callable[[], Finding]] = {
        "inline engine": partial(check_engine, name="inline"),
        "stacked engine": partial(check_engine, name="stacked"),
        "ray engine": partial(check_engine, name="ray", actors=2),
        "resume": check_resume,
        "simdist.optim": check_optimizer,
        "two DDP ranks": check_replicas,
        "speed and memory": partial(measure_speed, timed),
    }
    if torch.cuda.device_count() > 1:
        checks["NCCL"] = partial(check_engine, name="ray", actors=2, transport="nccl")
    return checks


def check_engine(**engine: Any) -> Finding:
    """Train Orth-Dion on 2 x 2 workers with the given ``engine`` settings, and compare it with the CPU."""
    on_cpu = _make_scenario(device="cpu")
    with locked_tempdir() as scratch:
        expected = run(on_cpu, scratch / "cpu", progress=False)
        found = run(_make_scenario(**engine), scratch / "gpu", progress=False)
        if found.summary["ledger_sha256"] != expected.summary["ledger_sha256"]:
            raise RunError("got other byte counts than on the CPU; expected the same ledger")
        return _compare_weights(found.parameters, expected.parameters, builders.build_task(on_cpu).initial())


def check_resume() -> Finding:
    """Resume a run from its middle, and compare it with an uninterrupted one."""
    with locked_tempdir() as scratch:
        expected = run(_make_scenario(), scratch / "whole", progress=False).summary["params_sha256"]
        run(_make_scenario(), scratch / "half", steps=STEPS // 2, progress=False)
        found = resume(scratch / "half", steps=STEPS, progress=False).summary["params_sha256"]
    if found != expected:
        raise RunError(f"got the weights {found} after resuming; expected those of the uninterrupted run, {expected}")
    return Finding("equals the uninterrupted run bitwise", {"params_sha256": found})


def check_optimizer() -> Finding:
    """Step :class:`simdist.optim.OrthDion` in a plain loop, and compare it with the CPU."""
    found = _train_script(builders.select_device(_make_scenario()))
    return _compare_weights(found, _train_script(torch.device("cpu")), _make_model().state_dict())


def check_replicas() -> Finding:
    """Train with buckets and with an outer step on two DDP ranks, and compare both with the CPU."""
    kind = builders.select_device(_make_scenario()).type
    backend = "nccl" if kind == "cuda" and torch.cuda.device_count() > 1 else "gloo"
    with locked_tempdir() as scratch:
        spawn(_train_replica, (kind, backend, scratch), nprocs=2)
        pairs = torch.load(scratch / "0.pt", weights_only=True)
    findings = [_compare_weights(found, expected, _make_model().state_dict()) for found, expected in pairs]
    worst = max(findings, key=lambda one: one.figures["relative_error"])
    return Finding(f"{backend} {worst.text}", worst.figures | {"backend": backend})


def _train_replica(rank: int, kind: str, backend: str, folder: Path) -> None:
    device = torch.device(kind, rank if backend == "nccl" else 0)
    torch.get_device_module(device).set_device(device)
    backends = "cpu:gloo,cuda:nccl" if backend == "nccl" else backend
    dist.init_process_group(backends, (folder / "store").as_uri(), timedelta(minutes=2), world_size=2, rank=rank)
    pairs = [[_train_script(one, method) for one in (device, torch.device("cpu"))] for method in _REPLICA_METHODS]
    torch.save(pairs, folder / f"{rank}.pt")
    dist.barrier()
    dist.destroy_process_group()


def _make_model() -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Embedding(64, 32), nn.Linear(32, 96), nn.GELU(), nn.Linear(96, 64))


def _train_script(device: torch.device, method: Mapping[str, Any] | None = None) -> dict[str, Tensor]:
    """Train Orth-Dion alone, or under DDP with the overrides ``method``, and return the weights."""
    module = _make_model().to(device)
    tokens = torch.randint(64, (2, 2, 256))[dist.get_rank() if method else 0].to(device)
    model = nn.parallel.DistributedDataParallel(module) if method else module
    optimizer = build_optimizer(_make_scenario(), model, method)[0] if method else OrthDion(model, lr=0.01, rank=8)
    for _ in range(STEPS):
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(tokens[0]), tokens[1]).backward()
        optimizer.step()
    return module.state_dict()


def measure_speed(scenario: Scenario) -> Finding:
    """Measure one worker's step with AdamW in a plain PyTorch loop and in simdist, and plan the same step."""
    device = builders.select_device(scenario)
    estimate = plan(scenario)
    figures = {
        "plain loop": _measure(device, partial(_train_plainly, scenario)),
        "simdist": _measure(device, partial(_train_emulated, scenario)),
        "plan": {"step_seconds": estimate.step_seconds, "peak_bytes": estimate.memory.in_use()},
    }
    texts = (
        f"{name} {format_time(x['step_seconds'])}, {format_size(x['peak_bytes'], 3)}" for name, x in figures.items()
    )
    return Finding("; ".join(texts), figures)


def _measure(device: torch.device, train: Callable[[Callable[..., None]], None]) -> dict[str, float]:
    """Return the median step time and the peak memory of ``train``, which calls its argument after each step."""
    runtime = torch.get_device_module(device)
    ends = []

    def note_step(*_: Any) -> None:
        runtime.synchronize()
        ends.append(time.perf_counter())

    runtime.reset_peak_memory_stats()
    train(note_step)
    seconds = statistics.median(end - start for start, end in pairwise(ends))
    return {"step_seconds": seconds, "peak_bytes": runtime.max_memory_allocated()}


def _train_plainly(scenario: Scenario, on_step: Callable[..., None]) -> None:
    task = builders.build_task(scenario)
    params = {name: x.clone().requires_grad_() for name, x in task.initial().items()}
    optimizer = torch.optim.AdamW(params.values())
    for step in range(1, scenario.steps + 1):
        optimizer.zero_grad()
        task.loss(params, task.batch(0, step)).backward()
        optimizer.step()
        on_step()


def _train_emulated(scenario: Scenario, on_step: Callable[..., None]) -> None:
    with locked_tempdir() as scratch:
        run(scenario, scratch / "run", progress=False, on_step=on_step)


def _compare_weights(
    found: Mapping[str, Tensor], expected: Mapping[str, Tensor], initial: Mapping[str, Tensor]
) -> Finding:
    def measure_distance(other: Mapping[str, Tensor]) -> float:
        return float(torch.cat([(other[name].cpu() - x).flatten() for name, x in expected.items()]).norm())

    error = measure_distance(found) / measure_distance(initial)
    if not error <= TOLERANCE:
        raise RunError(f"got weights that differ from the CPU's by {error:.2g} of the update; expected {TOLERANCE}")
    return Finding(f"differs from the CPU by {error:.1g} of the update", {"relative_error": error})


def _make_scenario(**engine: Any) -> Scenario:
    return Scenario.from_dict(
        {
            "steps": STEPS,
            "workload": {**_SMALL_WORKLOAD, "vocabulary": 256},
            "mesh": {"replicas": 2, "shards": 2},
            "optimizer": {"name": "orth_dion", "lr": 0.01, "rank": 4},
            "checkpoint": {"every": STEPS // 2},
            "engine": {"device": "cuda", "deterministic": True, **engine},
        }
    )


def _make_timed_scenario(gpu: str) -> Scenario:
    return Scenario.from_dict(
        {
            "steps": _TIMED_STEPS,
            "workload": {**TIMED_WORKLOAD, "vocabulary": 256},
            "optimizer": {"name": "adamw", "lr": 0.001},
            "compute": {"device": gpu, "software": "eager"},
            "engine": {"device": "cuda"},
        }
    )
