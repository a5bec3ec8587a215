"""The encoded optimizers, and untuned variants that the rule excludes. They may still reach an easy target first.

python -m analysis.findings.encodings.challengers
"""

from __future__ import annotations

import simdist
from scenarios import encoded_optimizers
from simdist import Sweep


def sweep() -> Sweep:
    fair = encoded_optimizers.sweep()
    muloco = encoded_optimizers.build_method("MuLoCo", 2)
    streaming = {"name": "streaming_diloco", "every": 5, "outer": muloco["schedule"]["outer"]}
    challengers = {
        **{f"{bits}-bit Muon": encoded_optimizers.build_method("Muon", bits) for bits in (4, 16)},
        "1-bit MuLoCo": encoded_optimizers.build_method("MuLoCo", 1),
        **{f"2-bit MuLoCo, every {every}": muloco | {"schedule.every": every} for every in (10, 20)},
        "2-bit Streaming DiLoCo with Muon": muloco | {"schedule": streaming},
    }
    return Sweep(name=fair.name, base=fair.base, methods={**fair.methods, **challengers})


if __name__ == "__main__":
    simdist.main(out="runs/challengers", retime=encoded_optimizers.NETWORKS, report=True)
