"""Which optimizer reaches a target loss first at each bandwidth, if all are quantized?

    python scenarios/encoded_optimizers.py    # train, retime and plot

Two sites of four workers train a language model. Parameters are sharded within a site (fast links) and replicated
across sites (one slow link). Each optimizer trains once, with the cheapest encoding that keeps its loss, and each run
is retimed at ten slow-link bandwidths. This is one seed. docs/findings/encodings.md describes the tuning.
"""

from typing import Any

import simdist
from simdist import ComputeSettings, EngineSettings, EvaluationSettings, MeshSettings, Scenario, Sweep, WireSettings
from simdist.network import TwoLevel
from simdist.optimizers import AdamW, Dion, GroupedAdamW, Muon, OrthDion, Rule
from simdist.schedules import LearningRate
from simdist.workloads import ByteGPT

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
#: The codecs that every method was offered for the slow link, by bits per value. Without one, `wire` sends 16 bits.
CODECS = {
    1: "sign",
    2: "minmax(bits=2, bucket=128)",
    4: "int4(bucket=64, rounding=nearest, scale_format=bf16)",
    8: "int8(bucket=64, rounding=nearest, scale_format=bf16)",
}
#: Each run's method and bits, from analysis/findings/encodings/trials.csv. The first, highest loss is the target.
RUNS = [("AdamW", 8), ("Muon", 8), ("Dion", 8), ("Orth-Dion (momentum)", 4), ("MuLoCo", 2)]


def scenario(validation_batches: int = 64) -> Scenario:
    return Scenario(
        name="encoded-optimizers",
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
        engine=EngineSettings(name="ray", block="stacked"),
        evaluation=EvaluationSettings(every=20),
        diagnostics=simdist.DiagnosticsSettings(every=24),
    )


def build_method(method: str, bits: int) -> dict[str, Any]:
    """Return a run's overrides. Below 16 bits, all that crosses the slow link is encoded, with error feedback."""
    changes: dict[str, Any] = {"optimizer": BEST[method]} if method in BEST else dict(MULOCO)
    if bits in CODECS:
        changes["compression.replicas"] = {"name": "error_feedback", "codec": CODECS[bits]}
        if isinstance(changes["optimizer"], Dion | OrthDion):
            changes["optimizer.factor_codec"] = CODECS[bits]
    return changes


def sweep() -> Sweep:
    methods = {}
    for method, bits in RUNS:
        name = method.removesuffix(" (momentum)")  # so that the label fits into the figure
        methods[f"{bits}-bit {name}"] = build_method(method, bits)
    # Validating on all 64 batches, as the tuning did, would add a tenth to the training time.
    return Sweep(name="encoded-optimizers", base=scenario(validation_batches=16), methods=methods)


if __name__ == "__main__":
    simdist.main(out="runs/encoded_optimizers", retime=NETWORKS, report=True)
