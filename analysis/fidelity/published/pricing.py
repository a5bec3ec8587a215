"""Estimate kernel times with the same formulas and rates that simdist uses for a step."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch

from simdist._src.base.compute_types import to_matmul_dtype
from simdist._src.clock.communication.descriptors import ComputeOp
from simdist._src.clock.timing.compute.roofline import ComputeModel
from simdist._src.clock.timing.compute.settings import ComputeSettings
from simdist._src.engines.codec_costs import coding_op
from simdist._src.extras.planner.core import plan
from simdist._src.extras.planner.model_scenarios import build_plan_scenarios
from simdist._src.worker.codecs import Messages, VariableLengthCodec, codec_named, decoding, encoding, payload_bytes
from simdist._src.worker.counting.counter import WorkCounter
from simdist._src.worker.linalg import costs


def model(compute: ComputeSettings) -> ComputeModel:
    """Return the compute model of one worker at nominal speed."""
    return ComputeModel(
        compute.flops_per_second,
        (1.0,),
        compute.memory_bytes_per_second,
        rates=compute.rates,
        launch_seconds=compute.launch_seconds,
        eager=compute.sheet.eager,
    )


def codec_seconds(codec: str, numbers: int, dtype: torch.dtype, compute: ComputeSettings) -> tuple[float, float]:
    """Return the estimated seconds to encode and to decode one message."""
    chosen, x = codec_named(codec), torch.empty(numbers, dtype=dtype, device="meta")
    if isinstance(chosen, VariableLengthCodec) and chosen.expected_ratio is None:
        chosen = chosen.model_copy(update={"expected_ratio": 20})  # The payload is a small part of the memory traffic.
    payload = payload_bytes(chosen.to_wire(x, lambda shape: torch.empty(shape, device="meta")))
    message, found = Messages(numbers, dtype, payload), []
    for way, cost in (("encode", encoding(chosen, message)), ("decode", decoding(chosen, message))):
        op = coding_op(cost, way, "", chosen.label)
        found.append(0.0 if op is None else model(compute).roofline(op))
    return found[0], found[1]


def top_k_seconds(numbers: int, dtype: torch.dtype, compute: ComputeSettings) -> float:
    """Return the estimated seconds of ``x.abs().topk(1)`` in ``dtype``. The codec would upcast a 16-bit message."""
    x = torch.empty(numbers, dtype=dtype, device="meta")
    counter = WorkCounter([x])
    with counter.watch():
        x.abs().topk(1)
    work = counter.elementwise_work
    return model(compute).roofline(
        ComputeOp(work.flops, work.memory_bytes, "encode", work=work.kind, kernels=work.kernels)
    )


def matrix_seconds(name: str, sizes: list[int], dtype: torch.dtype, compute: ComputeSettings) -> float:
    """Return the estimated seconds of the operation that ``simdist._src.worker.linalg.costs.<name>_cost`` describes."""
    cost: costs.Cost = getattr(costs, f"{name}_cost")(*sizes)
    op = ComputeOp(
        cost.flops, cost.numbers * dtype.itemsize, "", "", name, cost.work, to_matmul_dtype(dtype), cost.kernels
    )
    return model(compute).roofline(op)


def compression_seconds(method: Mapping[str, Any], replicas: int, device: str) -> float:
    """Return the compute time that compression adds to a planned step of the single-matrix model."""
    settings = {"mesh.replicas": replicas, "mesh.shards": 1, "compute.device": device, "overlap.policy": "none"}
    plans = build_plan_scenarios(
        f"{Path(__file__).with_name('matrix.py')}:Matrix",
        {**settings, "wire.params": "fp32", "precision.param_dtype": None, "compression.replicas": dict(method)},
        {"compute.codec": ["priced", "free"]},
    )
    priced, free = (plan(scenario).split["compute_seconds"] for scenario in plans.values())
    return priced - free
