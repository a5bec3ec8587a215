"""Orth-Dion at three ranks on two sites, with 4-bit factors, sparse embedding gradients and an 8-bit head.

    python scenarios/orth_dion_ranks.py
    simdist plan scenarios/orth_dion_ranks.py --model llama3-8b --sites 2 --link 1Gbit/s,30ms

The learning rates are not tuned, and the runs are short. See docs/compression.md.
"""

import simdist
from simdist import CompressionSettings, MeshSettings, Scenario, Sweep
from simdist.network import Star
from simdist.optimizers import OrthDion
from simdist.schedules import LearningRate
from simdist.workloads import Decoder


def scenario() -> Scenario:
    return Scenario(
        name="orth-dion-ranks",
        steps=100,
        # The embedding and the head have 35% of the parameters, as in Llama 3.2 1B with an untied head.
        workload=Decoder(
            width=64, depth=2, heads=4, kv_heads=1, hidden=256, vocabulary=512, tokenizer="bpe", context=64, batch=8
        ),
        mesh=MeshSettings(replicas=2, one_hop=True),
        optimizer=OrthDion(lr=0.02, rank_fraction=0.25, form="momentum", factor_codec="int4(bucket=64)"),
        compression=CompressionSettings(
            replicas={"groups": {"embedding": "touched_rows(codec=bf16)", "head": "int8", "*": "bf16"}}
        ),
        lr_schedule=LearningRate(shape="linear", decay_fraction=0.2),
        network=Star(bandwidth="10Mbit/s", latency="200us"),
        compute=simdist.ComputeSettings(device="cpu-core"),
        engine=simdist.EngineSettings(name="stacked", threads=1),
    )


def sweep() -> Sweep:
    methods = {f"rank d/{divisor}": {"optimizer.rank_fraction": 1 / divisor} for divisor in (4, 8, 16)}
    return Sweep(name="orth-dion-ranks", base=scenario(), methods=methods)


if __name__ == "__main__":
    simdist.main()
