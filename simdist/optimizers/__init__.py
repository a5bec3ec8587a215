"""Optimizers. To register a new one, add its module to this package and import it here."""

from simdist.optimizers.ada_orth_dion import AdaOrthDion
from simdist.optimizers.adadion import AdaDionV1, AdaDionV2
from simdist.optimizers.adadion_v3 import AdaDionV3
from simdist.optimizers.adamw import AdamW
from simdist.optimizers.base import Closure, Decay, MeshShape, Rule, Stack, StepInputs, optimizers
from simdist.optimizers.dion import Dion
from simdist.optimizers.dion2 import Dion2
from simdist.optimizers.dion3 import Dion3
from simdist.optimizers.dog import DoG
from simdist.optimizers.ef21_muon import EF21Muon
from simdist.optimizers.frugal import Frugal
from simdist.optimizers.grouped_adamw import GroupedAdamW
from simdist.optimizers.lion import Lion
from simdist.optimizers.muon import Muon
from simdist.optimizers.muon_bp import MuonBP
from simdist.optimizers.nadam import NAdam
from simdist.optimizers.normuon import NorMuon
from simdist.optimizers.numuon import NuMuon
from simdist.optimizers.onebit_adam import OneBitAdam
from simdist.optimizers.orth_dion import OrthDion
from simdist.optimizers.param_groups import Assignment, stacks
from simdist.optimizers.sam import SAM
from simdist.optimizers.sgd import SGD
from simdist.optimizers.signum import Signum
from simdist.optimizers.swan import SWAN

__all__ = [
    "SAM",
    "SGD",
    "SWAN",
    "AdaDionV1",
    "AdaDionV2",
    "AdaDionV3",
    "AdaOrthDion",
    "AdamW",
    "Assignment",
    "Closure",
    "Decay",
    "Dion",
    "Dion2",
    "Dion3",
    "DoG",
    "EF21Muon",
    "Frugal",
    "GroupedAdamW",
    "Lion",
    "MeshShape",
    "Muon",
    "MuonBP",
    "NAdam",
    "NorMuon",
    "NuMuon",
    "OneBitAdam",
    "OrthDion",
    "Rule",
    "Signum",
    "Stack",
    "StepInputs",
    "optimizers",
    "stacks",
]
