"""FLOPs of products of matrices and vectors, sparse ones and those hidden in other operations.

A product of an ``m x k`` with a ``k x n`` matrix is ``m n k`` multiply-adds; what is added to it or done to its numbers
one by one is not counted. Of a sparse matrix only the stored numbers count.
"""

from __future__ import annotations

from functools import partial

import torch
from torch import Tensor

from simdist.workloads.flops.operation import Formula, Operation, first, multiply_adds, size


def _stored(x: Tensor) -> int:
    """Return how many numbers of a tensor take part in a product."""
    if x.layout is torch.strided:
        return x.numel()
    if x.layout in (torch.sparse_bsr, torch.sparse_bsc):
        return x.values().numel()
    return x._nnz()


def _product(op: Operation, left: str, right: str) -> float:
    """``a @ b``, where ``a`` may be a stack, and either may be a vector."""
    a, b = op.given[left], op.given[right]
    if b.layout is not torch.strided:
        # every stored number of the right-hand side meets a row of the left
        return multiply_adds(_stored(b) * a.shape[-2], a)
    columns = b.shape[-1] if b.ndim > 1 else 1
    return multiply_adds(_stored(a) * columns, a)


def _matmul(op: Operation) -> float:
    """``torch.matmul`` where it is one operation: of nested tensors, piece by piece, and in inference mode."""
    a, b = op.given["self"], op.given["other"]
    pieces = zip(a.unbind(), b.unbind(), strict=True) if a.is_nested and b.is_nested else [(a, b)]
    return sum(multiply_adds(x.numel() * (y.shape[-1] if y.ndim > 1 else 1), x) for x, y in pieces)


def _matmul_backward(op: Operation) -> float:
    wanted: int = sum(op.given["mask"])
    return wanted * _matmul(op)


def _outer_backward(op: Operation) -> float:
    """``x * y``, which is no matrix work unless it is what the backward pass of a product with a vector makes of it.

    There it is the outer product that, for matrices, is a product as well.
    """
    node = torch._C._current_autograd_node()
    kind = "" if node is None else node.name().partition("Backward")[0]
    if kind in ("Dot", "Vdot") or (kind in ("Mv", "Addmv") and first(op.out).ndim == 2):
        return multiply_adds(first(op.out).numel(), first(op.out))
    return 0.0


def _summed_stack(op: Operation) -> float:
    """``sum_i a_i b_i``: addbmm."""
    return multiply_adds(op.given["batch1"].numel() * op.given["batch2"].shape[-1], op.given["batch1"])


def _outer(op: Operation) -> float:
    """``x + a b^T``: a multiply-add for each number of the matrix."""
    return multiply_adds(op.given["vec1"].numel() * op.given["vec2"].numel(), op.given["vec1"])


def _grouped(op: Operation) -> float:
    """Products of groups of rows, of columns, or of parts of the contracted dimension, as experts have them.

    Every row belongs to one group, so that experts cost as one matrix does for all rows.
    """
    a, b, out = op.given["self"], op.given["mat2"], first(op.out)
    both_flat = a.ndim == b.ndim == 2
    return multiply_adds((size(out.shape[1:]) if both_flat else out.numel()) * a.shape[-1], a)


def _linear(op: Operation) -> float:
    """``x W^T``, W of shape (out, in)."""
    return multiply_adds(op.given["input"].numel() * op.given["weight"].shape[0], op.given["input"])


def _linear_backward(op: Operation) -> float:
    wanted: int = sum(op.given["output_mask"][:2])
    return wanted * multiply_adds(op.given["grad_output"].numel() * op.given["weight"].shape[1], op.given["weight"])


def _linear_cross_entropy(op: Operation) -> float:
    """Logits, and the gradients that torch's fused head makes in the same pass (torch 2.13)."""
    products = 1 + bool(op.given.get("compute_input_grad")) + bool(op.given.get("compute_linear_weight_grad"))
    return products * multiply_adds(op.given["input"].numel() * op.given["linear_weight"].shape[0], op.given["input"])


def _trilinear(op: Operation) -> float:
    """``sum i1 i2 i3`` over some dimensions, as torch does it: the first two are multiplied and summed, then the third.

    ``F.bilinear`` of N examples, in1 and in2 inputs: ``N out in1 in2`` multiply-adds and ``N out in2``.
    """
    given = op.given
    tensors = [given[f"i{i}"] for i in (1, 2, 3)]
    for i, x in enumerate(tensors):
        for dim in sorted(given[f"expand{i + 1}"]):
            x = x.unsqueeze(dim)
        tensors[i] = x
    one, two, three = (x.shape for x in tensors)
    both = [max(pair) for pair in zip(one, two, strict=True)]
    # a dimension that the third does not have is summed at once
    left = [1 if dim in given["sumdim"] and dim in given["expand3"] else n for dim, n in enumerate(both)]
    rest = [max(pair) for pair in zip(left, three, strict=True)]
    return multiply_adds(size(both) + size(rest), tensors[0])


def _distances(op: Operation) -> float:
    """Distances of P from R points in D dimensions: ``P R D`` multiply-adds, as of the product that gives the same."""
    a, b = op.given["x1"], op.given["x2"]
    return multiply_adds(_pairs(a, b) * a.shape[-1], a)


def _pairs(a: Tensor, b: Tensor) -> int:
    stacks = size(torch.broadcast_shapes(a.shape[:-2], b.shape[:-2]))
    return stacks * a.shape[-2] * b.shape[-2]


def _own_distances(op: Operation) -> float:
    """Distances of N points from each other, every pair once; backward every number belongs to both ends."""
    n, dims = op.given["self"].shape
    return multiply_adds(n * (n - 1) // 2 * dims * (2 if "grad" in op.given else 1), op.given["self"])


def _sampled(op: Operation) -> float:
    """The entries of a product where a sparse matrix has some."""
    return multiply_adds(_stored(op.given["self"]) * op.given["mat1"].shape[-1], op.given["mat1"])


def _sparse_reduced(op: Operation) -> float:
    return multiply_adds(_stored(op.given["self"]) * op.given["other"].shape[-1], op.given["other"])


def _sparse_reduced_backward(op: Operation) -> float:
    wanted: int = sum(op.given["output_mask"])
    columns = op.given["grad_out"].shape[-1]
    return wanted * multiply_adds(_stored(op.given["self"]) * columns, op.given["weight"])


def _weighted_bags(op: Operation) -> float:
    """Sums of rows: with weights a multiply-add per number, without them no product."""
    if op.given.get("per_sample_weights") is None:
        return 0.0
    rows = op.given["weight"] if "weight" in op.given else op.given["grad"]
    return multiply_adds(op.given["indices"].numel() * rows.shape[-1], rows)


def _bag_weights_backward(op: Operation) -> float:
    """An inner product of a row and a gradient for each weight."""
    return multiply_adds(op.given["indices"].numel() * op.given["weight"].shape[-1], op.given["weight"])


def _of(left: str, right: str) -> Formula:
    return partial(_product, left=left, right=right)


PRODUCTS: dict[str, Formula] = {
    **dict.fromkeys(("mm", "bmm", "_int_mm", "_scaled_mm", "_scaled_mm_v2"), _of("self", "mat2")),
    **dict.fromkeys(("addmm", "_addmm_activation", "_sparse_addmm"), _of("mat1", "mat2")),
    "baddbmm": _of("batch1", "batch2"),
    "addbmm": _summed_stack,
    "matmul": _matmul,
    "matmul_backward": _matmul_backward,
    "mul": _outer_backward,
    "mv": _of("self", "vec"),
    "addmv": _of("mat", "vec"),
    "dot": _of("self", "tensor"),
    "vdot": _of("self", "other"),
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
    "_pdist_forward": _own_distances,
    "_pdist_backward": _own_distances,
    "sparse_sampled_addmm": _sampled,
    "_sparse_mm_reduce_impl": _sparse_reduced,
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
