"""FLOP formulas for dense and sparse matmuls, and for operators that contain one.

Multiplying an ``m x k`` matrix by a ``k x n`` matrix takes ``m n k`` multiply-adds. Bias additions and other
elementwise work are not counted. For a sparse matrix, only the stored elements count.
"""

from __future__ import annotations

from functools import partial

import torch
from torch import Tensor

from simdist._src.worker.counting.operation import Formula, Operation, first_output, multiply_adds, shape_numel


def _stored_elements(x: Tensor) -> int:
    """Return the number of stored elements of a dense or sparse tensor."""
    if x.layout is torch.strided:
        return x.numel()
    if x.layout in (torch.sparse_bsr, torch.sparse_bsc):
        return x.values().numel()
    return x._nnz()


def _product(op: Operation, left: str, right: str) -> float:
    """Return the FLOPs of ``left @ right``, where the operands may be batched or vectors."""
    a, b = op.arguments[left], op.arguments[right]
    if b.layout is not torch.strided:
        # Each stored element of b is multiplied once per row of a.
        return multiply_adds(_stored_elements(b) * a.shape[-2], a)
    columns = b.shape[-1] if b.ndim > 1 else 1
    return multiply_adds(_stored_elements(a) * columns, a)


def _matmul(op: Operation) -> float:
    """Return the FLOPs of a ``torch.matmul`` that is not decomposed, as for nested tensors and in inference mode."""
    a, b = op.arguments["self"], op.arguments["other"]
    pieces = zip(a.unbind(), b.unbind(), strict=True) if a.is_nested and b.is_nested else [(a, b)]
    return sum(multiply_adds(x.numel() * (y.shape[-1] if y.ndim > 1 else 1), x) for x, y in pieces)


def _matmul_backward(op: Operation) -> float:
    num_grads: int = sum(op.arguments["mask"])
    return num_grads * _matmul(op)


def _outer_backward(op: Operation) -> float:
    """Count ``mul`` as zero FLOPs, except in the backward pass of a dot or matrix-vector product.

    There, ``mul`` computes the outer product that would be a matmul if both operands were matrices.
    """
    node = torch._C._current_autograd_node()
    kind = "" if node is None else node.name().partition("Backward")[0]
    if kind in ("Dot", "Vdot") or (kind in ("Mv", "Addmv") and first_output(op.out).ndim == 2):
        return multiply_adds(first_output(op.out).numel(), first_output(op.out))
    return 0.0


def _outer(op: Operation) -> float:
    """Return the FLOPs of adding an outer product to a matrix: one multiply-add per matrix element."""
    return multiply_adds(op.arguments["vec1"].numel() * op.arguments["vec2"].numel(), op.arguments["vec1"])


def _grouped(op: Operation) -> float:
    """Return the FLOPs of a grouped matmul, as used by mixture-of-experts layers.

    The groups partition the rows, the columns or the contracted dimension, so the total equals one ungrouped matmul.
    """
    a, b, out = op.arguments["self"], op.arguments["mat2"], first_output(op.out)
    both_flat = a.ndim == b.ndim == 2
    return multiply_adds((shape_numel(out.shape[1:]) if both_flat else out.numel()) * a.shape[-1], a)


def _linear(op: Operation) -> float:
    """Return the FLOPs of a linear layer with a weight of shape (out, in)."""
    return multiply_adds(op.arguments["input"].numel() * op.arguments["weight"].shape[0], op.arguments["input"])


def _linear_backward(op: Operation) -> float:
    num_grads: int = sum(op.arguments["output_mask"][:2])
    return num_grads * multiply_adds(
        op.arguments["grad_output"].numel() * op.arguments["weight"].shape[1], op.arguments["weight"]
    )


def _linear_cross_entropy(op: Operation) -> float:
    """Return the FLOPs of torch 2.13's fused linear cross entropy, which computes logits and gradients in one call."""
    matmuls = 1 + bool(op.arguments.get("compute_input_grad")) + bool(op.arguments.get("compute_linear_weight_grad"))
    return matmuls * multiply_adds(
        op.arguments["input"].numel() * op.arguments["linear_weight"].shape[0], op.arguments["input"]
    )


def _trilinear(op: Operation) -> float:
    """Return the FLOPs of a trilinear contraction in PyTorch's order: the first two operands, then the third.

    ``F.bilinear`` with a weight of shape (out, in1, in2) takes ``out * in1 * in2 + out * in2`` multiply-adds per
    example.
    """
    given = op.arguments
    tensors = [given[f"i{i}"] for i in (1, 2, 3)]
    for i, x in enumerate(tensors):
        for dim in sorted(given[f"expand{i + 1}"]):
            x = x.unsqueeze(dim)
        tensors[i] = x
    one, two, three = (x.shape for x in tensors)
    both = [max(pair) for pair in zip(one, two, strict=True)]
    # Dimensions that the third operand lacks are summed in the first contraction.
    left = [1 if dim in given["sumdim"] and dim in given["expand3"] else n for dim, n in enumerate(both)]
    rest = [max(pair) for pair in zip(left, three, strict=True)]
    return multiply_adds(shape_numel(both) + shape_numel(rest), tensors[0])


def _distances(op: Operation) -> float:
    """Return the FLOPs of ``cdist`` as for the equivalent matmul: one multiply-add per pair of points and dimension."""
    a, b = op.arguments["x1"], op.arguments["x2"]
    stacks = shape_numel(torch.broadcast_shapes(a.shape[:-2], b.shape[:-2]))
    return multiply_adds(stacks * a.shape[-2] * b.shape[-2] * a.shape[-1], a)


def _pairwise_distances(op: Operation) -> float:
    """Return the FLOPs of ``pdist``, counting each pair of points once in the forward pass and twice in backward."""
    n, dims = op.arguments["self"].shape
    return multiply_adds(n * (n - 1) // 2 * dims * (2 if "grad" in op.arguments else 1), op.arguments["self"])


def _sampled(op: Operation) -> float:
    """Return the FLOPs of a matmul that is evaluated only at the stored positions of a sparse matrix."""
    return multiply_adds(_stored_elements(op.arguments["self"]) * op.arguments["mat1"].shape[-1], op.arguments["mat1"])


def _sparse_reduced_backward(op: Operation) -> float:
    num_grads: int = sum(op.arguments["output_mask"])
    columns = op.arguments["grad_out"].shape[-1]
    return num_grads * multiply_adds(_stored_elements(op.arguments["self"]) * columns, op.arguments["weight"])


def _weighted_bags(op: Operation) -> float:
    """Return the FLOPs of an embedding bag: one multiply-add per element with per-sample weights, otherwise zero."""
    if op.arguments.get("per_sample_weights") is None:
        return 0.0
    rows = op.arguments["weight"] if "weight" in op.arguments else op.arguments["grad"]
    return multiply_adds(op.arguments["indices"].numel() * rows.shape[-1], rows)


def _bag_weights_backward(op: Operation) -> float:
    """Return the FLOPs of the gradient of an embedding bag's per-sample weights: one inner product per weight."""
    return multiply_adds(op.arguments["indices"].numel() * op.arguments["weight"].shape[-1], op.arguments["weight"])


def _product_formula(left: str, right: str) -> Formula:
    return partial(_product, left=left, right=right)


MATMUL_FORMULAS: dict[str, Formula] = {
    **dict.fromkeys(("mm", "bmm", "_int_mm", "_scaled_mm", "_scaled_mm_v2"), _product_formula("self", "mat2")),
    **dict.fromkeys(("addmm", "_addmm_activation", "_sparse_addmm"), _product_formula("mat1", "mat2")),
    "baddbmm": _product_formula("batch1", "batch2"),
    "addbmm": _product_formula("batch1", "batch2"),
    "matmul": _matmul,
    "matmul_backward": _matmul_backward,
    "mul": _outer_backward,
    "mv": _product_formula("self", "vec"),
    "addmv": _product_formula("mat", "vec"),
    "dot": _product_formula("self", "tensor"),
    "vdot": _product_formula("self", "other"),
    "addr": _outer,
    "linear": _linear,
    "linear_backward": _linear_backward,
    "_mixed_dtypes_linear": _linear,
    **dict.fromkeys(("_grouped_mm", "_scaled_grouped_mm", "_scaled_grouped_mm_v2"), _grouped),
    "torch_nn::_linear_cross_entropy_batch_chunked": _linear_cross_entropy,
    "torch_nn::_linear_cross_entropy_batch_chunked_no_reduction": _linear_cross_entropy,
    "_trilinear": _trilinear,
    "_euclidean_dist": _distances,
    "_cdist_forward": _distances,
    "_cdist_backward": _distances,
    "_pdist_forward": _pairwise_distances,
    "_pdist_backward": _pairwise_distances,
    "sparse_sampled_addmm": _sampled,
    "_sparse_mm_reduce_impl": _product_formula("self", "other"),
    "_sparse_mm_reduce_impl_backward": _sparse_reduced_backward,
    **dict.fromkeys(
        (
            "_embedding_bag",
            "_embedding_bag_forward_only",
            "_embedding_bag_backward",
            "_embedding_bag_dense_backward",
            "_embedding_bag_sparse_backward",
        ),
        _weighted_bags,
    ),
    "_embedding_bag_per_sample_weights_backward": _bag_weights_backward,
}
