"""A testbed for distributed training without a cluster: real training, exact byte counts, simulated network time.

>>> import simdist
>>> run = simdist.run("scenarios/quickstart.py", steps=20, settings={"optimizer.lr": 0.02})  # doctest: +SKIP
>>> run.steps, run.summary, run.retime(bandwidth=["10Mbit/s", "1Gbit/s"]).plot.loss_vs_time()  # doctest: +SKIP
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

from simdist.machine.import_times import watch_imports
from simdist.machine.supported_systems import require_supported_system

if TYPE_CHECKING:
    from simdist.api.calibrating import calibrate as calibrate
    from simdist.api.launching import launch as launch
    from simdist.api.loading import export as export
    from simdist.api.loading import load as load
    from simdist.api.loading import report as report
    from simdist.api.planning import plan as plan
    from simdist.api.planning import rank_methods as rank_methods
    from simdist.api.results import Run as Run
    from simdist.api.results import Study as Study
    from simdist.api.results import retime as retime
    from simdist.api.studies import Tuned as Tuned
    from simdist.api.studies import study as study
    from simdist.api.studies import tune as tune
    from simdist.api.training import resume as resume
    from simdist.api.training import run as run
    from simdist.api.training import sweep as sweep
    from simdist.commands.script_entry import main as main
    from simdist.engines.settings import EngineSettings as EngineSettings
    from simdist.launcher.metrics import log as log
    from simdist.optimizers.learning_rate import LearningRate as LearningRate
    from simdist.planner.recipe import Recipe as Recipe
    from simdist.scenario import CheckpointSettings as CheckpointSettings
    from simdist.scenario import CompressionSettings as CompressionSettings
    from simdist.scenario import DiagnosticsSettings as DiagnosticsSettings
    from simdist.scenario import EvaluationSettings as EvaluationSettings
    from simdist.scenario import MeshSettings as MeshSettings
    from simdist.scenario import PrecisionSettings as PrecisionSettings
    from simdist.scenario import PrivacySettings as PrivacySettings
    from simdist.scenario import Scenario as Scenario
    from simdist.scenario import Sweep as Sweep
    from simdist.scenario import WireSettings as WireSettings
    from simdist.studies.settings import StudySettings as StudySettings
    from simdist.studies.settings import TuningSettings as TuningSettings
    from simdist.timing.compute.settings import ComputeSettings as ComputeSettings

__version__ = "0.11.0"

#: Public names, grouped by the module that defines them.
_PLACES = {
    "simdist.api.results": ("Run", "Study", "retime"),
    "simdist.api.calibrating": ("calibrate",),
    "simdist.api.launching": ("launch",),
    "simdist.launcher.metrics": ("log",),
    "simdist.api.planning": ("plan", "rank_methods"),
    "simdist.api.loading": ("export", "load", "report"),
    "simdist.api.studies": ("Tuned", "study", "tune"),
    "simdist.api.training": ("resume", "run", "sweep"),
    "simdist.commands.script_entry": ("main",),
    "simdist.engines.settings": ("EngineSettings",),
    "simdist.optimizers.learning_rate": ("LearningRate",),
    "simdist.planner.recipe": ("Recipe",),
    "simdist.scenario": (
        "CheckpointSettings",
        "CompressionSettings",
        "DiagnosticsSettings",
        "EvaluationSettings",
        "MeshSettings",
        "PrecisionSettings",
        "PrivacySettings",
        "Scenario",
        "Sweep",
        "WireSettings",
    ),
    "simdist.studies.settings": ("StudySettings", "TuningSettings"),
    "simdist.timing.compute.settings": ("ComputeSettings",),
}
_MODULE_OF = {name: place for place, names in _PLACES.items() for name in names}

__all__ = [*_MODULE_OF, "__version__"]


def __getattr__(name: str) -> Any:
    # Import lazily so that `simdist --help` does not load torch.
    if name in _MODULE_OF:
        return getattr(importlib.import_module(_MODULE_OF[name]), name)
    raise AttributeError(f"module 'simdist' has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted({*globals(), *_MODULE_OF})


require_supported_system()
watch_imports()
