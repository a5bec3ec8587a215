"""Workloads: models with their data and loss, registered by name."""

from typing import TYPE_CHECKING

from simdist.settings.registry import export_lazily
from simdist.workloads.partition import Partition
from simdist.workloads.workload import ParamSpec, Role, Task, Unit, Workload, workloads

if TYPE_CHECKING:
    from simdist.workloads.byte_gpt import ByteGPT as ByteGPT
    from simdist.workloads.decoder import Decoder as Decoder
    from simdist.workloads.digits import Digits as Digits
    from simdist.workloads.lora import LoRA as LoRA
    from simdist.workloads.synthetic_regression import Teacher as Teacher
    from simdist.workloads.transformers import Transformers as Transformers
    from simdist.workloads.user_module import ModuleWorkload as ModuleWorkload

__all__ = ["ParamSpec", "Partition", "Role", "Task", "Unit", "Workload", "workloads"]

_WORKLOADS = {
    "byte_gpt": "simdist.workloads.byte_gpt:ByteGPT",
    "decoder": "simdist.workloads.decoder:Decoder",
    "digits": "simdist.workloads.digits:Digits",
    "teacher": "simdist.workloads.synthetic_regression:Teacher",
    "transformers": "simdist.workloads.transformers:Transformers",
    "module": "simdist.workloads.user_module:ModuleWorkload",
}

workloads.declare_lazily(_WORKLOADS)
export_lazily(__name__, [*_WORKLOADS.values(), "simdist.workloads.lora:LoRA"])
