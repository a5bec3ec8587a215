"""The scenario: the complete configuration of a run's training, communication and simulated timing."""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from simdist._src.runs.scenario.privacy import NOISE, PrivacySettings
    from simdist._src.runs.scenario.scenario import (
        KINDS,
        SCHEDULE,
        WORKLOAD,
        Scenario,
        Sweep,
        check_fits,
        check_machine,
        torch_dtype,
    )
    from simdist._src.runs.scenario.sections import (
        ATTACK,
        COMPRESSION,
        CheckpointSettings,
        CompressionSettings,
        DiagnosticsSettings,
        EvaluationSettings,
        PrecisionSettings,
        WireSettings,
    )
    from simdist._src.runs.scenario.timing_config import NETWORK, OVERLAP, Conditions, MeshSettings
    from simdist._src.training.optimizers.config import OPTIMIZER

__all__ = [
    "ATTACK",
    "COMPRESSION",
    "KINDS",
    "NETWORK",
    "NOISE",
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
    "PrivacySettings",
    "Scenario",
    "Sweep",
    "WireSettings",
    "check_fits",
    "check_machine",
    "torch_dtype",
]

#: Modules of the exported names that do not come from ``simdist._src.runs.scenario.scenario``.
_MODULE_OF = {
    **dict.fromkeys(("NETWORK", "OVERLAP", "Conditions", "MeshSettings"), "simdist._src.runs.scenario.timing_config"),
    "OPTIMIZER": "simdist._src.training.optimizers.config",
}


def __getattr__(name: str) -> Any:
    # Import lazily: retiming needs no optimizer and therefore no torch.
    if name in __all__:
        return getattr(importlib.import_module(_MODULE_OF.get(name, "simdist._src.runs.scenario.scenario")), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
