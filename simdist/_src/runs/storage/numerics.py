"""Revisions: numbered changes to simdist that give the same scenario different losses (numerics) or times.

``environment.json`` stores the numerics revision of a run's first step as ``numerics_revision``, and the steps at which
it was resumed under another as ``numerics_changes``. To add a numerics revision, append to ``CORRECTIONS``.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

#: Increase this when the same recording and settings give other simulated times.
TIMING_REVISION = 4
FORMER_TIMES_NOTE = (
    "The stored times come from an earlier release's timing model. New retimings use the current model, so compare "
    "them only with each other"
)

#: Each change that can alter losses, with the numerics revision that introduced it.
CORRECTIONS = (
    (2, "batch order, validation windows and the timing model changed"),
    (3, "Orth-Dion keeps its rank in low precision"),
    (3, "SVD-based updates keep small singular values"),
    (3, "norms sent as fp16 or quantized statistics stay in range"),
    (3, "transformers models use their own loss, and fused weights split by layout"),
    (3, "stacked workers use other kernels, which round differently"),
    (4, "SparseLoCo and DeMo keep their density in small blocks"),
    (4, "subspace compression leaves the last stage at full rank"),
    (4, "robust aggregation covers model buffers"),
    (4, "model buffers take time to send, which can reorder a server's messages"),
    (4, "stacked workers whose batches are views of a dataset share a pass"),
    (5, "fine-tuning records are labeled by their turns, and their losses are per token"),
    (5, "a module's validation loss is per label and includes a partial batch"),
    (6, "replicas encode their factors without the matrices that pad a stack"),
    (7, "mesh.one_hop and mesh.send_padding apply to pipeline stages"),
    (7, "MuonBP's block steps skip padding, which can round differently on several threads"),
    (7, "regrouping keeps momenta, and alternating PowerSGD redraws a lost factor"),
    (7, "floating-point targets have the precision of the module's output"),
    (8, "shards encode their factors without the matrices that pad a stack"),
    (8, "byte_gpt's batched passes use fused kernels on a GPU too"),
    (9, "a module's thawed layers train, and a head on a cached backbone starts alike on Ray"),
    (10, "16-bit weights keep their decay, and slow averages of them are float32"),
    (10, "Dion regains its rank after a sparse gradient"),
    (11, "training data comes in shuffled passes, with boundary tokens, and every source is validated on"),
    (11, "16-bit passes have a float32 loss and float32 sums, and float16 has loss scaling"),
    (11, "Dion's and Muon's kernels round differently, and Muon's runs in bfloat16 on a GPU"),
    (11, "stacked replicas share their passes, which rounds differently"),
)
NUMERICS_REVISION = CORRECTIONS[-1][0]


class NumericsWarning(UserWarning):
    """Warning that stored results come from a simdist version that can compute different losses."""


def get_latest_revision(environment: Mapping[str, Any]) -> int:
    """Return the numerics revision that computed a run's latest steps, given its ``environment.json``."""
    changes = environment.get("numerics_changes")
    return int(changes[-1]["revision"] if changes else environment["numerics_revision"])


def describe_corrections(since: int, until: int = NUMERICS_REVISION) -> str:
    """Describe the changes between two numerics revisions, in a line."""
    low, high = sorted((since, until))
    found = [description for revision, description in CORRECTIONS if low < revision <= high]
    if high > NUMERICS_REVISION:
        found.insert(0, "a newer simdist made changes that this one does not know")
    return "; ".join(found[:3]) + (f"; and {len(found) - 3} more in docs/upgrading.md" if found[3:] else "")


def record_revision(environment: Mapping[str, Any], after_step: int) -> tuple[dict[str, Any], list[str]]:
    """Return a run's ``environment.json`` contents with the current revisions, and a warning if its numerics change.

    Args:
        after_step: the step of the checkpoint, or 0 if the run starts from the beginning.
    """
    updated = {**environment, "timing_revision": TIMING_REVISION}  # resuming retimes the completed steps
    was_warned = get_latest_revision(environment) == NUMERICS_REVISION
    changes = [change for change in updated.pop("numerics_changes", []) if change["after_step"] < after_step]
    previous = get_latest_revision({**updated, "numerics_changes": changes})
    if previous != NUMERICS_REVISION and after_step:
        changes.append({"after_step": after_step, "revision": NUMERICS_REVISION})
    updated |= {"numerics_changes": changes} if changes else {"numerics_revision": NUMERICS_REVISION}
    if was_warned or previous == NUMERICS_REVISION:
        return updated, []
    warning = (
        f"this run used numerics revision {previous} and continues with revision {NUMERICS_REVISION} "
        f"({describe_corrections(previous)}). Losses from step {after_step + 1} on can differ from an uninterrupted "
        "run's"
    )
    return updated, [warning]
