"""The model of a plan with ``mesh.experts``."""

from __future__ import annotations

from simdist._src.base.errors import InputError
from simdist._src.engines.dry_run import META
from simdist._src.models.decoder import Decoder, DecoderTask
from simdist._src.models.transformers import Transformers
from simdist._src.models.workload import Task
from simdist._src.runs.scenario import Scenario


def build_expert_parallel_task(scenario: Scenario) -> Task:
    """Return the part of the model that one worker of an expert-parallel group holds.

    Raises:
        InputError: if the model does not support expert parallelism.
    """
    workload = scenario.workload
    size = scenario.mesh.experts
    # A subclass that builds another task may have other layers.
    if isinstance(workload, Decoder) and type(workload).build is Decoder.build:
        return DecoderTask(workload, None, scenario.seed, scenario.torch_dtype, META, _experts=size)
    if isinstance(workload, Transformers) and type(workload).build is Transformers.build:
        return workload.trace_module(scenario.seed, scenario.torch_dtype, size)
    raise InputError(
        f"mesh.experts: got {size} with workload {workload.name!r}, which has no expert-parallel layout; expected 1, "
        "a Hugging Face mixture of experts, or a preset such as qwen3-30b-a3b with your model's sizes. `simdist "
        "launch` runs any script that routes its own tokens"
    )
