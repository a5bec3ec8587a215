"""The methods, grids and encodings of the FSDP study, as ``analysis/findings/design.md`` registers them."""

from __future__ import annotations

from typing import Any

from scenarios import fsdp_optimizers as script
from scenarios.encoded_optimizers import CODECS
from simdist import StudySettings, TuningSettings
from simdist._src.runs.scenario.overrides import override

OWNER_MUON = "Muon (all-to-all)"
GATHER_MUON = "Muon (all-gather)"
ORTH_DION = "Orth-Dion d/4"
METHODS: dict[str, dict[str, Any]] = {
    **{label: {"optimizer": optimizer} for label, optimizer in script.METHODS.items() if label != ORTH_DION},
    **{
        f"Orth-Dion d/{divisor}": {"optimizer": script.METHODS[ORTH_DION], "optimizer.rank_fraction": 1 / divisor}
        for divisor in (8, 4, 2)
    },
}
#: Both forms of Muon compute the same update, so they share one search.
TUNED_AS = {label: label for label in METHODS} | {GATHER_MUON: OWNER_MUON}
#: The methods that are also trained on the most shards with the fewest bits, where rounding differs the most.
RETRAINED = ("AdamW", OWNER_MUON, GATHER_MUON, ORTH_DION)
SHARDS = (4, 8, 16, 32, 64)
BITS = (16, 8, 4)
SEEDS = (0, 1, 2)
#: Bandwidths of a worker's link, in Mbit/s.
BANDWIDTHS = (10, 30, 100, 300, 1_000, 3_000, 10_000, 30_000, 100_000)


def build_study() -> StudySettings:
    """Return the study that tunes every method in 16 bits on the fewest shards."""
    rates = {"optimizer.lr": [0.04, 0.06, 0.09], "optimizer.auxiliary.lr": [0.02, 0.04, 0.08]}
    grids = {label: {"optimizer.beta": [0.25, 0.5, 1.0]} for label in METHODS} | {
        "AdamW": {"optimizer.lr": [0.00533, 0.008, 0.012], "optimizer.betas.0": [0.5, 0.75, 0.875]},
        OWNER_MUON: {"optimizer.mu": [0.5, 0.75, 0.875]},
        GATHER_MUON: {},
        "Dion d/4": {"optimizer.mu": [0.0, 0.5, 0.75]},
    }
    return StudySettings(
        name="fsdp",
        budgets=(),
        base=override(script.scenario(), {"engine": {"name": "stacked", "threads": 1}}),
        methods=METHODS,
        tuning=TuningSettings(over=rates, methods=grids, seeds=(100,), trials=20),
        rungs=({"mesh.shards": SHARDS[0]},),
    )


def describe_layout(shards: int, bits: int) -> dict[str, Any]:
    """Return the overrides for a number of shards and an encoding, at the same global batch."""
    changes: dict[str, Any] = {"mesh.shards": shards, "workload.batch": 64 // shards}
    if bits in CODECS:
        changes |= {f"wire.{kind}": CODECS[bits] for kind in ("params", "grads", "factors")}
        changes["wire.vectors"] = "bf16"
    return changes
