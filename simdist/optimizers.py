"""Optimizers, and the base class of custom ones."""

from typing import TYPE_CHECKING

from simdist._src.base.settings.registry import export_lazily
from simdist._src.training.optimizers import (
    BUILT_IN,
    Closure,
    Decay,
    FollowsProgress,
    Rule,
    Stack,
    StepInputs,
    start_average,
)

if TYPE_CHECKING:
    from simdist._src.extras.catalog.optimizers.ada_orth_dion import AdaOrthDion as AdaOrthDion
    from simdist._src.extras.catalog.optimizers.adadion import AdaDionV1 as AdaDionV1
    from simdist._src.extras.catalog.optimizers.adadion import AdaDionV2 as AdaDionV2
    from simdist._src.extras.catalog.optimizers.adadion_v3 import AdaDionV3 as AdaDionV3
    from simdist._src.extras.catalog.optimizers.dion2 import Dion2 as Dion2
    from simdist._src.extras.catalog.optimizers.dion3 import Dion3 as Dion3
    from simdist._src.extras.catalog.optimizers.dog import DoG as DoG
    from simdist._src.extras.catalog.optimizers.ef21_muon import EF21Muon as EF21Muon
    from simdist._src.extras.catalog.optimizers.frugal import Frugal as Frugal
    from simdist._src.extras.catalog.optimizers.grouped_adamw import GroupedAdamW as GroupedAdamW
    from simdist._src.extras.catalog.optimizers.muon_bp import MuonBP as MuonBP
    from simdist._src.extras.catalog.optimizers.nadam import NAdam as NAdam
    from simdist._src.extras.catalog.optimizers.normuon import NorMuon as NorMuon
    from simdist._src.extras.catalog.optimizers.numuon import NuMuon as NuMuon
    from simdist._src.extras.catalog.optimizers.onebit_adam import OneBitAdam as OneBitAdam
    from simdist._src.extras.catalog.optimizers.signum import Signum as Signum
    from simdist._src.extras.catalog.optimizers.swan import SWAN as SWAN
    from simdist._src.training.optimizers.adamw import AdamW as AdamW
    from simdist._src.training.optimizers.dion import Dion as Dion
    from simdist._src.training.optimizers.lion import Lion as Lion
    from simdist._src.training.optimizers.low_rank.left_factor import orthonormalize_product as orthonormalize_product
    from simdist._src.training.optimizers.muon import Muon as Muon
    from simdist._src.training.optimizers.orth_dion import OrthDion as OrthDion
    from simdist._src.training.optimizers.sam import SAM as SAM
    from simdist._src.training.optimizers.sgd import SGD as SGD
    from simdist._src.worker.linalg.cholesky_qr import invert_triangular as invert_triangular

__all__ = ["Closure", "Decay", "FollowsProgress", "Rule", "Stack", "StepInputs", "start_average"]

_OTHER_EXPORTS = (
    "simdist._src.training.optimizers.low_rank.left_factor:orthonormalize_product",
    "simdist._src.worker.linalg.cholesky_qr:invert_triangular",
)

export_lazily(__name__, [*BUILT_IN.values(), *_OTHER_EXPORTS])
