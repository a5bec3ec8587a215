"""A testbed for distributed training without a cluster: real training, exact byte counts, simulated network time.

>>> import simdist
>>> run = simdist.run("scenarios/quickstart.py", steps=20, settings={"optimizer.lr": 0.02})  # doctest: +SKIP
>>> run.steps, run.summary, run.retime(bandwidth=["10Mbit/s", "1Gbit/s"]).plot.loss_vs_time()  # doctest: +SKIP
"""

from __future__ import annotations

import importlib
import importlib.util
from typing import TYPE_CHECKING, Any

from simdist._src.base.machine.import_times import watch_imports
from simdist._src.base.machine.supported_systems import require_supported_system

if TYPE_CHECKING:
    from simdist._src.clock.timing.compute.settings import ComputeSettings as ComputeSettings
    from simdist._src.engines.settings import EngineSettings as EngineSettings
    from simdist._src.extras.launcher.metrics import log as log
    from simdist._src.extras.planner.recipe import Recipe as Recipe
    from simdist._src.extras.studies.settings import StudySettings as StudySettings
    from simdist._src.extras.studies.settings import TuningSettings as TuningSettings
    from simdist._src.frontend.api.calibrating import calibrate as calibrate
    from simdist._src.frontend.api.launching import launch as launch
    from simdist._src.frontend.api.loading import export as export
    from simdist._src.frontend.api.loading import load as load
    from simdist._src.frontend.api.loading import report as report
    from simdist._src.frontend.api.planning import plan as plan
    from simdist._src.frontend.api.planning import rank_methods as rank_methods
    from simdist._src.frontend.api.results import Run as Run
    from simdist._src.frontend.api.results import Study as Study
    from simdist._src.frontend.api.results import retime as retime
    from simdist._src.frontend.api.studies import Tuned as Tuned
    from simdist._src.frontend.api.studies import study as study
    from simdist._src.frontend.api.studies import tune as tune
    from simdist._src.frontend.api.training import resume as resume
    from simdist._src.frontend.api.training import run as run
    from simdist._src.frontend.api.training import sweep as sweep
    from simdist._src.frontend.commands.script_entry import main as main
    from simdist._src.runs.scenario import CheckpointSettings as CheckpointSettings
    from simdist._src.runs.scenario import CompressionSettings as CompressionSettings
    from simdist._src.runs.scenario import DiagnosticsSettings as DiagnosticsSettings
    from simdist._src.runs.scenario import EvaluationSettings as EvaluationSettings
    from simdist._src.runs.scenario import MeshSettings as MeshSettings
    from simdist._src.runs.scenario import PrecisionSettings as PrecisionSettings
    from simdist._src.runs.scenario import PrivacySettings as PrivacySettings
    from simdist._src.runs.scenario import Scenario as Scenario
    from simdist._src.runs.scenario import Sweep as Sweep
    from simdist._src.runs.scenario import WireSettings as WireSettings
    from simdist._src.training.optimizers.learning_rate import LearningRate as LearningRate

__version__ = "0.11.0"

#: Public names, grouped by the module that defines them.
_PLACES = {
    "simdist._src.frontend.api.results": ("Run", "Study", "retime"),
    "simdist._src.frontend.api.calibrating": ("calibrate",),
    "simdist._src.frontend.api.launching": ("launch",),
    "simdist._src.extras.launcher.metrics": ("log",),
    "simdist._src.frontend.api.planning": ("plan", "rank_methods"),
    "simdist._src.frontend.api.loading": ("export", "load", "report"),
    "simdist._src.frontend.api.studies": ("Tuned", "study", "tune"),
    "simdist._src.frontend.api.training": ("resume", "run", "sweep"),
    "simdist._src.frontend.commands.script_entry": ("main",),
    "simdist._src.engines.settings": ("EngineSettings",),
    "simdist._src.training.optimizers.learning_rate": ("LearningRate",),
    "simdist._src.extras.planner.recipe": ("Recipe",),
    "simdist._src.runs.scenario": (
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
    "simdist._src.extras.studies.settings": ("StudySettings", "TuningSettings"),
    "simdist._src.clock.timing.compute.settings": ("ComputeSettings",),
}
_MODULE_OF = {name: place for place, names in _PLACES.items() for name in names}

__all__ = [*_MODULE_OF, "__version__"]


def __getattr__(name: str) -> Any:
    # Import lazily so that `simdist --help` does not load torch.
    if name in _MODULE_OF:
        return getattr(importlib.import_module(_MODULE_OF[name]), name)
    if name.isidentifier() and not name.startswith("_") and importlib.util.find_spec(f"simdist.{name}"):
        return importlib.import_module(f"simdist.{name}")
    raise AttributeError(f"module 'simdist' has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted({*globals(), *_MODULE_OF})


require_supported_system()
watch_imports()
