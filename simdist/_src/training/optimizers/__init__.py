"""Optimizers.

To add one, create a module in this package and list it below. It is imported when it is first used.
"""

from simdist._src.training.optimizers.base import Closure, Decay, MeshShape, Rule, Stack, StepInputs, optimizers
from simdist._src.training.optimizers.moments import start_average
from simdist._src.training.optimizers.param_groups import Assignment, stacks
from simdist._src.worker.program.run_length import FollowsProgress

__all__ = [
    "Assignment",
    "Closure",
    "Decay",
    "FollowsProgress",
    "MeshShape",
    "Rule",
    "Stack",
    "StepInputs",
    "optimizers",
    "stacks",
    "start_average",
]

#: The import path of each built-in entry, by its name in a scenario.
BUILT_IN = {
    "adamw": "simdist._src.training.optimizers.adamw:AdamW",
    "ada_orth_dion": "simdist._src.extras.catalog.optimizers.ada_orth_dion:AdaOrthDion",
    "adadion_v1": "simdist._src.extras.catalog.optimizers.adadion:AdaDionV1",
    "adadion_v2": "simdist._src.extras.catalog.optimizers.adadion:AdaDionV2",
    "adadion_v3": "simdist._src.extras.catalog.optimizers.adadion_v3:AdaDionV3",
    "dion": "simdist._src.training.optimizers.dion:Dion",
    "dion2": "simdist._src.extras.catalog.optimizers.dion2:Dion2",
    "dion3": "simdist._src.extras.catalog.optimizers.dion3:Dion3",
    "dog": "simdist._src.extras.catalog.optimizers.dog:DoG",
    "muon": "simdist._src.training.optimizers.muon:Muon",
    "ef21_muon": "simdist._src.extras.catalog.optimizers.ef21_muon:EF21Muon",
    "frugal": "simdist._src.extras.catalog.optimizers.frugal:Frugal",
    "grouped_adamw": "simdist._src.extras.catalog.optimizers.grouped_adamw:GroupedAdamW",
    "lion": "simdist._src.training.optimizers.lion:Lion",
    "muon_bp": "simdist._src.extras.catalog.optimizers.muon_bp:MuonBP",
    "nadam": "simdist._src.extras.catalog.optimizers.nadam:NAdam",
    "normuon": "simdist._src.extras.catalog.optimizers.normuon:NorMuon",
    "numuon": "simdist._src.extras.catalog.optimizers.numuon:NuMuon",
    "onebit_adam": "simdist._src.extras.catalog.optimizers.onebit_adam:OneBitAdam",
    "orth_dion": "simdist._src.training.optimizers.orth_dion:OrthDion",
    "sam": "simdist._src.training.optimizers.sam:SAM",
    "sgd": "simdist._src.training.optimizers.sgd:SGD",
    "signum": "simdist._src.extras.catalog.optimizers.signum:Signum",
    "swan": "simdist._src.extras.catalog.optimizers.swan:SWAN",
}

optimizers.declare_lazily(BUILT_IN)
