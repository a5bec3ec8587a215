"""The scenario, methods, links and targets of the comparison of predicted and measured times to a loss."""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

from scenarios import encoded_optimizers
from simdist import Sweep
from simdist._src.runs.scenario.overrides import override

HERE = Path(__file__).parent
#: The steps between evaluations, a multiple of MuLoCo's round. The real jobs take turns of this length.
TURN = 10
#: The validation loss to reach, in nats per byte.
TARGET_LOSS = 2.6
METHODS = {
    # AdamW's rate falls in proportion to the width. The spectral scale of the other two keeps theirs.
    "8-bit AdamW": encoded_optimizers.build_method("AdamW", 8) | {"optimizer.lr": 0.003},
    "4-bit Orth-Dion": encoded_optimizers.build_method("Orth-Dion (momentum)", 4),
    "2-bit MuLoCo": encoded_optimizers.build_method("MuLoCo", 2) | {"schedule.every": TURN},
}

#: The targets: the median error of a time, the lead from which a winner must be right, and the error of a crossover.
MEDIAN_ERROR = 0.10
CLEAR_LEAD = 0.15
CROSSOVER_ERROR = 0.25


class Link(NamedTuple):
    """A link's rate in Mbit/s, its one-way delay in ms, and the limit of TCP's receive buffer in KiB, or 0."""

    rate: int
    delay: int = 0
    buffer: int = 0

    @property
    def name(self) -> str:
        """The name of the link in tables and file names."""
        return f"{self.rate}Mbit_{self.delay}ms" + (f"_{self.buffer}KiB" if self.buffer else "")


#: The links of each series of measurements. A series has its own folder, inputs and predictions.
SERIES = {
    "first": [
        *(Link(rate, delay) for delay in (0, 20) for rate in (6, 15, 40, 100, 250)),
        *(Link(200, 20, buffer) for buffer in (128, 512)),
    ],
    "second": [
        *(Link(rate, delay) for delay in (0, 20) for rate in (12, 27, 60, 140, 300)),
        *(Link(160, 20, buffer) for buffer in (192, 384)),
    ],
}


def sweep() -> Sweep:
    """Return the demo's job with one worker at each site, a wider model and no overlap."""
    changes = {
        "steps": 60,
        "workload.width": 256,
        "workload.depth": 2,
        "workload.batch": 4,
        "workload.validation_batches": 4,
        "mesh.shards": 1,
        "wire.params": None,
        "network": {"topology": "full-mesh", "collectives": "gloo"},
        "overlap.buckets": 1,
        "engine": {"name": "inline"},
        "evaluation.every": TURN,
        "diagnostics": {},
    }
    return Sweep(base=override(encoded_optimizers.scenario(), changes), methods=METHODS)
