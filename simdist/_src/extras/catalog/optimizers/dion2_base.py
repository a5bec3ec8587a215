"""The step shared by Dion2 and Dion3, which orthogonalize only the largest rows or columns of the momentum.

For c weight matrices X of shape m x n with momentum M and gradient G, on F shards of rows = ceil(m / F) rows each (a
slice is a row or a column, and ``keep`` is a decay factor):

    M <- M + G                         [c, rows, n]
    I = the given fraction (at least one) of M's slices with the largest L1 norms
    O = orth(M[I]);  M[I] <- keep M[I];  X <- (1 - lr wd) X;  X[I] <- X[I] - lr scale(m, n) O

Unselected slices stay in M, which acts as error feedback. ``scope`` sets where I is selected:

- ``local``: each shard selects k = ceil(fraction rows) of its own rows, and their union (F k x n) is orthogonalized.
  Only these rows are sent: ``2 (F-1)/F * c k n`` elements per worker in the ``owner`` form. The selection depends on F.
- ``global``: the full matrices are assembled and their largest ceil(fraction m) slices are selected. The communication
  volume and the dependence on the mesh are the same as Muon's. The mask I is recovered from the nonzero rows of O.

Rows are outputs. In a weight that is stored as inputs x outputs, only ``local`` on several shards selects inputs.

Without sharding the two scopes are identical. Each worker selects from full matrices and, in the ``owner`` form,
orthogonalizes its share of them. The k slices are then all-gathered over R replicas: ``(R-1)/R * c k n`` elements (k m
for columns). Replicas see the same averaged gradient and so select the same slices. Under HSDP they repeat the work of
their shard group.
"""

from __future__ import annotations

import math
from abc import abstractmethod
from typing import Any, Literal

import torch
from torch import Tensor

from simdist._src.base.settings import IterationCount, PositiveFraction
from simdist._src.training.optimizers.base import Stack
from simdist._src.training.optimizers.device_kernels import DeviceKernels
from simdist._src.training.optimizers.matrix_gather import Form, FullMatrixMixin, assemble_matrices, scatter_results
from simdist._src.training.optimizers.spectral import Scale, SpectralOptimizer, update_scale
from simdist._src.worker.counting.counter import time_matmuls_as
from simdist._src.worker.linalg.newton_schulz import CoefficientSet, newton_schulz
from simdist._src.worker.linalg.zero_padding import skip_placeholder
from simdist._src.worker.program import Worker


def _find_largest_rows(x: Tensor, k: int) -> Tensor:
    """Return the ascending indices ``[..., k, 1]`` of the k rows of largest L1 norm; ties go to the lower index."""
    norms = x.abs().sum(dim=-1)
    return norms.sort(dim=-1, descending=True, stable=True).indices[..., :k].sort(dim=-1).values.unsqueeze(-1)


class SubmatrixOptimizer(FullMatrixMixin, DeviceKernels, SpectralOptimizer):
    """Base class for Dion2 and Dion3.

    Attributes:
        fraction: fraction of the rows or columns orthogonalized in each step (the paper's alpha).
        scope: select the largest rows or columns within each shard (``local``) or across the full matrix (``global``).
        coefficients: set of Newton-Schulz coefficients, named after its source.
        ns_steps: number of Newton-Schulz iterations.
        ns_dtype: dtype of the Newton-Schulz iteration: ``bfloat16`` as in the reference implementation, or the ``same``
            as the run's. ``auto`` is as for ``muon``.
        symmetric_kernels: simulate kernels that compute only half of each symmetric matmul, as for ``muon``. Affects
            time only.
        form: which workers run a matrix's orthogonalization: one ``owner``, or all after a ``gather`` (see
            :mod:`simdist._src.training.optimizers.matrix_gather`). ``auto`` is ``owner`` with shards, and otherwise
            ``gather``.
    """

    fraction: PositiveFraction = 0.25
    scope: Literal["local", "global"] = "local"
    coefficients: CoefficientSet = "polar_express"
    ns_steps: IterationCount = 5
    ns_dtype: Literal["auto", "same", "bfloat16"] = "auto"
    symmetric_kernels: bool = False
    scale: Scale = "spectral"
    form: Form = "auto"

    @property
    @abstractmethod
    def kept(self) -> float:
        """Decay factor applied to the selected momentum rows or columns after they are used."""

    @abstractmethod
    def takes_rows(self, stack: Stack) -> bool:
        """Return True to select outputs (rows), False to select inputs (columns), where the sharding allows both."""

    @abstractmethod
    async def finished(
        self, stack: Stack, orthogonal: Tensor, chosen: Tensor, state: Any, worker: Worker
    ) -> tuple[Tensor, Any]:
        """Post-process the orthogonalized rows or columns (slices) and return the update and the new state.

        The caller overwrites the state's ``momentum`` field.

        Args:
            orthogonal: this worker's rows, ``[..., matrices, rows, cols]``; zero outside the selected slices.
            chosen: mask of the selected slices, ``[..., matrices, rows, 1]`` (``[..., matrices, 1, cols]`` for
                columns). It can include padding rows.
        """

    def slices(self, size: int) -> int:
        """Return how many of ``size`` rows or columns to select: ceil(fraction * size), at least one.

        The rounding matches microsoft/dion: 0.07 * 100 is 7.000000000000001, which gives 8.
        """
        return max(1, math.ceil(self.fraction * size))

    async def update(
        self, stack: Stack, x: Tensor, grad: Tensor, state: Any, lr: float, worker: Worker
    ) -> tuple[Tensor, Any]:
        m, n = stack.shape
        momentum = state.momentum + grad
        by_rows = self.takes_rows(stack) != stack.inputs_first
        if self.scope == "global" and stack.mesh.shards > 1:
            orthogonal, chosen = await self._select_global(stack, momentum, by_rows, worker)
            taken = self.slices(m if by_rows else n)
        else:
            by_rows |= stack.mesh.shards > 1  # a shard holds no whole column
            orthogonal, chosen = await self._select_local(stack, momentum, by_rows, worker)
            taken = stack.mesh.shards * self.slices(stack.rows if by_rows else n)
        direction, state = await self.finished(stack, orthogonal, chosen, state, worker)
        step = lr * update_scale(self.scale, *stack.fans, min(m, n, taken))
        momentum = torch.where(chosen, self.kept * momentum, momentum)
        return self.decayed(stack, x, lr) - step * direction, state._replace(momentum=momentum)

    async def _select_local(
        self, stack: Stack, momentum: Tensor, by_rows: bool, worker: Worker
    ) -> tuple[Tensor, Tensor]:
        """Select the largest rows or columns of this worker's shard, and send and orthogonalize only those."""
        if not by_rows:
            # The polar factor of M^T is the transpose of that of M.
            momentum = momentum.mT
        k = self.slices(momentum.shape[-2])
        # Padding rows are zero and come last, so they are selected only to fill up k and are sent as zeros.
        indices = _find_largest_rows(momentum, k)
        rows = indices.expand(*indices.shape[:-1], momentum.shape[-1])
        whole = await assemble_matrices(self.form, momentum.gather(-2, rows), worker, stack=stack)
        result = self._orthogonalize(whole)
        local = await scatter_results(self.form, result, worker, rows=k, part="update", stack=stack)
        orthogonal = torch.zeros_like(momentum).scatter(-2, rows, local)
        chosen = torch.zeros_like(momentum[..., :1], dtype=torch.bool).scatter(-2, indices, True)
        return (orthogonal, chosen) if by_rows else (orthogonal.mT, chosen.mT)

    async def _select_global(
        self, stack: Stack, momentum: Tensor, by_rows: bool, worker: Worker
    ) -> tuple[Tensor, Tensor]:
        """Assemble the full matrices, then select and orthogonalize their largest slices (``global`` scope)."""
        whole = await assemble_matrices(self.form, momentum, worker, rows=stack.shape[0], stack=stack)
        whole = whole if by_rows else whole.mT
        indices = _find_largest_rows(whole, self.slices(whole.shape[-2]))
        rows = indices.expand(*indices.shape[:-1], whole.shape[-1])
        result = self._orthogonalize(whole.gather(-2, rows))
        scattered = torch.zeros_like(whole).scatter(-2, rows, result)
        scattered = scattered if by_rows else scattered.mT
        orthogonal = await scatter_results(self.form, scattered, worker, rows=stack.rows, part="update", stack=stack)
        # The mask misses selected all-zero rows, which is harmless because they have nothing to decay.
        return orthogonal, (orthogonal != 0).any(dim=-1 if by_rows else -2, keepdim=True)

    def _orthogonalize(self, chosen: Tensor) -> Tensor:
        dtype = torch.bfloat16 if self.ns_dtype == "bfloat16" else chosen.dtype
        with time_matmuls_as(self._timed_dtype, self.symmetric_kernels):
            return skip_placeholder(lambda x: newton_schulz(x, self.coefficients, self.ns_steps, dtype), chosen)
