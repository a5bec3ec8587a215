"""Workloads: models with their data and loss."""

from typing import TYPE_CHECKING

from simdist._src.base.settings.registry import export_lazily
from simdist._src.models import BUILT_IN, ParamSpec, Partition, Role, Task, Unit, Workload

if TYPE_CHECKING:
    from simdist._src.models.byte_gpt import ByteGPT as ByteGPT
    from simdist._src.models.decoder import Decoder as Decoder
    from simdist._src.models.digits import Digits as Digits
    from simdist._src.models.lora import LoRA as LoRA
    from simdist._src.models.synthetic_regression import Teacher as Teacher
    from simdist._src.models.transformers import Transformers as Transformers
    from simdist._src.models.user_module import ModuleWorkload as ModuleWorkload

__all__ = ["ParamSpec", "Partition", "Role", "Task", "Unit", "Workload"]

_OTHER_EXPORTS = ("simdist._src.models.lora:LoRA",)

export_lazily(__name__, [*BUILT_IN.values(), *_OTHER_EXPORTS])
