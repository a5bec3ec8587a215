"""Bandwidth against convergence: which optimizer reaches a target loss first at each bandwidth?

    python scenarios/bandwidth_vs_convergence.py    # train, retime and plot; the same as `simdist demo`
    python scenarios/bandwidth_vs_convergence.py --set steps=20 --engine inline --out runs/short-demo

Two sites of four workers train a language model. Parameters are sharded within a site (fast links) and replicated
across sites (one slow link). Each method trains once and sends 16 bits per value, and each run is retimed at ten
slow-link bandwidths. The report also plans the methods for a 1B model on H100s. This is one seed.
"""

from pathlib import Path
from typing import Any

import simdist
from simdist import ComputeSettings, EngineSettings, EvaluationSettings, MeshSettings, Scenario, Sweep, WireSettings
from simdist.network import TwoLevel
from simdist.optimizers import AdamW, Dion, GroupedAdamW, Muon, OrthDion, Rule
from simdist.schedules import LearningRate
from simdist.workloads import ByteGPT

OUT = "runs/bandwidth_vs_convergence"
#: The most runs that train at a time.
PARALLEL = 3
#: Bandwidths of the slow link between the sites.
NETWORKS = {
    "network.bandwidth": [
        *(f"{rate}Mbit/s" for rate in (10, 20, 50, 100, 200, 500)),
        *(f"{rate}Gbit/s" for rate in (1, 2, 5, 10)),
    ]
}
#: Optimizer for embeddings, head and norms. Tuning chose the same learning rate for all four.
AUXILIARY = AdamW(lr=0.08)
LOW_RANK: dict[str, Any] = {"scale": "spectral", "rank_fraction": 0.25, "left_side": "columns", "auxiliary": AUXILIARY}
#: Hyperparameters tuned in 16 bits, from analysis/findings/alone/tuning.csv.
BEST: dict[str, Rule] = {
    "AdamW": GroupedAdamW(lr=0.008, weight_decay=0.0279, betas=(0.75, 0.95), auxiliary=AUXILIARY),
    "Muon": Muon(lr=0.08, weight_decay=0.0799, mu=0.75, scale="spectral", auxiliary=AUXILIARY),
    "Dion": Dion(lr=0.12, weight_decay=0.00332, mu=0.5, **LOW_RANK),
    # The paper's error feedback reaches a higher loss here (docs/findings/orth_dion.md).
    "Orth-Dion (momentum)": OrthDion(lr=0.12, weight_decay=0.000833, form="momentum", **LOW_RANK),
}
#: MuLoCo takes five local steps of Muon per synchronization. From analysis/findings/encodings/muloco/trials.csv.
MULOCO = {
    "optimizer": BEST["Muon"],
    "optimizer.auxiliary.lr": 0.04,
    "schedule": {"name": "muloco", "every": 5, "outer": {"lr": 0.8, "momentum": 0.6}, "compression": None},
}
#: Orth-Dion at half of the rank. From analysis/findings/alone/half_rank/trials.csv.
HALF_RANK = {
    "optimizer": BEST["Orth-Dion (momentum)"],
    "optimizer.rank_fraction": 1 / 8,
    "optimizer.weight_decay": 0.00333,
}
#: Two sites of eight H100s in one region, at a batch of a million tokens.
REAL_SIZE = {"model": "llama3.2-1b", "link": "10Gbit/s,1ms", "accumulate": 8, "tokens": 20e9}


def scenario(validation_batches: int = 64) -> Scenario:
    return Scenario(
        name="bandwidth-vs-convergence",
        steps=120,
        # The pinned PyTorch sources are the same text under every Python version.
        workload=ByteGPT(
            width=96, depth=4, heads=4, context=64, batch=4, validation_batches=validation_batches, corpus="torch"
        ),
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
        # An actor that holds all eight workers waits for no peer, so two runs at a time beat two actors per run.
        engine=EngineSettings(name="ray", block="stacked", actors=1),
        evaluation=EvaluationSettings(every=20),
        diagnostics=simdist.DiagnosticsSettings(every=24),
    )


def sweep() -> Sweep:
    methods = {  # the first method's final loss is the target
        "AdamW": {"optimizer": BEST["AdamW"]},
        "Muon": {"optimizer": BEST["Muon"]},
        "Dion d/4": {"optimizer": BEST["Dion"]},
        "Orth-Dion d/4": {"optimizer": BEST["Orth-Dion (momentum)"]},
        "Orth-Dion d/8": HALF_RANK,
        "MuLoCo": MULOCO,
    }
    # Validating on all 64 batches, as the tuning did, would add a tenth to the training time.
    base = scenario(validation_batches=16)
    return Sweep.model_validate({"name": base.name, "base": base, "methods": methods, "at_size": REAL_SIZE})


def choose_folder() -> str:
    """Return ``OUT``, or a folder beside it if that holds an earlier release's demo, which has other runs."""
    file = Path(OUT, "sweep.yaml")
    return OUT if not file.exists() or "\nat_size:\n" in file.read_text("utf-8") else f"{OUT}_ranks"


if __name__ == "__main__":
    simdist.main(out=choose_folder(), retime=NETWORKS, report=True, parallel=PARALLEL)
