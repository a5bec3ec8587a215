"""What changes from 4 to 256 workers? AdamW, Muon, Orth-Dion and MuLoCo at one global batch.

    python scenarios/scaling.py    # train, retime and plot: under five minutes on two cores

The script's own option --max-workers 1024 adds 32 sites of 32 workers, and keeps the finished runs.

Each rung doubles the sites, and the workers that shard the model at each site. The study divides the global batch
among them, so one tuning serves all rungs. All methods send 16 bits and overlap their messages with compute. This is
one seed. docs/findings/scaling.md adds seeds and latencies, and varies sites and shards separately.
"""

import argparse
import json
from typing import Any

import simdist
from simdist import MeshSettings, Scenario, StudySettings, WireSettings
from simdist.network import Sites
from simdist.optimizers import AdamW, GroupedAdamW, Muon, OrthDion
from simdist.schedules import LearningRate
from simdist.timing.overlap import Dataflow
from simdist.workloads import ByteGPT

#: Bandwidths of each site's link to the others.
BANDWIDTHS = ["10Mbit/s", "100Mbit/s", "1Gbit/s", "10Gbit/s", "100Gbit/s"]
#: The optimizer of the embeddings, the head and the norms is the `auxiliary` one.
SHARED: dict[str, Any] = {"weight_decay": 0.0, "auxiliary": AdamW(lr=0.08)}
#: The settings that analysis/findings/scaling/trials.csv selects, at four sites.
METHODS: dict[str, dict[str, Any]] = {
    "AdamW": {"optimizer": GroupedAdamW(lr=0.032, betas=(0.75, 0.95), **SHARED)},
    "Muon": {"optimizer": Muon(lr=0.12, mu=0.75, scale="spectral", **SHARED)},
    "Orth-Dion": {"optimizer": OrthDion(lr=0.12, form="momentum", rank_fraction=0.25, scale="spectral", **SHARED)},
    "MuLoCo": {
        "optimizer": Muon(lr=0.12, mu=0.75, scale="spectral", **SHARED),
        "schedule": {"name": "muloco", "every": 5, "outer": {"lr": 0.8, "momentum": 0.2}, "compression": None},
    },
}


def scenario() -> Scenario:
    """The smallest rung. Its global batch of 1,024 sequences leaves one for each of 1,024 workers."""
    return Scenario(
        name="scaling",
        steps=60,
        workload=ByteGPT(width=32, depth=2, heads=2, context=8, batch=256, validation_batches=64, corpus="torch"),
        mesh=MeshSettings(replicas=2, shards=2),
        optimizer=METHODS["AdamW"]["optimizer"],
        lr_schedule=LearningRate(warmup=5, shape="linear", decay_fraction=0.4),
        wire=WireSettings(params="bf16", grads="bf16", factors="bf16", statistics="fp32"),
        # A tenth of the demo's latency, because the model has about a tenth of its parameters.
        network=Sites(site_size=2, bandwidth="1Gbit/s", latency="20us"),
        compute=simdist.ComputeSettings(device="cpu-core", mfu=0.4),
        overlap=Dataflow(in_turn=False),  # taking turns would delay only Orth-Dion's two exchanges
        evaluation=simdist.EvaluationSettings(every=5),
        engine=simdist.EngineSettings(name="stacked", threads=1),  # parallel runs share the cores
    )


def list_rungs(max_workers: int) -> tuple[dict[str, int], ...]:
    """Return the overrides for n sites of n workers, up to ``max_workers`` in all."""
    sides = [n for n in (2, 4, 8, 16, 32) if n * n <= max_workers]
    return tuple({"mesh.replicas": n, "mesh.shards": n, "network.site_size": n} for n in sides)


def study() -> StudySettings:
    return StudySettings(
        name="scaling",
        base=scenario(),
        methods=METHODS,
        rungs=list_rungs(256),
        seeds=(0,),
        networks={"network.bandwidth": BANDWIDTHS},
        quick={"base.steps": 20, "rungs": list_rungs(16)},
    )


def parse_options() -> list[str]:
    """Return the command line for simdist, with the rungs in place of ``--max-workers``."""
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    parser.add_argument("--max-workers", type=int, choices=(16, 64, 256, 1024))
    given, others = parser.parse_known_args()
    if {"-h", "--help"} & {*others}:
        print(__doc__)
    return [*others, f"--set=rungs={json.dumps(list_rungs(given.max_workers))}"] if given.max_workers else others


if __name__ == "__main__":
    simdist.main(parallel=4, args=parse_options())
