"""Baseline: the demo's Orth-Dion run as a plain PyTorch loop on the global batch, with the same hyperparameters.

Batches are drawn and the fastest micro-batch size is chosen before timing starts.
"""

from __future__ import annotations

import argparse
import math
import time

import torch
from torch import Tensor

from analysis.benchmarks.sides import demo_orth_dion
from analysis.benchmarks.sides.plain_loop import backward, fastest_micro, leaves_of
from analysis.benchmarks.sides.report import peak_rss_bytes, report, since_start
from analysis.benchmarks.sides.work import batches
from simdist._src.runs.builders import build_task
from simdist._src.runs.scenario.overrides import override, parse_set
from simdist.optimizers import OrthDion
from simdist.program.random import normal


@torch.no_grad()
def update_matrix(x: Tensor, momentum: Tensor, basis: Tensor, lr: float, rule: OrthDion) -> None:
    """Take one step of Orth-Dion with ``error_feedback: code`` and ``scale: spectral``, updating all three in place."""
    assert x.grad is not None
    momentum += x.grad
    u = torch.linalg.qr(momentum.T @ basis).Q
    w = momentum @ u
    q, r = torch.linalg.qr(w)
    basis.copy_(q * torch.where(r.diagonal() >= 0, 1.0, -1.0))
    x.addmm_(basis, u.T, beta=1 - lr * rule.matrix_decay, alpha=-lr * math.sqrt(x.shape[0] / x.shape[1]))
    momentum.addmm_(w, u.T, alpha=-rule.beta)
    x.grad = None


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--set", action="append", default=[], dest="changes")
    scenario = override(demo_orth_dion.scenario(), parse_set(parser.parse_args().changes))
    rule, warmup = scenario.optimizer, scenario.lr_schedule.warmup
    assert isinstance(rule, OrthDion)
    assert scenario.steps <= warmup, "the loop implements only the linear warm-up"
    task = build_task(scenario)
    params = leaves_of(task)
    hidden = [spec for unit in task.units for spec in unit.params if spec.role == "matrix"]
    matrices = []
    for spec in hidden:
        gaussian = normal((spec.shape[0], rule.low_rank(spec.shape)), scenario.seed, f"V/{spec.name}")
        matrices.append((params[spec.name], torch.zeros(spec.shape), torch.linalg.qr(gaussian).Q.float()))
    others = [x for name, x in params.items() if name not in {spec.name for spec in hidden}]
    adamw = torch.optim.AdamW(others, betas=rule.auxiliary.betas, weight_decay=0.0, fused=True)
    data = [torch.cat(step) for step in batches(task, scenario.workers, scenario.steps)]
    micro = fastest_micro(task, len(data[0]))

    start, steps, losses = since_start(), [], []
    for step, tokens in enumerate(data, 1):
        began = time.perf_counter()
        losses.append(backward(task, params, tokens, micro))
        adamw.param_groups[0]["lr"] = rule.auxiliary.lr * step / warmup
        adamw.step()
        adamw.zero_grad()
        for x, momentum, basis in matrices:
            update_matrix(x, momentum, basis, rule.lr * step / warmup, rule)
        steps.append(time.perf_counter() - began)
    report(start_seconds=start, step_seconds=steps, losses=losses, peak_rss_bytes=peak_rss_bytes())


if __name__ == "__main__":
    main()
