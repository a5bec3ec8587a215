"""The work of single operators in an update: matmuls, factorizations, selections and elementwise arithmetic.

Elementwise operators, including square roots and divisions, take one FLOP per element (three for addcmul, addcdiv and
lerp; two for ``x + alpha y``). A reduction takes one per input element. Copies take none.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from torch import Tensor

from simdist._src.base.compute_types import to_matmul_dtype
from simdist._src.worker.counting.convolutions import CONVOLUTION_FORMULAS
from simdist._src.worker.counting.linear_algebra import LINALG_FORMULAS
from simdist._src.worker.counting.matmul import MATMUL_FORMULAS
from simdist._src.worker.counting.operation import Operation, first_output, get_formula_name
from simdist._src.worker.counting.work import Work
from simdist._src.worker.linalg.costs import cholesky_cost, householder_qr_cost, svd_cost, triangular_solve_cost

#: Elements that one GPU thread block can keep on chip while it reduces or sorts them (64 KiB in float32).
THREAD_BLOCK_ELEMENTS = 2**14
#: Effective operations per element for one radix counting or gather pass, where thread blocks share their counters.
#: Fitted to top-k of 1e9 float32 in 25.6 ms on an H20 (pytorch/pytorch#164459) and of 1e9 float16 in 11.3 ms on an L20
#: (pytorch/pytorch#167462).
RADIX_OPS_PER_ELEMENT = 110
#: Kernel launches of torch.topk: three for each of four radix digits, a count, two scans of two, a fill and a gather.
_RADIX_KERNELS = 19
#: FLOPs per element of torch's fused optimizer kernels, which run Adam or a simpler update.
_FUSED_OPTIMIZER_FLOPS = 15

_REDUCTION = getattr(torch.Tag, "reduction", None)
# The formula of ``mul`` is for backward passes.
_PRODUCTS = {name: formula for name, formula in (MATMUL_FORMULAS | CONVOLUTION_FORMULAS).items() if name != "mul"}
#: The matmuls whose first argument is only added to the product.
ADDING_PRODUCTS = frozenset({"addmm", "baddbmm", "addbmm", "addmv", "addr"})
_TRANSFORMS = frozenset({"_fft_c2c", "_fft_r2c", "_fft_c2r"})
_SOLVES = frozenset({"triangular_solve", "cholesky_solve", "linalg_lu_solve", "linalg_ldl_solve"})
#: The factorizations with a fitted cost, by rows, columns and batch size.
_FITTED = {"linalg_qr": householder_qr_cost, "_linalg_svd": svd_cost, "linalg_pinv": svd_cost}
#: Launches per matrix and column of other factorizations, where that is not a quarter (docs/costs.md).
_LAUNCHES = {"_linalg_eigh": 3.0, "geqrf": 0.5, "linalg_householder_product": 0.5, "linalg_inv_ex": 0.5}
_SELECTIONS = frozenset({"topk", "kthvalue", "median", "nanmedian", "sort"})
_FLOPS_PER_ELEMENT = {"addcmul": 3, "addcdiv": 3, "lerp": 3, "clone": 0, "_to_copy": 0, "copy": 0, "zero": 0}


class Padding(NamedTuple):
    """A stack of so many ``entries``, of which a real job computes only the first ``real`` ones."""

    entries: int
    real: int


def count_matrix_work(
    func: Any, op: Operation, dtype: torch.dtype | None = None, padding: Padding | None = None
) -> Work | None:
    """Return the work of a matmul, factorization or transform, or None for any other operator.

    Args:
        dtype: replaces that of the operands.
        padding: which matrices of a whole stack are left out.
    """
    name = get_formula_name(func)
    if (formula := _PRODUCTS.get(name) or LINALG_FORMULAS.get(name)) is None:
        return None
    operands = [x for key, x in op.arguments.items() if isinstance(x, Tensor) and key != "out"]
    operands = operands[name in ADDING_PRODUCTS :]
    first, out = operands[0], first_output(op.out)
    dtype = dtype or first.dtype
    itemsize = dtype.itemsize
    # A matrix that is multiplied by itself is read once.
    moved = itemsize * (sum({x.untyped_storage()._cdata: x.numel() for x in operands}.values()) + out.numel())
    if name in _TRANSFORMS:
        return Work(formula(op), moved, 1)
    matrices = (out if name in _PRODUCTS or name == "linalg_solve_triangular" else first).shape[:-2].numel()
    is_batched = max(first.ndim, out.ndim) > 2
    work = Work(formula(op), moved, 1, "products", to_matmul_dtype(dtype), matrices * is_batched, is_batched)
    if padding and is_batched and matrices % padding.entries == 0:
        matrices = matrices // padding.entries * padding.real
        work = work.scale(padding.real / padding.entries)._replace(matrices=matrices)
    if name in _PRODUCTS:
        return work
    m, n = first.shape[-2:]
    if name in _SOLVES:
        return work._replace(kind="solves")
    if name == "linalg_solve_triangular":
        cost = triangular_solve_cost(out.shape[-2:].numel() // max(n, 1), n, matrices)
    elif name in ("cholesky", "linalg_cholesky_ex"):
        cost = cholesky_cost(n, matrices)
    elif name in _FITTED:
        cost = _FITTED[name](max(m, n), min(m, n), matrices)
    else:
        kernels = math.ceil(matrices * _LAUNCHES.get(name, 0.25) * min(m, n))
        return work._replace(kind="factorisation", kernels=kernels, is_batched=False)
    flops = work.flops if name in _FITTED else cost.flops  # the former depend on which factors are returned
    is_batched &= cost.is_batched
    return Work(flops, itemsize * cost.numbers, cost.kernels, cost.work, work.format, work.matrices, is_batched)


def count_selection(func: Any, op: Operation) -> Work | None:
    """Return the work of a top-k selection or sort beyond reading its input once, or None for any other operator."""
    name = get_formula_name(func)
    if name not in _SELECTIONS or not (x := op.arguments["self"]).ndim:
        return None
    is_whole = name in ("median", "nanmedian") and "dim" not in op.arguments
    length = x.numel() if is_whole else x.shape[op.arguments.get("dim", -1)]
    width = x.element_size()
    if name != "sort":
        return estimate_top_k(x.numel(), length, width)
    if length <= THREAD_BLOCK_ELEMENTS:  # a bitonic network
        levels = (length - 1).bit_length()
        return Work(x.numel() * levels * (levels + 1) / 2)
    # A radix sort reads and writes all keys and their 8-byte indices once per digit.
    return estimate_top_k(x.numel(), length, width)._replace(memory_bytes=2.0 * x.numel() * width * (width + 8))


def estimate_top_k(numel: int, length: int, width: int) -> Work:
    """Return the work of selecting from rows of ``length`` elements of ``width`` bytes, beyond reading them once.

    The model follows ``torch.topk`` on a GPU (the multi-block path in ``TensorTopK.cu``), which reads its input once
    per 8-bit radix digit and once more for the gather. A row that fits in one thread block stays on chip.
    """
    flops = float(numel * (width + 1) * RADIX_OPS_PER_ELEMENT)
    return Work(flops) if length <= THREAD_BLOCK_ELEMENTS else Work(flops, numel * width * width, _RADIX_KERNELS)


def count_elementwise_flops(func: Any, op: Operation, count: Callable[[Tensor], int]) -> float:
    """Return the FLOPs of any other operator. ``count`` gives the elements of a tensor that are to be counted."""
    name = get_formula_name(func)
    bare = name.removeprefix("_foreach_")
    first = next(iter(op.arguments.values()), None)
    per_element = _FLOPS_PER_ELEMENT.get(bare, 2 if op.arguments.get("alpha", 1) != 1 else 1)
    if isinstance(first, list | tuple) and (bare != name or name.startswith("_fused_")):
        return float((per_element if bare != name else _FUSED_OPTIMIZER_FLOPS) * sum(map(count, first)))
    if torch.Tag.pointwise in func.tags and isinstance(op.out, Tensor):
        return float(per_element * count(op.out))
    return float(count(first)) if isinstance(first, Tensor) and _REDUCTION in func.tags else 0.0
