"""A run of the Orth-Dion paper (arXiv 2605.16341): 320M parameters and 3.2B tokens on eight shards, on one GPU.

    simdist check scenarios/orth_dion_paper.py --gpu h200   # the wall hours and the memory, on any machine
    python scenarios/orth_dion_paper.py                     # Orth-Dion at rank 192
    python scenarios/orth_dion_paper.py sweep --report      # beside Dion and Muon

The settings are the group's recipe (ansschh/structdion a24b370). That the paper used it is an inference. The paper
trains on C4. This run reads FineWeb as GPT-2 tokens, which leave part of the vocabulary unused, so its losses are not
the paper's. For those, give C4 in Llama 3's tokens as --set workload.corpus=file:PATH.
"""

import simdist
from simdist import ComputeSettings, EngineSettings, LearningRate, MeshSettings, PrecisionSettings, Scenario, Sweep
from simdist.network import Sites
from simdist.optimizers import Dion, Muon, OrthDion
from simdist.workloads import Decoder

# It trains the embedding, the head and the norms, at the rate of the hidden matrices.
AUXILIARY = {"name": "adamw", "betas": (0.95, 0.95), "weight_decay": 0.1}
SHARED = {"weight_decay": 0.1, "auxiliary": AUXILIARY}
ORTH_DION = OrthDion(lr=0.012, rank=192, form="momentum", beta=0.05, **SHARED)
DION = Dion(lr=0.012, rank=192, **SHARED)
MUON = Muon(lr=0.008, scale="rms", **SHARED)


def scenario() -> Scenario:
    return Scenario(
        name="orth-dion-paper",
        steps=6100,
        # the preset llama3-320m
        workload=Decoder(
            width=768,
            depth=18,
            heads=12,
            kv_heads=12,
            hidden=2048,
            vocabulary=128256,
            context=2048,
            rotary_base=500_000.0,
            batch=32,
            corpus="fineweb",
        ),
        mesh=MeshSettings(shards=8),
        optimizer=ORTH_DION,
        lr_schedule=LearningRate(warmup=610, shape="cosine", final=0.0),
        clip_grad_norm=1.0,
        weight_decay_groups={"*norm*": 0.0},
        # Weights and optimizer state have no float32 copy.
        dtype="bfloat16",
        precision=PrecisionSettings(reduce_dtype="float32"),
        # The paper has eight GH200s. Their network is assumed.
        compute=ComputeSettings(device="h200"),
        network=Sites(site_size=8),
        engine=EngineSettings(device="cuda"),
    )


def sweep() -> Sweep:
    methods = {"Muon": {"optimizer": MUON}, "Dion": {"optimizer": DION}, "Orth-Dion": {}}
    return Sweep(name="orth-dion-paper-sweep", base=scenario(), methods=methods)


if __name__ == "__main__":
    simdist.main("run")
