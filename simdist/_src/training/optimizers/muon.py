"""Muon (Jordan et al. 2024): momentum orthogonalized by Newton-Schulz iteration on full matrices.

:mod:`simdist._src.training.optimizers.matrix_gather` describes the distributed forms and their communication volume.
:class:`MuonBase` implements the momentum and orthogonalization that all Muon variants share.
"""

from __future__ import annotations

from abc import ABC
from typing import Any, Literal, NamedTuple

import torch
from pydantic import model_validator
from torch import Tensor

from simdist._src.base.errors import InputError
from simdist._src.base.settings import IterationCount
from simdist._src.training.optimizers.base import Decay, MeshShape, Stack, optimizers
from simdist._src.training.optimizers.device_kernels import DeviceKernels
from simdist._src.training.optimizers.matrix_gather import (
    Form,
    FullMatrixMixin,
    assemble_matrices,
    scatter_results,
    select_owned,
)
from simdist._src.training.optimizers.moments import MomentOrder
from simdist._src.training.optimizers.spectral import Scale, SpectralOptimizer, update_scale
from simdist._src.training.optimizers.tensor_slices import TensorForm
from simdist._src.worker.counting.counter import time_matmuls_as
from simdist._src.worker.linalg.newton_schulz import CoefficientSet, newton_schulz
from simdist._src.worker.linalg.truncated_svd import polar
from simdist._src.worker.linalg.zero_padding import skip_placeholder
from simdist._src.worker.program import Worker


class MuonState(NamedTuple):
    """Muon state: this worker's rows of the momentum, a decayed sum or moving average of gradients."""

    momentum: Tensor


class MuonBase(FullMatrixMixin, DeviceKernels, SpectralOptimizer, ABC):
    """Base class for Muon variants: momentum and its distributed orthogonalization.

    Attributes:
        mu: momentum factor.
        convention: update of the momentum M by the gradient G: ``sum`` is ``M <- mu M + G`` (microsoft/dion,
            Moonlight); ``ema`` is ``M <- mu M + (1-mu) G`` (Jordan).
        nesterov: use Nesterov momentum: orthogonalize ``mu M`` plus the gradient term instead of M.
        kernel: ``newton_schulz``, or ``svd`` for the exact polar factor that Newton-Schulz approximates.
        coefficients: set of Newton-Schulz coefficients, named after its source.
        ns_steps: number of Newton-Schulz iterations.
        ns_dtype: dtype of the Newton-Schulz iteration: ``bfloat16`` as in the reference implementations, or the
            ``same`` as the run's. ``auto`` is bfloat16 on a GPU. A CPU that simulates one times it so, but computes
            in the run's dtype.
        symmetric_kernels: simulate kernels that compute only half of each symmetric matmul, which covers two of the
            three matmuls per iteration (``use_triton`` in microsoft/dion, modded-nanogpt). Affects time only.
        form: which workers run a matrix's orthogonalization: one ``owner``, or all after a ``gather`` (see
            :mod:`simdist._src.training.optimizers.matrix_gather`). ``auto`` is ``owner`` with shards, and otherwise
            ``gather``.
    """

    mu: Decay = 0.95
    convention: Literal["sum", "ema"] = "ema"
    nesterov: bool = True
    kernel: Literal["newton_schulz", "svd"] = "newton_schulz"
    coefficients: CoefficientSet = "jordan"
    ns_steps: IterationCount = 5
    ns_dtype: Literal["auto", "same", "bfloat16"] = "auto"
    symmetric_kernels: bool = False
    scale: Scale = "spectral_clipped"
    form: Form = "auto"

    @property
    def _has_auto_kernel(self) -> bool:
        return self.kernel == "newton_schulz" and self.ns_dtype == "auto"

    @model_validator(mode="after")
    def _svd_has_no_iteration(self) -> MuonBase:
        if self.kernel == "svd":
            for key in ("coefficients", "ns_steps", "ns_dtype", "symmetric_kernels"):
                got, default = getattr(self, key), type(self).model_fields[key].default
                if got not in (default, "same"):
                    raise ValueError(
                        f"got {key}={got} with kernel=svd, which does not iterate; expected no {key}: remove it, or "
                        "set kernel=newton_schulz"
                    )
        return self

    def describe_moments(self) -> dict[str, MomentOrder]:
        return {"momentum": 1} if self.mu else {}

    def accumulate(self, momentum: Tensor, grad: Tensor) -> tuple[Tensor, Tensor]:
        """Return the new momentum and the direction to orthogonalize."""

        def blend(momentum: Tensor) -> Tensor:
            return grad.add(momentum, alpha=self.mu) if self.convention == "sum" else grad.lerp(momentum, self.mu)

        momentum = blend(momentum)
        return momentum, blend(momentum) if self.nesterov else momentum

    async def whole_update(self, stack: Stack, direction: Tensor, worker: Worker) -> Tensor:
        """Orthogonalize the full (unsharded) matrices and return this worker's rows of the result."""
        # Strip the padding rows so that every mesh iterates on the same matrix in the same orientation.
        whole = await assemble_matrices(self.form, direction, worker, rows=stack.shape[0], stack=stack)
        return await scatter_results(
            self.form, await self.orthogonalise(whole, worker), worker, rows=stack.rows, stack=stack
        )

    async def orthogonalise(self, x: Tensor, worker: Worker) -> Tensor:
        """Return the (approximate) polar factor of each matrix in the batch."""
        if self.kernel == "svd":
            return skip_placeholder(polar, x)
        dtype = torch.bfloat16 if self.ns_dtype == "bfloat16" else x.dtype
        with time_matmuls_as(self._timed_dtype, self.symmetric_kernels):
            return skip_placeholder(lambda x: newton_schulz(x, self.coefficients, self.ns_steps, dtype), x)


@optimizers.register("muon")
class Muon(MuonBase):
    """Muon: momentum orthogonalized by Newton-Schulz for hidden matrices, AdamW elsewhere (Jordan et al. 2024).

    Each weight matrix X takes the step ``X <- (1 - lr wd) X - lr scale newton_schulz(momentum)``. The defaults match
    KellerJordan/Muon.

    With ``returns="params"`` the parameters are sent, and rounded, with the ``wire.params`` codec. That needs full
    parameters on every worker, so it requires an unsharded mesh, and selects ``form="owner"``.

    Paper: Jordan et al. 2024.

    Bytes: Over F shards, ``2 (F-1)/F^2 m n`` elements with ``form: owner`` and ``(F-1)/F m n`` with ``gather``. Without
    shards, it sends nothing by default. With ``owner``, R replicas all-gather their results, ``(R-1)/R m n`` elements.

    Deviations: On a CPU, Newton-Schulz computes in the run's dtype; the public implementations always use bfloat16.

    Checked against: ``torch.optim.Muon`` of torch 2.13 and 2.16 (``tests/training/optimizers/test_muon.py``) and
    pytorch_optimizer (``tests/training/optimizers/test_third_party_optimizers.py``).

    Attributes:
        returns: payload that the worker that orthogonalized a matrix sends to the other DDP workers: the ``updates``
            (microsoft/dion) or the new ``params`` (KellerJordan/Muon).
    """

    name: str = "muon"
    returns: Literal["updates", "params"] = "updates"

    @model_validator(mode="after")
    def _params_come_from_owners(self) -> Muon:
        if self.returns == "params" and self.form not in ("auto", "owner"):
            raise ValueError(f"got returns=params with form={self.form}; expected form=owner or returns=updates")
        return self

    def _needs_owners(self, mesh: MeshShape) -> bool:
        return self.returns == "params" or super()._needs_owners(mesh)

    def check(self, shape: tuple[int, ...], name: str, mesh: MeshShape) -> None:
        super().check(shape, name, mesh)
        if self.returns == "params" and mesh.shards > 1:
            raise InputError(
                f"got optimizer.returns params on {mesh.shards} shards; expected an unsharded mesh (DDP), where each "
                "owner holds the full parameter. Set optimizer.returns: updates"
            )

    @property
    def tensor_form(self) -> TensorForm | None:
        return "owners"

    def init(self, stack: Stack, x: Tensor, worker: Worker) -> MuonState:
        return MuonState(torch.zeros_like(x))

    async def update(
        self, stack: Stack, x: Tensor, grad: Tensor, state: Any, lr: float, worker: Worker
    ) -> tuple[Tensor, MuonState]:
        momentum, direction = self.accumulate(state.momentum, grad)
        m, n = stack.shape
        step = lr * update_scale(self.scale, *stack.fans, min(m, n))
        if self.returns == "params":
            directions = await assemble_matrices(self.form, direction, worker, rows=m, stack=stack)
            owned = select_owned(self.form, x, worker)
            new = self.decayed(stack, owned, lr).sub(await self.orthogonalise(directions, worker), alpha=step)
            new = await scatter_results(
                self.form, new.to(x.dtype), worker, rows=stack.rows, part="params", wire="params", stack=stack
            )
        else:
            new = self.decayed(stack, x, lr).sub(await self.whole_update(stack, direction, worker), alpha=step)
        return new, MuonState(momentum)
