"""Closed forms for the bytes that an optimizer sends per worker and step.

Each form is a function of the full shape (m, n), the number of real matrices in the stack, and the mesh. Padding rows
count, but dummy matrices do not. Factors and statistics use four bytes per element.
"""

from __future__ import annotations

from collections.abc import Callable
from math import ceil

from simdist._src.training.optimizers import MeshShape

#: ``form(m, n, matrices, mesh)``: optimizer bytes sent per worker and step for one stack
Form = Callable[[int, int, int, MeshShape], float]

WIDTH = 4


def ring(k: int) -> float:
    """Share of a message that one of k members sends in half an all-reduce; zero for one member."""
    return (k - 1) / k


def rows(m: int, mesh: MeshShape) -> int:
    """Rows of one worker's shard, padding included."""
    return ceil(m / mesh.shards)


def nothing(m: int, n: int, matrices: int, mesh: MeshShape) -> float:
    """Elementwise rules, and rules that repeat all work, send nothing beyond the base traffic."""
    return 0.0


def columns(m: int, n: int) -> int:
    """Numbers of a left factor's column where that belongs to the matrices' columns."""
    return n


def low_rank(r: int, statistics: Callable[[int], float], side: Callable[[int, int], int] = columns) -> Form:
    """Dion and Orth-Dion: P by reduce-scatter and all-gather, W averaged over replicas, the right factor's statistics.

    ``statistics(r)`` is how many numbers a matrix's right factor all-reduces over shards: r for column norms, r^2
    for each pass of Cholesky-QR. Replicas exchange factors where these are smaller than the gradient; where not, they
    gather P's rows, of which there are ``side(m, n)`` without shards.
    """

    def form(m: int, n: int, matrices: int, mesh: MeshShape) -> float:
        c, f, w = matrices, mesh.shards, mesh.replicas
        compressed = w > 1 and (m + n) * r < m * n
        if f == 1:
            if not compressed:
                return WIDTH * matrices * ring(w) * side(m, n) * r
            # The replicas divide the elements of P evenly.
            return WIDTH * 2 * ring(w) * (matrices * (m + n) * r + -matrices * side(m, n) * r % w)
        among_shards = c * 2 * ring(f) * (n * r + statistics(r))
        if not compressed:
            return WIDTH * among_shards
        if c % f == 0:
            return WIDTH * (among_shards + c * 2 * ring(w) * (n / f + rows(m, mesh)) * r)
        # Slices of the matrices take the place of the reduce-scatter, and an all-to-all brings them to the owners.
        piece = ceil(n * r / f)
        among_shards += ring(f) * (matrices * f * piece + c * piece - c * n * r)
        return WIDTH * (among_shards + matrices * 2 * ring(w) * (piece + rows(m, mesh) * r))

    return form


def gathered_right_factor(r: int) -> Form:
    """``qr_raw``: as Dion, with an all-gather of W's rows in place of statistics."""
    plain = low_rank(r, lambda r: 0)

    def form(m: int, n: int, matrices: int, mesh: MeshShape) -> float:
        gathered = ring(mesh.shards) * mesh.shards * rows(m, mesh) * r
        return plain(m, n, matrices, mesh) + WIDTH * matrices * gathered

    return form


def muon_owner(m: int, n: int, matrices: int, mesh: MeshShape) -> float:
    """Muon: two all-to-alls of the owners' form over shards, or an all-gather of results under DDP."""
    if mesh.shards > 1:
        return WIDTH * 2 * ring(mesh.shards) * matrices * rows(m, mesh) * n
    return WIDTH * ring(mesh.replicas) * matrices * m * n


def gather(m: int, n: int, matrices: int, mesh: MeshShape) -> float:
    """Muon: an all-gather of the whole matrices over shards, nothing back."""
    return WIDTH * ring(mesh.shards) * matrices * mesh.shards * rows(m, mesh) * n
