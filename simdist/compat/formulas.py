"""Size and FLOP formulas that codecs and optimizers written for release b096ffa import."""

from simdist.linalg import costs


def count_packed_bytes(count: int, bits: int) -> int:
    """Return the bytes that ``count`` values of ``bits`` bits occupy."""
    return -(-count * bits // 8)


def count_newton_schulz_flops(m: int, n: int, steps: int) -> float:
    """Return the FLOPs of Newton-Schulz steps on an m x n matrix."""
    return costs.newton_schulz_cost(m, n, steps).flops


def count_truncated_svd_flops(m: int, n: int, k: int) -> float:
    """Return the FLOPs of a thin SVD of an m x n matrix and of ``U_k V_k^T``."""
    return costs.svd_cost(m, n).flops + costs.matmul_cost(m, n, k).flops


def count_krylov_flops(m: int, n: int, k: int, width: int, iterations: int) -> float:
    """Return the FLOPs of randomized block Krylov iteration with blocks of ``width`` columns."""
    return sum(cost.flops for cost in costs.krylov_cost(m, n, k, width, iterations))
