"""Does the simulated step match a real job? Two data-parallel ranks fit on two cores.

simdist measure scenarios/two_ranks.py                                              # DDP
simdist measure scenarios/two_ranks.py --set mesh.replicas=1 --set mesh.shards=2    # FSDP2
"""

import simdist
from simdist import ComputeSettings, MeshSettings, Scenario, Sweep
from simdist.optimizers import AdamW, OrthDion
from simdist.workloads import ByteGPT


def scenario() -> Scenario:
    return Scenario(
        name="two_ranks",
        steps=20,
        # A step takes about 0.1 s. The operating system's scheduling would dominate a much shorter one
        workload=ByteGPT(width=192, depth=3, heads=6, context=80, batch=8),
        mesh=MeshSettings(replicas=2),
        optimizer=AdamW(lr=0.002),
        compute=ComputeSettings(device="cpu-core"),
    )


def sweep() -> Sweep:
    orth_dion = OrthDion(lr=0.02, rank_fraction=0.125)
    return Sweep(base=scenario(), methods={"AdamW": {}, "Orth-Dion": {"optimizer": orth_dion}})


if __name__ == "__main__":
    simdist.main()
