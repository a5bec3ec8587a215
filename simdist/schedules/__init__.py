"""Synchronization schedules, which decide when workers communicate.

To add a built-in schedule, create a module in this package and import it below.
"""

from simdist.optimizers.learning_rate import LearningRate
from simdist.parallelism.input_perturbation import InputPerturbation
from simdist.parallelism.job import Job
from simdist.parallelism.local_step import GradientTransform, charge_elementwise, compute_norm
from simdist.parallelism.outer_optimizer import Outer, OuterLoopState
from simdist.parallelism.replica import Replica
from simdist.program.program import Program, Report
from simdist.schedules.adadagrad import AdAdaGrad
from simdist.schedules.async_server import AsyncServer
from simdist.schedules.decentralized.dadao import DADAO
from simdist.schedules.decentralized.dfedsam import DFedSAM
from simdist.schedules.decentralized.gossip import Gossip
from simdist.schedules.decentralized.modest import MoDeST
from simdist.schedules.decentralized.noloco import NoLoCo
from simdist.schedules.decentralized.single_merge import SingleMerge
from simdist.schedules.every_step import EveryStep
from simdist.schedules.federated.base import ClientResult, ClientState, FederatedProgram, FederatedSchedule
from simdist.schedules.federated.delta_sgd import DeltaSGD
from simdist.schedules.federated.examples import ClientExamples
from simdist.schedules.federated.fedavg import FedAvg
from simdist.schedules.federated.fedprox import FedProx
from simdist.schedules.federated.fedspeed import FedSpeed
from simdist.schedules.federated.fedsvd import FedSVD
from simdist.schedules.federated.fedzip import FedZip
from simdist.schedules.federated.sampling import ClientPool
from simdist.schedules.federated.scaffold import Scaffold
from simdist.schedules.federated.split_learning import SplitLearning
from simdist.schedules.local.async_local_sgd import AsyncLocalSGD
from simdist.schedules.local.async_nesterov import DelayedNesterov
from simdist.schedules.local.base import LocalProgram, LocalSchedule
from simdist.schedules.local.des_loc import DesLoc
from simdist.schedules.local.diloco import DiLoCo
from simdist.schedules.local.dipaco import DiPaCo
from simdist.schedules.local.local_sgd import LocalSGD
from simdist.schedules.local.lookahead import Lookahead
from simdist.schedules.local.membership import Membership
from simdist.schedules.local.mt_dao import MTDAO
from simdist.schedules.local.muloco import MuLoCo
from simdist.schedules.local.qsr import QSR
from simdist.schedules.local.savic import SAVIC
from simdist.schedules.local.slowmo import SlowMo
from simdist.schedules.local.sparseloco import SparseLoCo
from simdist.schedules.local.sparta import SPARTA
from simdist.schedules.local.streaming_diloco import StreamingDiLoCo
from simdist.schedules.pipeline.async_mesh import AsyncMesh
from simdist.schedules.pipeline.asynchronous import AsyncPipeline
from simdist.schedules.pipeline.boundary_attacks import AttackKind, BoundaryAttack
from simdist.schedules.pipeline.sentinel import Sentinel
from simdist.schedules.pipeline.subspace import Subspace
from simdist.schedules.pipeline.synchronous import Pipeline
from simdist.schedules.pipeline.upm import UPM
from simdist.schedules.robust.gradient_coding import GradientCoding, SequentialCoding
from simdist.schedules.robust.monna import MoNNA
from simdist.schedules.schedule import Conflicts, Schedule, schedules

__all__ = [
    "DADAO",
    "MTDAO",
    "QSR",
    "SAVIC",
    "SPARTA",
    "UPM",
    "AdAdaGrad",
    "AsyncLocalSGD",
    "AsyncMesh",
    "AsyncPipeline",
    "AsyncServer",
    "AttackKind",
    "BoundaryAttack",
    "ClientExamples",
    "ClientPool",
    "ClientResult",
    "ClientState",
    "Conflicts",
    "DFedSAM",
    "DelayedNesterov",
    "DeltaSGD",
    "DesLoc",
    "DiLoCo",
    "DiPaCo",
    "EveryStep",
    "FedAvg",
    "FedProx",
    "FedSVD",
    "FedSpeed",
    "FedZip",
    "FederatedProgram",
    "FederatedSchedule",
    "Gossip",
    "GradientCoding",
    "GradientTransform",
    "InputPerturbation",
    "Job",
    "LearningRate",
    "LocalProgram",
    "LocalSGD",
    "LocalSchedule",
    "Lookahead",
    "Membership",
    "MoDeST",
    "MoNNA",
    "MuLoCo",
    "NoLoCo",
    "Outer",
    "OuterLoopState",
    "Pipeline",
    "Program",
    "Replica",
    "Report",
    "Scaffold",
    "Schedule",
    "Sentinel",
    "SequentialCoding",
    "SingleMerge",
    "SlowMo",
    "SparseLoCo",
    "SplitLearning",
    "StreamingDiLoCo",
    "Subspace",
    "charge_elementwise",
    "compute_norm",
    "schedules",
]
