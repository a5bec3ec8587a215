"""Measure the two parts of a step's error: an exchange with a late rank, and the ranks' share of the cores."""

from __future__ import annotations

import argparse
import json
import os
import time
from pathlib import Path
from statistics import median

import numpy as np
import torch
import torch.distributed as dist

from analysis.fidelity.real_links.links import Hosts
from analysis.fidelity.sharded_jobs.measure import MTU
from analysis.fidelity.streaming_jobs.cases import DELAYS, RATES_MBIT, Case, sweep
from simdist._src.base.machine.limits import count_cores
from simdist._src.extras.measurement import ranks
from simdist._src.extras.measurement.methods import Window, prepare_scenario
from simdist._src.extras.measurement.trainer import Trainer
from simdist._src.extras.real_jobs.ordered_runs import wait_for_issuing
from simdist._src.runs.scenario.overrides import override

RANKS = 3
#: One rank's slice of the larger fragment.
CHUNK_BYTES = 216_050
#: The seconds by which each rank starts later than the previous one.
LAGS = (0.0, 0.05)
REPEATS = 3


def time_exchange(lag: float) -> float:
    """Return the seconds of an all-to-all and an all-gather, from the last rank's start to the last end."""
    sent, received = torch.zeros(2, RANKS * CHUNK_BYTES, dtype=torch.uint8)
    dist.barrier()
    time.sleep(lag * dist.get_rank())
    start = time.monotonic()  # the namespaces share this clock
    dist.all_to_all_single(received, sent)
    dist.all_gather_single(received, sent[:CHUNK_BYTES])
    starts, ends = zip(*ranks._gather((start, time.monotonic())), strict=True)
    return float(max(ends) - max(starts))


def time_steps() -> list[float]:
    """Return a step's CPU seconds in the profile and in the job, and its wall seconds, with the longest delay."""
    window = Window(2, 8, 2)
    methods = sweep()
    changes = {**methods.methods[str(max(DELAYS))], "mesh.replicas": RANKS}
    scenario = prepare_scenario(override(methods.base, changes), window.steps)
    mesh = ranks._build_mesh(scenario)
    profile = sum(ranks._time_computation(scenario, mesh, window, is_alone=False).phases.values())
    trainer = Trainer(scenario, mesh)
    clocks = []
    for micros in [trainer.load_batches(step) for step in range(1, window.steps + 1)]:
        trainer.step(micros)
        clocks.append((time.process_time(), time.perf_counter()))
    wait_for_issuing("fragment")
    dist.barrier()
    return [profile, *np.diff(clocks[window.warmup - 1 :], axis=0).mean(0).tolist()]


def launch(rate: int, part: str) -> list[list[float]]:
    """Return each rank's result of a part, on a link of ``rate`` Mbit/s."""
    with Hosts(RANKS, rate * 1e6, delay=Case(rate).delay / 1e3, mtu=MTU, cold=False, priority=None) as hosts:
        return hosts.launch(Path(__file__), env={"PART": part}, timeout=900)


def main() -> None:
    argparse.ArgumentParser(description=__doc__).parse_args()
    if part := os.environ.get("PART"):
        dist.init_process_group("gloo")
        if part == "exchange":
            print(json.dumps([median(time_exchange(lag) for _ in range(REPEATS)) for lag in LAGS]))
        else:
            print(json.dumps(np.mean([time_steps() for _ in range(REPEATS)], axis=0).tolist()))
        return
    for lag, seconds in zip(LAGS, launch(min(RATES_MBIT), "exchange")[0], strict=True):
        chunks = seconds * min(RATES_MBIT) * 1e6 / (8 * CHUNK_BYTES)
        print(f"With ranks {1e3 * lag:.0f} ms apart, an exchange of 4 chunks takes the time of {chunks:.2f}")
    profile, cpu, wall = 1e3 * np.mean(launch(max(RATES_MBIT), "steps"), axis=0)
    sharing = max(1.0, RANKS / count_cores())
    print(f"CPU per core and step: {sharing * profile:.0f} ms in the profile, {sharing * cpu:.0f} ms in the job")
    print(f"Wall time per step: {wall:.0f} ms")


if __name__ == "__main__":
    main()
