"""Workloads: models with their data and loss, registered by name."""

from simdist._src.models.partition import Partition
from simdist._src.models.workload import ParamSpec, Role, Task, Unit, Workload, workloads

__all__ = ["ParamSpec", "Partition", "Role", "Task", "Unit", "Workload", "workloads"]

#: The import path of each built-in entry, by its name in a scenario.
BUILT_IN = {
    "byte_gpt": "simdist._src.models.byte_gpt:ByteGPT",
    "decoder": "simdist._src.models.decoder:Decoder",
    "digits": "simdist._src.models.digits:Digits",
    "teacher": "simdist._src.models.synthetic_regression:Teacher",
    "transformers": "simdist._src.models.transformers:Transformers",
    "module": "simdist._src.models.user_module:ModuleWorkload",
}

workloads.declare_lazily(BUILT_IN)
