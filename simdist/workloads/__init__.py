"""Workloads: models with their data and loss, registered by name."""

from simdist.workloads.byte_gpt import ByteGPT
from simdist.workloads.decoder import Decoder
from simdist.workloads.digits import Digits
from simdist.workloads.lora import LoRA
from simdist.workloads.partition import Partition
from simdist.workloads.synthetic_regression import Teacher
from simdist.workloads.transformers import Transformers
from simdist.workloads.user_module import ModuleWorkload
from simdist.workloads.workload import ParamSpec, Role, Task, Unit, Workload, workloads

__all__ = [
    "ByteGPT",
    "Decoder",
    "Digits",
    "LoRA",
    "ModuleWorkload",
    "ParamSpec",
    "Partition",
    "Role",
    "Task",
    "Teacher",
    "Transformers",
    "Unit",
    "Workload",
    "workloads",
]
