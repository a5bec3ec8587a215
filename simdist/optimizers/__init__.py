"""Optimizers.

To add one, create a module in this package and list it below. It is imported when it is first used.
"""

from typing import TYPE_CHECKING

from simdist.optimizers.base import Closure, Decay, MeshShape, Rule, Stack, StepInputs, optimizers
from simdist.optimizers.moments import start_average
from simdist.optimizers.param_groups import Assignment, stacks
from simdist.program.run_length import FollowsProgress
from simdist.settings.registry import export_lazily

if TYPE_CHECKING:
    from simdist.linalg.cholesky_qr import invert_triangular as invert_triangular
    from simdist.optimizers.ada_orth_dion import AdaOrthDion as AdaOrthDion
    from simdist.optimizers.adadion import AdaDionV1 as AdaDionV1
    from simdist.optimizers.adadion import AdaDionV2 as AdaDionV2
    from simdist.optimizers.adadion_v3 import AdaDionV3 as AdaDionV3
    from simdist.optimizers.adamw import AdamW as AdamW
    from simdist.optimizers.dion import Dion as Dion
    from simdist.optimizers.dion2 import Dion2 as Dion2
    from simdist.optimizers.dion3 import Dion3 as Dion3
    from simdist.optimizers.dog import DoG as DoG
    from simdist.optimizers.ef21_muon import EF21Muon as EF21Muon
    from simdist.optimizers.frugal import Frugal as Frugal
    from simdist.optimizers.grouped_adamw import GroupedAdamW as GroupedAdamW
    from simdist.optimizers.lion import Lion as Lion
    from simdist.optimizers.low_rank.left_factor import orthonormalize_product as orthonormalize_product
    from simdist.optimizers.muon import Muon as Muon
    from simdist.optimizers.muon_bp import MuonBP as MuonBP
    from simdist.optimizers.nadam import NAdam as NAdam
    from simdist.optimizers.normuon import NorMuon as NorMuon
    from simdist.optimizers.numuon import NuMuon as NuMuon
    from simdist.optimizers.onebit_adam import OneBitAdam as OneBitAdam
    from simdist.optimizers.orth_dion import OrthDion as OrthDion
    from simdist.optimizers.sam import SAM as SAM
    from simdist.optimizers.sgd import SGD as SGD
    from simdist.optimizers.signum import Signum as Signum
    from simdist.optimizers.swan import SWAN as SWAN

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

_METHODS = {
    "adamw": "simdist.optimizers.adamw:AdamW",
    "ada_orth_dion": "simdist.optimizers.ada_orth_dion:AdaOrthDion",
    "adadion_v1": "simdist.optimizers.adadion:AdaDionV1",
    "adadion_v2": "simdist.optimizers.adadion:AdaDionV2",
    "adadion_v3": "simdist.optimizers.adadion_v3:AdaDionV3",
    "dion": "simdist.optimizers.dion:Dion",
    "dion2": "simdist.optimizers.dion2:Dion2",
    "dion3": "simdist.optimizers.dion3:Dion3",
    "dog": "simdist.optimizers.dog:DoG",
    "muon": "simdist.optimizers.muon:Muon",
    "ef21_muon": "simdist.optimizers.ef21_muon:EF21Muon",
    "frugal": "simdist.optimizers.frugal:Frugal",
    "grouped_adamw": "simdist.optimizers.grouped_adamw:GroupedAdamW",
    "lion": "simdist.optimizers.lion:Lion",
    "muon_bp": "simdist.optimizers.muon_bp:MuonBP",
    "nadam": "simdist.optimizers.nadam:NAdam",
    "normuon": "simdist.optimizers.normuon:NorMuon",
    "numuon": "simdist.optimizers.numuon:NuMuon",
    "onebit_adam": "simdist.optimizers.onebit_adam:OneBitAdam",
    "orth_dion": "simdist.optimizers.orth_dion:OrthDion",
    "sam": "simdist.optimizers.sam:SAM",
    "sgd": "simdist.optimizers.sgd:SGD",
    "signum": "simdist.optimizers.signum:Signum",
    "swan": "simdist.optimizers.swan:SWAN",
}

optimizers.declare_lazily(_METHODS)
_KERNELS = (
    "simdist.linalg.cholesky_qr:invert_triangular",
    "simdist.optimizers.low_rank.left_factor:orthonormalize_product",
)
export_lazily(__name__, [*_METHODS.values(), *_KERNELS])
