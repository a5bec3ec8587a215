"""The description of single operator calls as :class:`~simdist._src.base.compute_types.PassOperators`."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from simdist._src.base.compute_types import ATTENTION_BACKWARD, ELEMENTWISE_BACKWARD, PassOperators, count_attended_keys
from simdist._src.models.flops.attention import ATTENTION_FORMULAS, RECOMPUTE_FORMULAS
from simdist._src.models.flops.stand_ins import ATTENTION_GRADIENT_STAND_IN, ATTENTION_STAND_IN
from simdist._src.worker.counting.operation import Operation, get_formula_name
from simdist._src.worker.program.state_serialization import iter_tensors


def computes_gradient() -> bool:
    """Return whether a backward pass is running, other than a forward pass that it repeats."""
    return not torch.is_grad_enabled() and torch._C._current_autograd_node() is not None


def describe_call(func: Any, op: Operation, flops: float, backward: bool = False) -> PassOperators:
    """Describe a call of an operator that has FLOPs.

    Args:
        backward: Whether the call computes a gradient.
    """
    name = get_formula_name(func)
    arguments = op.arguments
    if name in (ATTENTION_STAND_IN, ATTENTION_GRADIENT_STAND_IN):
        query, key, value = arguments["inputs"][:3]
        describe = describe_attention if name == ATTENTION_STAND_IN else _describe_attention_gradient
        call = describe(query, key, value, flops, arguments.get("executed_share", 1.0))
        return call._replace(tuned_attention=call.attention_executed) if arguments.get("tuned") else call
    if name in ATTENTION_FORMULAS and "value" in arguments:
        query = arguments["query"]
        key = arguments["key"]
        share = find_causal_share(query, key) if arguments.get("is_causal") else 1.0
        describe = _describe_attention_gradient if name in RECOMPUTE_FORMULAS else describe_attention
        return describe(query, key, arguments["value"], flops, share)
    return _describe_product(name, op, backward)


def describe_attention(query: Tensor, key: Tensor, value: Tensor, flops: float, executed_share: float) -> PassOperators:
    """Describe the forward pass of fused attention, whose kernel executes a share of its ``flops``."""
    results = _count(query) / max(query.shape[-1], 1) * value.shape[-1]
    operands = _count(query) + _count(key) + _count(value) + results
    return PassOperators(flops, executed_share * flops, operands, results, 0.0, 1.0)


def _describe_attention_gradient(
    query: Tensor, key: Tensor, value: Tensor, flops: float, executed_share: float
) -> PassOperators:
    forward = describe_attention(query, key, value, flops / 2, executed_share)
    return forward.scale(2.0)._replace(attention_executed=ATTENTION_BACKWARD * forward.attention_executed)


def find_causal_share(query: Tensor, key: Tensor) -> float:
    """Return the share of the scores [..., queries, keys] in the blocks that a causal mask keeps."""
    if query.is_nested or query.ndim < 2 or query.shape[-2] != key.shape[-2] or not key.shape[-2]:
        return 1.0
    return count_attended_keys(key.shape[-2]) / key.shape[-2]


def list_factors(name: str, op: Operation) -> list[Tensor]:
    """Return the matrices that a call of the operator ``name`` multiplies."""
    # The first argument of addmm is only added to the result.
    factors = {key: x for key, x in op.arguments.items() if not (key == "self" and name.startswith(("add", "badd")))}
    return [x for x in iter_tensors(factors) if x.ndim > 1]


def _describe_product(name: str, op: Operation, backward: bool) -> PassOperators:
    """Describe a matmul, a convolution or another operator that is made of matmuls."""
    inputs = list_factors(name, op)
    results = sum(map(_count, iter_tensors(op.out)))
    operands = sum(map(_count, inputs)) + results
    weights = _count_weights(name, op.arguments)
    if not backward:
        return PassOperators(operands=operands, activations=results, weights=weights, calls=1.0)
    if "mat2" in op.arguments and inputs and _is_transposed(inputs[0]):  # the gradient of the right operand
        return PassOperators(operands=operands, weights=results if weights else 0.0, calls=1.0)
    gradient = _count(inputs[0]) if inputs else 0.0
    return PassOperators(operands=operands, activations=ELEMENTWISE_BACKWARD * gradient, weights=weights, calls=1.0)


def _count_weights(name: str, arguments: Any) -> float:
    """Return the elements of the operand that is usually a weight. A batched matmul has none."""
    weight = arguments.get("weight", None if name == "bmm" else arguments.get("mat2"))
    return _count(weight) if isinstance(weight, Tensor) else 0.0


def _is_transposed(x: Tensor) -> bool:
    return not (x.is_nested or x.is_sparse or x.is_sparse_csr) and x.stride(-2) < x.stride(-1)


def _count(x: Tensor) -> float:
    return float(x.numel())
