"""Synchronization schedules, which decide when workers communicate.

To add one, create a module in this package and list it below. It is imported when it is first used.
"""

from simdist._src.training.optimizers.learning_rate import LearningRate
from simdist._src.training.parallelism.input_perturbation import InputPerturbation
from simdist._src.training.parallelism.job import Job
from simdist._src.training.parallelism.local_step import GradientTransform, charge_elementwise, compute_norm
from simdist._src.training.parallelism.outer_optimizer import Outer, OuterLoopState
from simdist._src.training.parallelism.pipeline.passes import PartialPasses
from simdist._src.training.parallelism.replica import Replica
from simdist._src.training.parallelism.worker_state import WorkerState
from simdist._src.training.schedules.schedule import Conflicts, Schedule, schedules
from simdist._src.worker.program.program import Program, Report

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

#: The import path of each built-in entry, by its name in a scenario.
BUILT_IN = {
    "adadagrad": "simdist._src.extras.catalog.schedules.adadagrad:AdAdaGrad",
    "async_server": "simdist._src.extras.catalog.schedules.async_server:AsyncServer",
    "dadao": "simdist._src.extras.catalog.schedules.decentralized.dadao:DADAO",
    "gossip": "simdist._src.extras.catalog.schedules.decentralized.gossip:Gossip",
    "dfedsam": "simdist._src.extras.catalog.schedules.decentralized.dfedsam:DFedSAM",
    "modest": "simdist._src.extras.catalog.schedules.decentralized.modest:MoDeST",
    "noloco": "simdist._src.extras.catalog.schedules.decentralized.noloco:NoLoCo",
    "single_merge": "simdist._src.extras.catalog.schedules.decentralized.single_merge:SingleMerge",
    "every_step": "simdist._src.training.schedules.every_step:EveryStep",
    "delta_sgd": "simdist._src.extras.catalog.schedules.federated.delta_sgd:DeltaSGD",
    "fedavg": "simdist._src.extras.catalog.schedules.federated.fedavg:FedAvg",
    "fedprox": "simdist._src.extras.catalog.schedules.federated.fedprox:FedProx",
    "fedspeed": "simdist._src.extras.catalog.schedules.federated.fedspeed:FedSpeed",
    "fedsvd": "simdist._src.extras.catalog.schedules.federated.fedsvd:FedSVD",
    "fedzip": "simdist._src.extras.catalog.schedules.federated.fedzip:FedZip",
    "scaffold": "simdist._src.extras.catalog.schedules.federated.scaffold:Scaffold",
    "split_learning": "simdist._src.extras.catalog.schedules.federated.split_learning:SplitLearning",
    "async_local_sgd": "simdist._src.extras.catalog.schedules.local.async_local_sgd:AsyncLocalSGD",
    "des_loc": "simdist._src.extras.catalog.schedules.local.des_loc:DesLoc",
    "diloco": "simdist._src.training.schedules.local.diloco:DiLoCo",
    "dipaco": "simdist._src.extras.catalog.schedules.local.dipaco:DiPaCo",
    "local_sgd": "simdist._src.training.schedules.local.local_sgd:LocalSGD",
    "lookahead": "simdist._src.extras.catalog.schedules.local.lookahead:Lookahead",
    "mt_dao": "simdist._src.extras.catalog.schedules.local.mt_dao:MTDAO",
    "muloco": "simdist._src.training.schedules.local.muloco:MuLoCo",
    "qsr": "simdist._src.extras.catalog.schedules.local.qsr:QSR",
    "savic": "simdist._src.extras.catalog.schedules.local.savic:SAVIC",
    "slowmo": "simdist._src.extras.catalog.schedules.local.slowmo:SlowMo",
    "sparseloco": "simdist._src.extras.catalog.schedules.local.sparseloco:SparseLoCo",
    "sparta": "simdist._src.extras.catalog.schedules.local.sparta:SPARTA",
    "streaming_diloco": "simdist._src.training.schedules.local.streaming_diloco:StreamingDiLoCo",
    "async_pipeline": "simdist._src.extras.catalog.schedules.pipeline.asynchronous:AsyncPipeline",
    "async_mesh": "simdist._src.extras.catalog.schedules.pipeline.async_mesh:AsyncMesh",
    "pipeline": "simdist._src.training.schedules.pipeline.synchronous:Pipeline",
    "sentinel": "simdist._src.extras.catalog.schedules.pipeline.sentinel:Sentinel",
    "subspace": "simdist._src.extras.catalog.schedules.pipeline.subspace:Subspace",
    "upm": "simdist._src.extras.catalog.schedules.pipeline.upm:UPM",
    "gradient_coding": "simdist._src.extras.catalog.schedules.robust.gradient_coding:GradientCoding",
    "monna": "simdist._src.extras.catalog.schedules.robust.monna:MoNNA",
}

schedules.declare_lazily(BUILT_IN)
