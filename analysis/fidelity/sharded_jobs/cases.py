"""The design of the held-out series: its model, methods, layouts, links and targets."""

from __future__ import annotations

from itertools import product
from typing import NamedTuple

from simdist import Scenario, Sweep

#: The replicas and shards of each layout. Every rank has its own namespace and link.
LAYOUTS = {"FSDP, 2 ranks": (1, 2), "FSDP, 4 ranks": (1, 4), "HSDP, 2 x 2 ranks": (2, 2)}
DELAYS_MS = (3, 6)
RATES_MBIT = (20, 50, 125, 320)
METHODS = {
    "AdamW": {"name": "adamw", "lr": 0.003},
    "Muon": {"name": "muon", "lr": 0.02},
    "Orth-Dion": {"name": "orth_dion", "lr": 0.02, "rank_fraction": 0.125, "form": "momentum"},
}
MODEL = {"width": 112, "depth": 3, "heads": 4, "hidden": 304, "context": 48, "vocabulary": 256}
#: The targets: the median error of the step time in each layout, and the error of every crossover.
MEDIAN_ERROR = 0.06
CROSSOVER_ERROR = 0.20


class Case(NamedTuple):
    """One launch of ``simdist measure``, with the links' one-way delay in ms and their rate in Mbit/s."""

    layout: str
    delay: int
    rate: int

    @property
    def mesh(self) -> tuple[int, int]:
        return LAYOUTS[self.layout]

    @property
    def file_name(self) -> str:
        replicas, shards = self.mesh
        return f"{replicas}x{shards}_{self.delay}ms_{self.rate}Mbit.yaml"


CASES = [Case(*values) for values in product(LAYOUTS, DELAYS_MS, RATES_MBIT)]


def sweep() -> Sweep:
    workload = {"name": "decoder", "corpus": "torch", "batch": 4, **MODEL}
    base = Scenario(workload=workload, optimizer=METHODS["AdamW"], overlap="none")
    return Sweep(base=base, methods={label: {"optimizer": optimizer} for label, optimizer in METHODS.items()})
