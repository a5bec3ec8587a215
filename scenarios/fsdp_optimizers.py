"""What does Orth-Dion save over Muon under FSDP? The question of arXiv 2605.16341, on one replica.

    python scenarios/fsdp_optimizers.py
    python scenarios/fsdp_optimizers.py --set mesh.shards=16 --set workload.batch=4 --out runs/fsdp-16

Four workers on Ray each hold a shard of the model, and have one link to a switch. Each optimizer trains once, with
16-bit messages, and is retimed at four bandwidths. docs/findings/fsdp.md adds seeds, ranks, shards and fewer bits.
"""

from typing import Any

import simdist
from simdist import MeshSettings, Scenario, Sweep, WireSettings
from simdist.network import Star
from simdist.optimizers import AdamW, Dion, GroupedAdamW, Muon, OrthDion, Rule
from simdist.schedules import LearningRate
from simdist.workloads import ByteGPT

#: The optimizer of the embeddings, the head and the norms.
AUXILIARY = AdamW(lr=0.08)
MATRIX: dict[str, Any] = {"weight_decay": 0.0, "scale": "spectral", "auxiliary": AUXILIARY}
#: The settings that analysis/findings/fsdp/trials.csv selects.
METHODS: dict[str, Rule] = {
    "AdamW": GroupedAdamW(lr=0.008, betas=(0.5, 0.95), weight_decay=0.0, auxiliary=AUXILIARY),
    "Muon (all-to-all)": Muon(lr=0.06, mu=0.75, form="owner", **MATRIX),
    "Muon (all-gather)": Muon(lr=0.06, mu=0.75, form="gather", **MATRIX),
    "Dion d/4": Dion(lr=0.09, mu=0.5, rank_fraction=0.25, **MATRIX),
    "Orth-Dion d/4": OrthDion(lr=0.09, form="momentum", rank_fraction=0.25, **MATRIX),
}


def scenario() -> Scenario:
    return Scenario(
        name="fsdp-optimizers",
        steps=150,
        workload=ByteGPT(width=64, depth=2, heads=4, context=16, batch=16, validation_batches=32, corpus="torch"),
        mesh=MeshSettings(shards=4),
        optimizer=METHODS["AdamW"],
        lr_schedule=LearningRate(warmup=10, shape="linear", decay_fraction=0.4),
        wire=WireSettings(params="bf16", grads="bf16", factors="bf16", statistics="fp32"),
        network=Star(bandwidth="1Gbit/s", latency="5us"),
        compute=simdist.ComputeSettings(device="cpu-core", mfu=0.4),
        evaluation=simdist.EvaluationSettings(every=10),
        engine=simdist.EngineSettings(name="ray", block="stacked"),
    )


def sweep() -> Sweep:
    methods = {label: {"optimizer": optimizer} for label, optimizer in METHODS.items()}
    return Sweep(name="fsdp-optimizers", base=scenario(), methods=methods)


if __name__ == "__main__":
    simdist.main(retime={"network.bandwidth": ["10Mbit/s", "100Mbit/s", "1Gbit/s", "10Gbit/s"]}, report=True)
