"""Closed forms for the bytes of the AdaDion family at a fixed width; see ``byte_forms.py``."""

from __future__ import annotations

from collections.abc import Callable

from simdist._src.training.optimizers import MeshShape
from tests.training.optimizers.byte_forms import WIDTH, Form, columns, low_rank, ring, rows


def adaptive(k: int, *, modes: bool = False, per_matrix: int = 0, side: Callable[[int, int], int] = columns) -> Form:
    """Dion with k columns, and what controls them.

    Args:
        k: the common width of the factors.
        modes: V3's: two numbers a mode over shards, and G U averaged over compressed replicas.
        per_matrix: numbers a matrix that are summed over shards, and averaged over compressed replicas.
        side: see :func:`tests.training.optimizers.byte_forms.low_rank`.
    """
    dion = low_rank(k, lambda r: r, side)

    def form(m: int, n: int, matrices: int, mesh: MeshShape) -> float:
        more = matrices * 2 * ring(mesh.shards) * (2 * k * modes + per_matrix)
        if mesh.replicas > 1 and (m + n) * k < m * n:
            other = rows(m, mesh) if mesh.shards > 1 else m + n - side(m, n)
            more += matrices * 2 * ring(mesh.replicas) * (other * k * modes + per_matrix)
        return dion(m, n, matrices, mesh) + WIDTH * more

    return form
