"""Robust training on non-IID digits: how many attackers does each method survive?

    python scenarios/attacker_share.py

Zero to four of ten replicas attack, and every robust method assumes three, so the last share is more than it tolerates.
All methods use the same SGD with momentum; none is tuned. This script reports losses, and ``python -m
analysis.attacker_share`` reports the classification accuracy of the final models.
"""

from typing import Any

import simdist
from simdist import CheckpointSettings, ComputeSettings, EngineSettings, MeshSettings, Scenario, Sweep
from simdist.optimizers import SGD
from simdist.workloads import Digits

FAULTY, BETA, LR = 3, 0.9, 0.5
ATTACKS = [{"name": "sign_flip", "scale": 5}, {"name": "a_little", "z": 1.5}]


def scenario() -> Scenario:
    return Scenario(
        name="attacker-share",
        steps=80,
        workload=Digits(hidden=32, depth=0, batch=16, partition={"name": "dirichlet", "alpha": 0.5}),
        mesh=MeshSettings(replicas=10),
        optimizer=SGD(lr=LR * (1 - BETA), momentum=BETA),
        compute=ComputeSettings(device="cpu-core"),
        engine=EngineSettings(name="stacked", threads=1),
        checkpoint=CheckpointSettings(save_model=True),
    )


def aggregate_with(name: str, **settings: Any) -> dict[str, Any]:
    """Return the settings of a robust aggregator, before which the momentum moves from the optimizer to the workers."""
    rule = {"name": name, "faulty": FAULTY, "beta": BETA, **settings}
    return {"compression.replicas": rule, "optimizer": {"name": "sgd", "lr": LR}}


def sweep() -> Sweep:
    methods = {
        "mean": {},
        "trimmed mean": aggregate_with("trimmed_mean"),
        "NNM + trimmed mean": aggregate_with("nnm", rule="trimmed_mean"),
        "Krum": aggregate_with("krum"),
        "NNM + Krum": aggregate_with("nnm", rule="krum"),
        "MoNNA": {"schedule": {"name": "monna", "faulty": FAULTY}},
    }
    attacks = [None, *({**attack, "workers": count} for attack in ATTACKS for count in (1, 2, 3, 4))]
    return Sweep(name="attacker-share", base=scenario(), methods=methods, over={"attack": attacks})


if __name__ == "__main__":
    simdist.main()
