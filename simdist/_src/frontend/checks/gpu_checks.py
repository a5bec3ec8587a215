"""The checks of ``simdist doctor --gpu``. Each returns what it has measured, or raises an error."""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import pairwise
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from simdist._src.base.errors import RunError
from simdist._src.base.machine.tempdirs import locked_tempdir
from simdist._src.base.settings.units import format_size, format_time
from simdist._src.clock.timing.compute.device_specs import devices
from simdist._src.extras.measurement.runner import measure
from simdist._src.extras.real_jobs import OrthDion
from simdist._src.frontend.api.planning import plan
from simdist._src.frontend.api.results import Run
from simdist._src.frontend.api.training import resume, run
from simdist._src.runs import builders
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.scenario.overrides import override

#: The largest distance from the CPU's weights that rounding explains, relative to how far training has moved them.
TOLERANCE = 0.01
#: The same for the losses, where rounding to few bits can flip the updates of single weights.
LOSS_TOLERANCE = 0.02
STEPS = 6
#: A decoder of 28M parameters. A step takes tens of milliseconds on a GPU, and under 2 GB.
TIMED_WORKLOAD = {"name": "decoder", "width": 512, "depth": 8, "heads": 8, "hidden": 1536, "context": 512, "batch": 8}
_TIMED_STEPS = 12
_BFLOAT16 = {"precision": {"param_dtype": "bfloat16"}}
_CODEC = {"wire.grads": "int8(rounding=nearest)"}
_DDP_METHODS: dict[str, dict[str, Any]] = {
    "buckets": {"mesh.shards": 1, "overlap": "dataflow"},
    "DiLoCo": {"mesh.shards": 1, "schedule": {"name": "diloco", "every": 2}},
}
_FSDP_METHODS = {"Orth-Dion": {"mesh.replicas": 1}}
_SMALL_WORKLOAD = {"name": "decoder", "width": 32, "depth": 2, "heads": 2, "hidden": 64, "context": 16, "batch": 4}


class Finding(NamedTuple):
    """The result of a check that has passed: a line for the terminal, and the figures for the report."""

    text: str
    figures: dict[str, Any]


def list_checks(gpu: str) -> dict[str, Callable[[], Finding]]:
    """Return the checks for this machine by title. ``gpu`` is its name, or empty. Only a preset gets a plan.

    Raises:
        InputError: if torch finds no GPU.
    """
    has_data_sheet = gpu.lower() in devices.names()
    timed = _make_timed_scenario(gpu.lower() if has_data_sheet else None)
    builders.select_device(timed)
    checks: dict[str, Callable[[], Finding]] = {
        "inline engine": partial(check_engine, name="inline"),
        "stacked engine": partial(check_engine, name="stacked"),
        "ray engine": partial(check_engine, name="ray", actors=2),
        "streaming": partial(check_engine, name="inline", streaming=True),
        "bfloat16": partial(check_rounding, _BFLOAT16),
        "int8 codec": partial(check_rounding, _CODEC),
        "resume": check_resume,
        "simdist.optim": check_optimizer,
        "two DDP ranks": partial(check_job, _DDP_METHODS),
        "two FSDP2 ranks": partial(check_job, _FSDP_METHODS),
        "speed and memory": partial(measure_speed, timed, has_data_sheet),
    }
    if torch.cuda.device_count() > 1:
        checks["NCCL"] = partial(check_engine, name="ray", actors=2, transport="nccl")
    return checks


def check_engine(**engine: Any) -> Finding:
    """Train Orth-Dion on 2 x 2 workers with the given ``engine`` settings, and compare it with the CPU."""
    on_cpu = _make_scenario(device="cpu")
    with _run_both(_make_scenario(**engine), on_cpu) as (found, expected):
        return _compare_weights(found.parameters, expected.parameters, builders.build_task(on_cpu).initial())


def check_rounding(changes: Mapping[str, Any]) -> Finding:
    """Train with overrides that round to few bits, and compare the losses with the CPU's."""
    with _run_both(override(_make_scenario(), changes), override(_make_scenario(device="cpu"), changes)) as runs:
        error = _compare_losses(*(run.steps["train_loss"].tolist() for run in runs))
    return Finding(f"differs from the CPU by {error:.1g} of the loss's change", {"relative_error": error})


@contextmanager
def _run_both(on_gpu: Scenario, on_cpu: Scenario) -> Iterator[tuple[Run, Run]]:
    with locked_tempdir() as scratch:
        expected = run(on_cpu, scratch / "cpu", progress=False)
        found = run(on_gpu, scratch / "gpu", progress=False)
        if found.summary["ledger_sha256"] != expected.summary["ledger_sha256"]:
            raise RunError("got other byte counts than on the CPU; expected the same ledger")
        yield found, expected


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


def check_job(methods: Mapping[str, Mapping[str, Any]]) -> Finding:
    """Run methods, given as overrides, with ``simdist measure``, and compare their losses with the simulated ones."""
    load = partial(_build_methods, _make_scenario(deterministic=False).to_dict(), methods)
    with locked_tempdir() as scratch:
        result = measure(load, scratch / "measured.yaml", periods=2)
    assert result is not None
    entries = [result["methods"][label] for label in methods]
    error = max(_compare_losses(entry["measured"]["losses"], entry["predicted"]["losses"]) for entry in entries)
    backend = result["job"]["backend"]
    text = f"{backend} differs from the scenario by {error:.1g} of the loss's change"
    return Finding(text, {"relative_error": error, "backend": backend, "measurement": result})


def _build_methods(base: Mapping[str, Any], methods: Mapping[str, Mapping[str, Any]]) -> dict[str, Scenario]:
    return {label: override(Scenario.from_dict(base), changes) for label, changes in methods.items()}


def _make_model() -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Embedding(64, 32), nn.Linear(32, 96), nn.GELU(), nn.Linear(96, 64))


def _train_script(device: torch.device) -> dict[str, Tensor]:
    model = _make_model().to(device)
    tokens = torch.randint(64, (2, 256)).to(device)
    optimizer = OrthDion(model, lr=0.01, rank=8)
    for _ in range(STEPS):
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(tokens[0]), tokens[1]).backward()
        optimizer.step()
    return model.state_dict()


def measure_speed(scenario: Scenario, has_data_sheet: bool = True) -> Finding:
    """Measure one worker's step with AdamW in a plain PyTorch loop and in simdist, and plan the same step."""
    device = builders.select_device(scenario)
    figures = {
        "plain loop": _measure(device, partial(_train_plainly, scenario)),
        "simdist": _measure(device, partial(_train_emulated, scenario)),
    }
    if has_data_sheet:
        estimate = plan(scenario)
        figures["plan"] = {"step_seconds": estimate.step_seconds, "peak_bytes": estimate.memory.in_use()}
    texts = (
        f"{name} {format_time(x['step_seconds'])}, {format_size(x['peak_bytes'], 3)}" for name, x in figures.items()
    )
    skipped = "" if has_data_sheet else "; no plan, which needs a name from `simdist list devices`"
    return Finding("; ".join(texts) + skipped, figures)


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


def _compare_losses(found: Sequence[float], expected: Sequence[float]) -> float:
    error = float(np.abs(np.subtract(found, expected)).max() / np.ptp(expected))
    if not error <= LOSS_TOLERANCE:
        raise RunError(f"got the losses {found}; expected {expected}")
    return error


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


def _make_timed_scenario(gpu: str | None) -> Scenario:
    return Scenario.from_dict(
        {
            "steps": _TIMED_STEPS,
            "workload": {**TIMED_WORKLOAD, "vocabulary": 256},
            "optimizer": {"name": "adamw", "lr": 0.001},
            "compute": {"device": gpu, "software": "eager"} if gpu else {},
            "engine": {"device": "cuda"},
        }
    )
