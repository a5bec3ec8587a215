"""Synchronization schedules, which decide when workers communicate.

To add one, create a module in this package and list it below. It is imported when it is first used.
"""

from typing import TYPE_CHECKING

from simdist.optimizers.learning_rate import LearningRate
from simdist.parallelism.input_perturbation import InputPerturbation
from simdist.parallelism.job import Job
from simdist.parallelism.local_step import GradientTransform, charge_elementwise, compute_norm
from simdist.parallelism.outer_optimizer import Outer, OuterLoopState
from simdist.parallelism.pipeline.passes import PartialPasses
from simdist.parallelism.replica import Replica
from simdist.parallelism.worker_state import WorkerState
from simdist.program.program import Program, Report
from simdist.schedules.schedule import Conflicts, Schedule, schedules
from simdist.settings.registry import export_lazily

if TYPE_CHECKING:
    from simdist.schedules.adadagrad import AdAdaGrad as AdAdaGrad
    from simdist.schedules.async_server import AsyncServer as AsyncServer
    from simdist.schedules.decentralized.dadao import DADAO as DADAO
    from simdist.schedules.decentralized.dfedsam import DFedSAM as DFedSAM
    from simdist.schedules.decentralized.gossip import Gossip as Gossip
    from simdist.schedules.decentralized.modest import MoDeST as MoDeST
    from simdist.schedules.decentralized.noloco import NoLoCo as NoLoCo
    from simdist.schedules.decentralized.single_merge import SingleMerge as SingleMerge
    from simdist.schedules.every_step import EveryStep as EveryStep
    from simdist.schedules.federated.base import ClientResult as ClientResult
    from simdist.schedules.federated.base import ClientState as ClientState
    from simdist.schedules.federated.base import FederatedProgram as FederatedProgram
    from simdist.schedules.federated.base import FederatedSchedule as FederatedSchedule
    from simdist.schedules.federated.delta_sgd import DeltaSGD as DeltaSGD
    from simdist.schedules.federated.examples import ClientExamples as ClientExamples
    from simdist.schedules.federated.fedavg import FedAvg as FedAvg
    from simdist.schedules.federated.fedprox import FedProx as FedProx
    from simdist.schedules.federated.fedspeed import FedSpeed as FedSpeed
    from simdist.schedules.federated.fedsvd import FedSVD as FedSVD
    from simdist.schedules.federated.fedzip import FedZip as FedZip
    from simdist.schedules.federated.sampling import ClientPool as ClientPool
    from simdist.schedules.federated.scaffold import Scaffold as Scaffold
    from simdist.schedules.federated.split_learning import SplitLearning as SplitLearning
    from simdist.schedules.local.async_local_sgd import AsyncLocalSGD as AsyncLocalSGD
    from simdist.schedules.local.async_nesterov import DelayedNesterov as DelayedNesterov
    from simdist.schedules.local.base import LocalProgram as LocalProgram
    from simdist.schedules.local.base import LocalSchedule as LocalSchedule
    from simdist.schedules.local.des_loc import DesLoc as DesLoc
    from simdist.schedules.local.diloco import DiLoCo as DiLoCo
    from simdist.schedules.local.dipaco import DiPaCo as DiPaCo
    from simdist.schedules.local.local_sgd import LocalSGD as LocalSGD
    from simdist.schedules.local.lookahead import Lookahead as Lookahead
    from simdist.schedules.local.membership import Membership as Membership
    from simdist.schedules.local.mt_dao import MTDAO as MTDAO
    from simdist.schedules.local.muloco import MuLoCo as MuLoCo
    from simdist.schedules.local.qsr import QSR as QSR
    from simdist.schedules.local.savic import SAVIC as SAVIC
    from simdist.schedules.local.slowmo import SlowMo as SlowMo
    from simdist.schedules.local.sparseloco import SparseLoCo as SparseLoCo
    from simdist.schedules.local.sparta import SPARTA as SPARTA
    from simdist.schedules.local.streaming_diloco import StreamingDiLoCo as StreamingDiLoCo
    from simdist.schedules.pipeline.async_mesh import AsyncMesh as AsyncMesh
    from simdist.schedules.pipeline.asynchronous import AsyncPipeline as AsyncPipeline
    from simdist.schedules.pipeline.boundary_attacks import AttackKind as AttackKind
    from simdist.schedules.pipeline.boundary_attacks import BoundaryAttack as BoundaryAttack
    from simdist.schedules.pipeline.sentinel import Sentinel as Sentinel
    from simdist.schedules.pipeline.subspace import Subspace as Subspace
    from simdist.schedules.pipeline.synchronous import Pipeline as Pipeline
    from simdist.schedules.pipeline.upm import UPM as UPM
    from simdist.schedules.robust.gradient_coding import GradientCoding as GradientCoding
    from simdist.schedules.robust.gradient_coding import SequentialCoding as SequentialCoding
    from simdist.schedules.robust.monna import MoNNA as MoNNA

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
    "schedules",
]

_METHODS = {
    "adadagrad": "simdist.schedules.adadagrad:AdAdaGrad",
    "async_server": "simdist.schedules.async_server:AsyncServer",
    "dadao": "simdist.schedules.decentralized.dadao:DADAO",
    "gossip": "simdist.schedules.decentralized.gossip:Gossip",
    "dfedsam": "simdist.schedules.decentralized.dfedsam:DFedSAM",
    "modest": "simdist.schedules.decentralized.modest:MoDeST",
    "noloco": "simdist.schedules.decentralized.noloco:NoLoCo",
    "single_merge": "simdist.schedules.decentralized.single_merge:SingleMerge",
    "every_step": "simdist.schedules.every_step:EveryStep",
    "delta_sgd": "simdist.schedules.federated.delta_sgd:DeltaSGD",
    "fedavg": "simdist.schedules.federated.fedavg:FedAvg",
    "fedprox": "simdist.schedules.federated.fedprox:FedProx",
    "fedspeed": "simdist.schedules.federated.fedspeed:FedSpeed",
    "fedsvd": "simdist.schedules.federated.fedsvd:FedSVD",
    "fedzip": "simdist.schedules.federated.fedzip:FedZip",
    "scaffold": "simdist.schedules.federated.scaffold:Scaffold",
    "split_learning": "simdist.schedules.federated.split_learning:SplitLearning",
    "async_local_sgd": "simdist.schedules.local.async_local_sgd:AsyncLocalSGD",
    "des_loc": "simdist.schedules.local.des_loc:DesLoc",
    "diloco": "simdist.schedules.local.diloco:DiLoCo",
    "dipaco": "simdist.schedules.local.dipaco:DiPaCo",
    "local_sgd": "simdist.schedules.local.local_sgd:LocalSGD",
    "lookahead": "simdist.schedules.local.lookahead:Lookahead",
    "mt_dao": "simdist.schedules.local.mt_dao:MTDAO",
    "muloco": "simdist.schedules.local.muloco:MuLoCo",
    "qsr": "simdist.schedules.local.qsr:QSR",
    "savic": "simdist.schedules.local.savic:SAVIC",
    "slowmo": "simdist.schedules.local.slowmo:SlowMo",
    "sparseloco": "simdist.schedules.local.sparseloco:SparseLoCo",
    "sparta": "simdist.schedules.local.sparta:SPARTA",
    "streaming_diloco": "simdist.schedules.local.streaming_diloco:StreamingDiLoCo",
    "async_pipeline": "simdist.schedules.pipeline.asynchronous:AsyncPipeline",
    "async_mesh": "simdist.schedules.pipeline.async_mesh:AsyncMesh",
    "pipeline": "simdist.schedules.pipeline.synchronous:Pipeline",
    "sentinel": "simdist.schedules.pipeline.sentinel:Sentinel",
    "subspace": "simdist.schedules.pipeline.subspace:Subspace",
    "upm": "simdist.schedules.pipeline.upm:UPM",
    "gradient_coding": "simdist.schedules.robust.gradient_coding:GradientCoding",
    "monna": "simdist.schedules.robust.monna:MoNNA",
}
_OTHER_EXPORTS = (
    "simdist.schedules.federated.base:ClientResult",
    "simdist.schedules.federated.base:ClientState",
    "simdist.schedules.federated.base:FederatedProgram",
    "simdist.schedules.federated.base:FederatedSchedule",
    "simdist.schedules.federated.examples:ClientExamples",
    "simdist.schedules.federated.sampling:ClientPool",
    "simdist.schedules.local.async_nesterov:DelayedNesterov",
    "simdist.schedules.local.base:LocalProgram",
    "simdist.schedules.local.base:LocalSchedule",
    "simdist.schedules.local.membership:Membership",
    "simdist.schedules.pipeline.boundary_attacks:AttackKind",
    "simdist.schedules.pipeline.boundary_attacks:BoundaryAttack",
    "simdist.schedules.robust.gradient_coding:SequentialCoding",
)

schedules.declare_lazily(_METHODS)
export_lazily(__name__, [*_METHODS.values(), *_OTHER_EXPORTS])
