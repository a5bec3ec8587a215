"""At which bandwidth does which optimizer win, and what does it cost in convergence? The main job.

    simdist sweep scenarios/bandwidth_vs_convergence.py --out runs/bandwidth_vs_convergence
    simdist retime runs/bandwidth_vs_convergence --over network.bandwidth=10Mbit/s,100Mbit/s,1Gbit/s,10Gbit/s
    simdist report runs/bandwidth_vs_convergence

Two islands of four workers train one language model: parameters are sharded inside an island (fast links) and
replicated across the two (one slow link, whose bandwidth is the question). Every optimizer trains once; each run is
then priced at four bandwidths of the slow link. One seed decides nothing: the same over six, with what was tuned and
how, is the study ``large`` of analysis/findings, from which the settings below are.
"""

from typing import Any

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
from simdist.workloads import ByteGPT

#: for embeddings, head and norms; it was tuned for each method, and all took this
AUXILIARY = AdamW(lr=0.08)
LOW_RANK: dict[str, Any] = {"scale": "spectral", "rank_fraction": 0.25, "left_side": "columns", "auxiliary": AUXILIARY}
#: each at its best settings (analysis/findings/alone/tuning.csv; a test compares)
BEST: dict[str, Rule] = {
    "AdamW": GroupedAdamW(lr=0.008, weight_decay=0.0279, betas=(0.75, 0.95), auxiliary=AUXILIARY),
    "Muon": Muon(lr=0.08, weight_decay=0.0799, mu=0.75, scale="spectral", auxiliary=AUXILIARY),
    "Dion": Dion(lr=0.12, weight_decay=0.00332, mu=0.5, **LOW_RANK),
    # its code's memory, which is Dion's; the paper's ends higher (docs/findings.md)
    "Orth-Dion, code's memory": OrthDion(lr=0.12, weight_decay=0.000833, error_feedback="code", beta=0.5, **LOW_RANK),
}


def scenario() -> Scenario:
    return Scenario(
        name="bandwidth-vs-convergence",
        steps=200,
        # torch's sources, which constraints.txt pins: the same text under every Python
        workload=ByteGPT(width=96, depth=4, heads=4, context=64, batch=4, validation_batches=64, corpus="torch"),
        mesh=MeshSettings(replicas=2, shards=4),
        optimizer=BEST["AdamW"],
        lr_schedule=LearningRate(warmup=20, shape="cosine", final=0.0),
        wire=WireSettings(params="bf16", grads="bf16", factors="bf16", statistics="fp32"),
        network=TwoLevel(
            bandwidth="100Mbit/s", latency="200us", island_size=4, island_bandwidth="100Gbit/s", island_latency="5us"
        ),
        # a small model on slow workers has about the balance of compute and traffic of a large one on fast ones
        compute=ComputeSettings(device="cpu-core", mfu=0.4),
        engine=EngineSettings(name="ray"),
        evaluation=EvaluationSettings(every=20),
        diagnostics=DiagnosticsSettings(every=10),
    )


def sweep() -> Sweep:
    return Sweep(
        name="bandwidth-vs-convergence",
        base=scenario(),
        methods={label: {"optimizer": rule} for label, rule in BEST.items()},
    )
