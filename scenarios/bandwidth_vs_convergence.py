"""Bandwidth against convergence: which optimizer reaches a target loss first at each bandwidth?

    python scenarios/bandwidth_vs_convergence.py    # train, retime and plot; the same as `simdist demo`
    python scenarios/bandwidth_vs_convergence.py --set steps=20 --engine inline --out runs/short-demo

Two sites of four workers train a language model. Parameters are sharded within a site (fast links) and replicated
across sites (one slow link). Each optimizer trains once, and each run is retimed at ten slow-link bandwidths.
This is one seed; docs/findings/optimizers.md reports six, and how the hyperparameters were tuned.
"""

from typing import Any

import simdist
from simdist import (
    ComputeSettings,
    DiagnosticsSettings,
    EngineSettings,
    EvaluationSettings,
    MeshSettings,
    Scenario,
    Sweep,
    WireSettings,
)
from simdist.network import TwoLevel
from simdist.optimizers import AdamW, Dion, GroupedAdamW, Muon, OrthDion, Rule
from simdist.schedules import LearningRate
from simdist.timing.overlap import Dataflow
from simdist.workloads import ByteGPT

OUT = "runs/bandwidth_vs_convergence"
#: Bandwidths of the slow link between the sites.
NETWORKS = {
    "network.bandwidth": [
        *(f"{rate}Mbit/s" for rate in (10, 20, 50, 100, 200, 500)),
        *(f"{rate}Gbit/s" for rate in (1, 2, 5, 10)),
    ]
}
#: Optimizer for embeddings, head and norms. Tuning chose the same learning rate for every method.
AUXILIARY = AdamW(lr=0.08)
LOW_RANK: dict[str, Any] = {"scale": "spectral", "rank_fraction": 0.25, "left_side": "columns", "auxiliary": AUXILIARY}
#: Tuned hyperparameters, from analysis/findings/alone/tuning.csv.
BEST: dict[str, Rule] = {
    "AdamW": GroupedAdamW(lr=0.008, weight_decay=0.0279, betas=(0.75, 0.95), auxiliary=AUXILIARY),
    "Muon": Muon(lr=0.08, weight_decay=0.0799, mu=0.75, scale="spectral", auxiliary=AUXILIARY),
    "Dion": Dion(lr=0.12, weight_decay=0.00332, mu=0.5, **LOW_RANK),
    # The paper's error feedback reaches a higher loss here (docs/findings/orth_dion.md).
    "Orth-Dion (momentum)": OrthDion(lr=0.12, weight_decay=0.000833, form="momentum", **LOW_RANK),
}


def scenario() -> Scenario:
    return Scenario(
        name="bandwidth-vs-convergence",
        steps=120,
        # The pinned PyTorch sources are the same text under every Python version.
        workload=ByteGPT(width=96, depth=4, heads=4, context=64, batch=4, validation_batches=64, corpus="torch"),
        mesh=MeshSettings(replicas=2, shards=4, one_hop=True),
        optimizer=BEST["AdamW"],
        lr_schedule=LearningRate(warmup=12, shape="cosine", final=0.0),
        wire=WireSettings(params="bf16", grads="bf16", factors="bf16", statistics="fp32"),
        # Two sites, here called islands, with slower links inside than the GPU servers of `Sites` have.
        network=TwoLevel(
            bandwidth="100Mbit/s", latency="200us", island_size=4, island_bandwidth="100Gbit/s", island_latency="5us"
        ),
        # A small model on slow devices has about the compute-to-traffic ratio of a large model on fast ones.
        compute=ComputeSettings(device="cpu-core", mfu=0.4),
        overlap=Dataflow(),
        engine=EngineSettings(name="ray", block="stacked"),
        evaluation=EvaluationSettings(every=12),
        diagnostics=DiagnosticsSettings(every=12),
    )


def sweep() -> Sweep:
    return Sweep(
        name="bandwidth-vs-convergence",
        base=scenario(),
        methods={label: {"optimizer": rule} for label, rule in BEST.items()},
    )


if __name__ == "__main__":
    simdist.main(out=OUT, retime=NETWORKS, report=True)
