"""Time one worker's passes on this machine and write the result as a file for ``compute.profile``.

    python -m analysis.fidelity.measure_profile SCENARIO --out profile.yaml [--set KEY=VALUE]

The forward and backward passes of worker 0's batch are timed for the whole model. simdist divides these times among
units in proportion to their roofline estimates. Optimizer time depends on sharding, so it is left to the roofline model
unless you add it to the file.
"""

from __future__ import annotations

import argparse
import statistics
import time
from collections.abc import Sequence
from pathlib import Path

import torch

from simdist.files.yaml_io import dump_yaml
from simdist.runs.builders import build_task
from simdist.scenario.loading import load_scenario
from simdist.workloads.workload import Task


def measure(task: Task, repeats: int, warmup: int = 3) -> dict[str, list[float]]:
    """Return the wall seconds of each ``forward`` and ``backward`` repeat, after warm-up."""
    leaves = {name: x.detach().requires_grad_() for name, x in task.initial().items()}
    seconds: dict[str, list[float]] = {"forward": [], "backward": []}
    for repeat in range(warmup + repeats):
        batch = task.batch(0, repeat + 1)
        times = [_now()]
        loss = task.loss(leaves, batch)
        times.append(_now())
        torch.autograd.grad(loss, list(leaves.values()), allow_unused=True)
        times.append(_now())
        if repeat >= warmup:
            seconds["forward"].append(times[1] - times[0])
            seconds["backward"].append(times[2] - times[1])
    return seconds


def _now() -> float:
    if torch.cuda.is_available():  # CUDA kernels run asynchronously
        torch.cuda.synchronize()
    return time.perf_counter()


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description="Measure a scenario's forward and backward pass.")
    parser.add_argument("scenario")
    parser.add_argument("--out", type=Path, required=True)
    parser.add_argument("--set", action="append", default=[], metavar="KEY=VALUE")
    parser.add_argument("--repeats", type=int, default=30)
    options = parser.parse_args(arguments)
    found = measure(build_task(load_scenario(options.scenario, options.set)), options.repeats)
    for name, seconds in found.items():
        print(f"{name}: median {statistics.median(seconds):.6f} s, from {min(seconds):.6f} to {max(seconds):.6f} s")
    options.out.write_text(dump_yaml({name: statistics.median(seconds) for name, seconds in found.items()}), "utf-8")


if __name__ == "__main__":
    main()
