"""Whether the model of a communication library belongs to the simulated device."""

from __future__ import annotations

from typing import get_args

from simdist.communication.algorithms.base import Collectives
from simdist.communication.algorithms.nccl import Nccl
from simdist.communication.algorithms.nccl_model import Gpu


def describe_other_device(collectives: Collectives, gpu: str) -> str:
    """Return why jobs on ``gpu`` do not have these collectives, or an empty string if they can."""
    names_gpu = isinstance(collectives, Nccl) and "gpu" in collectives.model_fields_set
    if names_gpu and gpu in get_args(Gpu) and gpu != (named := dict(collectives)["gpu"]):
        return f"describes servers of {named}, whose links the {gpu} then gets; calibrate on those of {gpu} instead"
    return ""
