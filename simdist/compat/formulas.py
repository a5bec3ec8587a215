"""Size and FLOP formulas, kept for user-written codecs and optimizers that import them from release b096ffa."""

from simdist.linalg import costs


def count_packed_bytes(count: int, bits: int) -> int:
    """Return the bytes that ``count`` values of ``bits`` bits occupy."""
    return -(-count * bits // 8)


def count_newton_schulz_flops(m: int, n: int, steps: int) -> float:
    """Return the FLOPs of Newton-Schulz steps on an m x n matrix."""
    return costs.newton_schulz_cost(m, n, steps).flops


def count_truncated_svd_flops(m: int, n: int, k: int) -> float:
    """Return the FLOPs of a thin SVD of an m x n matrix, plus multiplying its top k left and right singular vectors."""
    return costs.svd_cost(m, n).flops + costs.matmul_cost(m, n, k).flops


def count_krylov_flops(m: int, n: int, k: int, width: int, iterations: int) -> float:
    """Return the FLOPs of a rank-k randomized block Krylov SVD of an m x n matrix, with ``width`` columns per block."""
    return sum(cost.flops for cost in costs.krylov_cost(m, n, k, width, iterations))
