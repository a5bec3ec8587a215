"""Run folders with real recordings and made-up loss curves, which need no training."""

import numpy as np

import simdist
from simdist._src.reports.compare.loss_metrics import time_to_loss

STEPS = 200
BASE = {
    "workload": {"name": "byte_gpt", "width": 32, "depth": 2, "heads": 2, "context": 16, "batch": 4},
    "mesh": {"replicas": 2, "shards": 2},
    "network": {"topology": "sites", "site_size": 2, "bandwidth": 1e8, "latency": "200us"},
    "compute": {"device": "cpu-core", "mfu": 0.01},
}
OPTIMIZERS = {
    "AdamW": {"name": "adamw", "lr": 0.01},
    "Muon": {"name": "muon", "lr": 0.02},
    "Orth-Dion": {"name": "orth_dion", "lr": 0.02, "rank": 2},
}


def plan_run(folder, label, rate=0.02, floor=1.0, optimizer=None, **settings):
    """Write the run ``folder/label``, whose validation loss is ``floor + 4 exp(-rate step)``."""
    folder.mkdir(parents=True, exist_ok=True)
    curve = folder / f"{label}.csv"
    rows = [f"{step},{floor + 4 * np.exp(-rate * step)}" for step in range(10, STEPS + 1, 10)]
    curve.write_text("\n".join(["step,val_loss", *rows]))
    scenario = simdist.Scenario.from_dict(
        {**BASE, "steps": 1, "label": label, "optimizer": OPTIMIZERS[optimizer or label]}
    )
    return simdist.plan(scenario, settings, losses=curve, out=folder / label)


def retime_to_target(run, target, rate, settings=None):
    """Return the seconds to a target from ``simdist retime``, which no report has a part in; infinite if never."""
    [retimed] = run.retime({**(settings or {}), "network.bandwidth": float(rate)})
    return time_to_loss(retimed.record.steps, target) or np.inf
