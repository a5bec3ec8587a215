"""Synchronization schedules, which decide when workers communicate, and the parts of custom ones."""

from typing import TYPE_CHECKING

from simdist._src.base.settings.registry import export_lazily
from simdist._src.training.schedules import (
    BUILT_IN,
    Conflicts,
    GradientTransform,
    InputPerturbation,
    Job,
    LearningRate,
    Outer,
    OuterLoopState,
    PartialPasses,
    Program,
    Replica,
    Report,
    Schedule,
    WorkerState,
    charge_elementwise,
    compute_norm,
)

if TYPE_CHECKING:
    from simdist._src.extras.catalog.schedules.adadagrad import AdAdaGrad as AdAdaGrad
    from simdist._src.extras.catalog.schedules.async_server import AsyncServer as AsyncServer
    from simdist._src.extras.catalog.schedules.decentralized.dadao import DADAO as DADAO
    from simdist._src.extras.catalog.schedules.decentralized.dfedsam import DFedSAM as DFedSAM
    from simdist._src.extras.catalog.schedules.decentralized.gossip import Gossip as Gossip
    from simdist._src.extras.catalog.schedules.decentralized.modest import MoDeST as MoDeST
    from simdist._src.extras.catalog.schedules.decentralized.noloco import NoLoCo as NoLoCo
    from simdist._src.extras.catalog.schedules.decentralized.single_merge import SingleMerge as SingleMerge
    from simdist._src.extras.catalog.schedules.federated.base import ClientResult as ClientResult
    from simdist._src.extras.catalog.schedules.federated.base import ClientState as ClientState
    from simdist._src.extras.catalog.schedules.federated.base import FederatedProgram as FederatedProgram
    from simdist._src.extras.catalog.schedules.federated.base import FederatedSchedule as FederatedSchedule
    from simdist._src.extras.catalog.schedules.federated.delta_sgd import DeltaSGD as DeltaSGD
    from simdist._src.extras.catalog.schedules.federated.examples import ClientExamples as ClientExamples
    from simdist._src.extras.catalog.schedules.federated.fedavg import FedAvg as FedAvg
    from simdist._src.extras.catalog.schedules.federated.fedprox import FedProx as FedProx
    from simdist._src.extras.catalog.schedules.federated.fedspeed import FedSpeed as FedSpeed
    from simdist._src.extras.catalog.schedules.federated.fedsvd import FedSVD as FedSVD
    from simdist._src.extras.catalog.schedules.federated.fedzip import FedZip as FedZip
    from simdist._src.extras.catalog.schedules.federated.sampling import ClientPool as ClientPool
    from simdist._src.extras.catalog.schedules.federated.scaffold import Scaffold as Scaffold
    from simdist._src.extras.catalog.schedules.federated.split_learning import SplitLearning as SplitLearning
    from simdist._src.extras.catalog.schedules.local.async_local_sgd import AsyncLocalSGD as AsyncLocalSGD
    from simdist._src.extras.catalog.schedules.local.async_nesterov import DelayedNesterov as DelayedNesterov
    from simdist._src.extras.catalog.schedules.local.des_loc import DesLoc as DesLoc
    from simdist._src.extras.catalog.schedules.local.dipaco import DiPaCo as DiPaCo
    from simdist._src.extras.catalog.schedules.local.lookahead import Lookahead as Lookahead
    from simdist._src.extras.catalog.schedules.local.mt_dao import MTDAO as MTDAO
    from simdist._src.extras.catalog.schedules.local.qsr import QSR as QSR
    from simdist._src.extras.catalog.schedules.local.savic import SAVIC as SAVIC
    from simdist._src.extras.catalog.schedules.local.slowmo import SlowMo as SlowMo
    from simdist._src.extras.catalog.schedules.local.sparseloco import SparseLoCo as SparseLoCo
    from simdist._src.extras.catalog.schedules.local.sparta import SPARTA as SPARTA
    from simdist._src.extras.catalog.schedules.pipeline.async_mesh import AsyncMesh as AsyncMesh
    from simdist._src.extras.catalog.schedules.pipeline.asynchronous import AsyncPipeline as AsyncPipeline
    from simdist._src.extras.catalog.schedules.pipeline.boundary_attacks import AttackKind as AttackKind
    from simdist._src.extras.catalog.schedules.pipeline.boundary_attacks import BoundaryAttack as BoundaryAttack
    from simdist._src.extras.catalog.schedules.pipeline.sentinel import Sentinel as Sentinel
    from simdist._src.extras.catalog.schedules.pipeline.subspace import Subspace as Subspace
    from simdist._src.extras.catalog.schedules.pipeline.upm import UPM as UPM
    from simdist._src.extras.catalog.schedules.robust.gradient_coding import GradientCoding as GradientCoding
    from simdist._src.extras.catalog.schedules.robust.gradient_coding import SequentialCoding as SequentialCoding
    from simdist._src.extras.catalog.schedules.robust.monna import MoNNA as MoNNA
    from simdist._src.training.schedules.every_step import EveryStep as EveryStep
    from simdist._src.training.schedules.local.base import LocalProgram as LocalProgram
    from simdist._src.training.schedules.local.base import LocalSchedule as LocalSchedule
    from simdist._src.training.schedules.local.diloco import DiLoCo as DiLoCo
    from simdist._src.training.schedules.local.local_sgd import LocalSGD as LocalSGD
    from simdist._src.training.schedules.local.membership import Membership as Membership
    from simdist._src.training.schedules.local.muloco import MuLoCo as MuLoCo
    from simdist._src.training.schedules.local.streaming_diloco import StreamingDiLoCo as StreamingDiLoCo
    from simdist._src.training.schedules.pipeline.synchronous import Pipeline as Pipeline

__all__ = [
    "Conflicts",
    "GradientTransform",
    "InputPerturbation",
    "Job",
    "LearningRate",
    "Outer",
    "OuterLoopState",
    "PartialPasses",
    "Program",
    "Replica",
    "Report",
    "Schedule",
    "WorkerState",
    "charge_elementwise",
    "compute_norm",
]

_OTHER_EXPORTS = (
    "simdist._src.extras.catalog.schedules.federated.base:ClientResult",
    "simdist._src.extras.catalog.schedules.federated.base:ClientState",
    "simdist._src.extras.catalog.schedules.federated.base:FederatedProgram",
    "simdist._src.extras.catalog.schedules.federated.base:FederatedSchedule",
    "simdist._src.extras.catalog.schedules.federated.examples:ClientExamples",
    "simdist._src.extras.catalog.schedules.federated.sampling:ClientPool",
    "simdist._src.extras.catalog.schedules.local.async_nesterov:DelayedNesterov",
    "simdist._src.extras.catalog.schedules.pipeline.boundary_attacks:AttackKind",
    "simdist._src.extras.catalog.schedules.pipeline.boundary_attacks:BoundaryAttack",
    "simdist._src.extras.catalog.schedules.robust.gradient_coding:SequentialCoding",
    "simdist._src.training.schedules.local.base:LocalProgram",
    "simdist._src.training.schedules.local.base:LocalSchedule",
    "simdist._src.training.schedules.local.membership:Membership",
)

export_lazily(__name__, [*BUILT_IN.values(), *_OTHER_EXPORTS])
