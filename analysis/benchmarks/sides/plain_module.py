"""Baseline for a user-supplied module: one process runs each worker's batch in turn, with fused AdamW."""

from __future__ import annotations

import argparse
import os
import time

import torch

from analysis.benchmarks.sides.report import peak_rss_bytes, report, since_start
from analysis.benchmarks.sides.work import BETAS, LR
from simdist._src.models.user_module import ModuleTask
from simdist._src.runs.builders import build_task
from simdist._src.runs.scenario.loading import load_scenario


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("scenario")
    parser.add_argument("--set", action="append", default=[], dest="changes")
    given = parser.parse_args()
    scenario = load_scenario(given.scenario, given.changes)
    torch.set_num_threads(int(os.environ.get("OMP_NUM_THREADS", "1")))
    task = build_task(scenario)
    assert isinstance(task, ModuleTask)
    module = task.module
    optimizer = torch.optim.AdamW(module.parameters(), lr=LR, betas=BETAS, weight_decay=0.0, fused=True)
    data = [[task.batch(slot, step) for slot in range(scenario.workers)] for step in range(1, scenario.steps)]
    start, steps, losses = since_start(), [], []
    for step in data:
        began = time.perf_counter()
        total = 0.0
        for batch in step:
            loss = module(*batch) / len(step)
            loss.backward()
            total += loss.item()
        losses.append(total)
        optimizer.step()
        optimizer.zero_grad()
        steps.append(time.perf_counter() - began)
    report(start_seconds=start, step_seconds=steps, losses=losses, peak_rss_bytes=peak_rss_bytes())


if __name__ == "__main__":
    main()
