"""Orth-Dion (arXiv 2605.16341): Dion with both factors orthonormal, so each update has operator norm one.

This module holds only the settings. The algorithm is shared with Dion. Start reading at :meth:`LowRankOptimizer._step`
in :mod:`simdist._src.training.optimizers.low_rank.power_iteration`, whose comments use the numbers below.

The optimizer updates a stack of c weight matrices X of shape m x n at rank r. The mesh has two axes: F ``shards``
(FSDP), each holding rows = ceil(m / F) rows of every matrix, and ``replicas`` (data parallel). Shapes are per worker:

    X  parameters                 [c, rows, n]
    G  gradient                   [c, rows, n]   already reduce-scattered over shards
    R  error-feedback residual    [c, rows, n]   state.buffer, initially zero
    V  warm-start basis           [c, rows, r]   state.basis, initially an orthonormalized Gaussian

By default, an update has these steps. ``scale`` multiplies the learning rate, and ``beta`` decays the residual:

1. ``M = G + R``, ``[c, rows, n]``. Local. In :meth:`LowRankOptimizer._step`.
2. ``P = M^T V``, ``[c, n, r]``. In :func:`compute_left_factor`.
   **Reduce-scatter over shards** of the partial products ``[c, n, r]``; each worker then owns up to ceil(c / F).
   **All-reduce (mean) over replicas** of the owned P, ``[c / F, n, r]``.
3. ``U = orth(P)``, by each owner. In :func:`simdist._src.training.optimizers.low_rank.left_factor.make_left_factor`.
   **All-gather over shards** of U, from ``[c / F, n, r]`` to ``[c, n, r]``, in :func:`compute_left_factor`.
4. ``W = M U``, ``[c, rows, r]``. In :meth:`LowRankOptimizer._factors`.
   **All-reduce (mean) over replicas** of W, ``[c, rows, r]``.
5. ``Vbar = Q`` of the positive-diagonal QR of W, ``[c, rows, r]``. Dion normalizes the columns of W instead.
   In :func:`simdist._src.training.optimizers.low_rank.sharded_qr.gram_qr`, called by ``_from_qr`` in
   ``low_rank/right_factor.py``. **Two all-reduces (sum) over shards** of a Gram matrix ``[c, r, r]``, one per pass of
   Cholesky QR.
6. ``X <- (1 - lr wd) X - lr scale Vbar U^T``, ``[c, rows, n]``. Local. In :meth:`Descent.move`.
7. ``R <- beta (M - W U^T)``, ``[c, rows, n]``. Local. In :meth:`LowRankOptimizer.feed_back`.
8. ``V <- Vbar``, the warm start for the next step. Local. In :meth:`LowRankOptimizer._step`.

The replica all-reduces in steps 2 and 4 replace the gradient all-reduce. They run only if the factors are smaller than
the gradient, ``(m + n) r < m n`` (:meth:`LowRankOptimizer.syncs_replicas`); otherwise G arrives averaged over replicas.
Without sharding (DDP) the replicas are the owners: steps 2 and 3 run over replicas, and step 5 is local. The
communication log names the transfers ``P`` (steps 2 and 3), ``W`` (step 4) and ``gram`` (step 5).
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, ClassVar, Literal

from pydantic import model_validator
from torch import Tensor

from simdist._src.base.settings import Fraction, Tunable
from simdist._src.training.optimizers.base import optimizers
from simdist._src.training.optimizers.low_rank.power_iteration import LowRankOptimizer, LowRankVariant
from simdist._src.training.optimizers.low_rank.right_factor import RightFactorSettings
from simdist._src.training.optimizers.spectral import Scale
from simdist._src.worker.linalg.orthonormalize import orthonormalize

_MOMENTUM_FORM = {"error_feedback": "code", "beta": 0.5, "scale": "spectral"}


@optimizers.register("orth_dion")
class OrthDion(RightFactorSettings, LowRankOptimizer):
    """Orth-Dion: low-rank updates with two orthonormal factors and error feedback (arXiv 2605.16341).

    Applies to hidden-layer weight matrices. Each step adds the error-feedback residual R to the gradient, giving M, and
    approximates ``M^T`` as ``U W^T``. The left factor U is orthonormal. Orthonormalizing the right factor W gives Vbar.
    The weights move along ``Vbar U^T``. There are two conventions for updating R:

    - ``"paper"``: ``R <- beta (M - W U^T)``. Beta 1 keeps the entire approximation error; 0 disables error feedback.
    - ``"code"``: ``R <- M - beta W U^T``. Beta 1 removes the entire approximation; 0 removes nothing. Dion's momentum
      coefficient mu corresponds to ``beta = 1 - mu``.

    They agree only at beta 1, the default. For the published language models, the convention, beta, the update scale
    and whether the QR fixed its signs are unconfirmed. The default does not behave like those runs: of five
    conventions, only ``form="momentum", beta=0.05`` gives their spectral norms with Dion's unit columns. The default
    has no momentum, and its best learning rate was about three times as high (docs/findings/orth_dion.md).
    ``right_factor`` selects how Vbar is computed, and ``diagnostics.every`` records the update's spectral norm as
    ``nu``.

    Bytes: As for ``dion``, but F shards all-reduce a Gram matrix in place of the column norms: ``2 (F-1)/F r^2``
    scalars at rank r, once per Cholesky QR (two by default).
    ``simdist/_src/training/optimizers/low_rank/right_factor.py`` covers the other ways to compute Vbar.

    Deviations: The QR's signs are made positive, because training fails with the arbitrary signs of the authors' code
    (``right_factor: qr_raw``). U has one row per matrix column on every mesh, because the paper's models were trained
    with FSDP, which shards rows. The authors' formula and single-GPU code give U one row per matrix row; set
    ``left_side: rows`` to reproduce that on an unsharded mesh.

    Checked against: Recorded outputs of Pro-Place/ansh-orth-dion 0fdcb57, with raw and with positive signs
    (``tests/training/optimizers/test_references.py``).

    Attributes:
        error_feedback: residual update: ``paper`` is ``R <- beta (M - W U^T)``; the authors' ``code`` is ``R <- M -
            beta W U^T``.
        beta: error-feedback coefficient; see ``error_feedback``.
        form: a preset. ``paper`` keeps all defaults. ``momentum`` sets ``error_feedback: code``, ``beta: 0.5`` and
            ``scale: spectral``. When both are tuned, it trains at least as well as our reading of the ``paper`` error
            feedback, on models hundreds of times smaller than the paper's (docs/findings/orth_dion.md).
    """

    name: Literal["orth_dion"] = "orth_dion"
    error_feedback: Literal["paper", "code"] = "paper"
    beta: Annotated[Fraction, Tunable(is_decay=True)] = 1.0
    scale: Scale = "none"
    form: Literal["paper", "momentum"] = "paper"

    dependent_keys: ClassVar[Mapping[str, tuple[str, ...]]] = {"form": tuple(_MOMENTUM_FORM)}

    @model_validator(mode="before")
    @classmethod
    def _apply_form(cls, given: Any) -> Any:
        return _MOMENTUM_FORM | given if isinstance(given, dict) and given.get("form") == "momentum" else given

    def plan(self) -> LowRankVariant:
        return LowRankVariant(self, keep=self.beta if self.error_feedback == "paper" else 1.0, clear=self.beta)

    def start(self, gaussian: Tensor) -> Tensor:
        return orthonormalize(gaussian)
