"""The scenario: everything that decides what a run computes, sends and how long that takes. Where all axes meet."""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from simdist.optimizers.config import OPTIMIZER
    from simdist.scenario.scenario import (
        KINDS,
        SCHEDULE,
        WORKLOAD,
        Scenario,
        Sweep,
        check_fits,
        check_machine,
        torch_dtype,
    )
    from simdist.scenario.sections import (
        ATTACK,
        COMPRESSION,
        CheckpointSettings,
        CompressionSettings,
        DiagnosticsSettings,
        EvaluationSettings,
        PrecisionSettings,
        WireSettings,
    )
    from simdist.scenario.timing_config import NETWORK, OVERLAP, Conditions, MeshSettings

__all__ = [
    "ATTACK",
    "COMPRESSION",
    "KINDS",
    "NETWORK",
    "OPTIMIZER",
    "OVERLAP",
    "SCHEDULE",
    "WORKLOAD",
    "CheckpointSettings",
    "CompressionSettings",
    "Conditions",
    "DiagnosticsSettings",
    "EvaluationSettings",
    "MeshSettings",
    "PrecisionSettings",
    "Scenario",
    "Sweep",
    "WireSettings",
    "check_fits",
    "check_machine",
    "torch_dtype",
]

#: where the names above are from, if not from ``scenario``
_PLACES = {
    **dict.fromkeys(("NETWORK", "OVERLAP", "Conditions", "MeshSettings"), "simdist.scenario.timing_config"),
    "OPTIMIZER": "simdist.optimizers.config",
}


def __getattr__(name: str) -> Any:
    # lazily, as who only asks for seconds needs no optimizer, and so no torch
    if name in __all__:
        return getattr(importlib.import_module(_PLACES.get(name, "simdist.scenario.scenario")), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
