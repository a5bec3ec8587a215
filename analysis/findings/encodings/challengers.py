"""The demo, and Muon at the encodings that cost it more than the tolerance. It may still reach an easy target first.

python -m analysis.findings.encodings.lossy_muon
"""

from __future__ import annotations

import simdist
from scenarios import bandwidth_vs_convergence as demo
from simdist import Sweep


def sweep() -> Sweep:
    fair = demo.sweep()
    lossy = {f"{bits}-bit Muon": demo.build_method("Muon", bits) for bits in (4, 2)}
    return Sweep(name=fair.name, base=fair.base, methods={**fair.methods, **lossy})


if __name__ == "__main__":
    simdist.main(out="runs/lossy_muon", retime=demo.NETWORKS, report=True)
