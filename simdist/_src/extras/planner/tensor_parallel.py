"""The model and the checks of a plan with ``mesh.tensor``."""

from __future__ import annotations

from collections.abc import Iterator

from simdist._src.base.errors import InputError
from simdist._src.base.machine.limits import PLANNED_TENSOR_PASS_LIMIT
from simdist._src.extras.planner.step_range import spans_servers
from simdist._src.extras.planner.tensor_parallel_decoder import TensorParallelDecoder
from simdist._src.models.decoder import Decoder
from simdist._src.models.equivalent_decoder import LLAMA_LIKE_TYPES, find_attention_window, find_equivalent_decoder
from simdist._src.models.transformers import Transformers
from simdist._src.models.workload import Task
from simdist._src.runs.scenario import Scenario, torch_dtype


def build_tensor_parallel_task(scenario: Scenario) -> TensorParallelDecoder:
    """Return the part of the model that one worker of a tensor-parallel group holds.

    Raises:
        InputError: if the model does not support tensor parallelism.
    """
    mesh, workload = scenario.mesh, scenario.workload
    if isinstance(workload, Transformers):
        if workload.lora is not None:
            raise InputError(
                f"mesh.tensor: got {mesh.tensor} with workload.lora, whose adapters have no tensor-parallel layout; "
                "expected 1, or workload.lora=null"
            )
        workload = find_equivalent_decoder(workload) or workload
    # A subclass that builds another task may have other layers.
    if not isinstance(workload, Decoder) or type(workload).build is not Decoder.build:
        raise InputError(
            f"mesh.tensor: got {mesh.tensor} with workload {workload.name!r}, which has no tensor-parallel layout; "
            f"expected 1, a Hugging Face model of type {' or '.join(LLAMA_LIKE_TYPES)}, or a preset with your model's "
            "sizes: llama3-8b with --set for workload.width, depth, heads, kv_heads, head_dim, hidden, vocabulary and "
            "tied. `simdist launch` runs any script that uses DTensor"
        )
    loss_dtype = scenario.precision.output_dtype or ("float64" if scenario.computes_in == "float64" else "float32")
    return TensorParallelDecoder(
        workload,
        mesh.tensor,
        mesh.sequence_parallel,
        scenario.torch_dtype,
        None if loss_dtype == "unchanged" else torch_dtype(loss_dtype),
        find_attention_window(scenario.workload) if isinstance(scenario.workload, Transformers) else None,
        mesh.experts,
    )


def check_tensor_passes(scenario: Scenario, task: Task) -> None:
    """Raise InputError if workers outside lockstep would pass through too many tensor-parallel blocks."""
    if task.tensor_split is not None and not scenario.lockstep:
        passes = scenario.workers * scenario.steps * scenario.accumulate * (len(task.units) - 1)
        PLANNED_TENSOR_PASS_LIMIT.check(passes // scenario.mesh.stages, "mesh, accumulate")


def list_tensor_parallel_notes(scenario: Scenario) -> Iterator[str]:
    """Yield the caveats of a plan with tensor parallelism."""
    size = scenario.mesh.tensor
    if spans_servers(scenario):
        yield (
            f"mesh.tensor: {size} workers span several servers; published steps of that kind were often several times "
            "slower than planned"
        )
    if isinstance(scenario.workload, Transformers):
        yield "mesh.tensor: the model is planned as the workload 'decoder' of the same sizes, with its parameter names"
    if (
        scenario.mesh.replicas > 1
        and not scenario.schedule.differs
        and scenario.optimizer.unwrap().tensor_form == "factors"
    ):
        yield (
            "mesh.tensor: replicas exchange each low-rank factor once; microsoft/dion repeats one factor on every "
            "shard and the other on every tensor-parallel worker"
        )
    for axis in ("replicas", "shards"):
        method = getattr(scenario.compression, axis)
        if method is not None and (axis == "shards" or not method.spans_shards):
            yield f"compression.{axis}: each of the {size} tensor-parallel workers treats its slices as whole matrices"
