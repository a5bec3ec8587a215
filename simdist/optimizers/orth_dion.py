"""Orth-Dion (arXiv 2605.16341): Dion with both factors orthonormal, so that an update has operator norm one."""

from __future__ import annotations

from typing import Literal

from torch import Tensor

from simdist.linalg.orthonormalize import orthonormalize
from simdist.optimizers.base import optimizers
from simdist.optimizers.low_rank.power_iteration import LowRank, Variant
from simdist.optimizers.low_rank.right_factor import RightFactorSettings
from simdist.optimizers.spectral import Scale
from simdist.settings import Fraction


@optimizers.register("orth_dion")
class OrthDion(RightFactorSettings, LowRank):
    """Orth-Dion: one warm power step, both factors orthonormal, error feedback (arXiv 2605.16341).

    For hidden matrices. ``error_feedback`` says what of M stays in the buffer, and ``beta`` how much (card 1):

    - ``"paper"`` (EF-P): ``R <- beta (M - captured)``; 1 keeps all that was not captured, 0 has no memory;
    - ``"code"`` (EF-C): ``R <- M - beta captured``; 1 clears what was captured, 0 never clears anything. Dion's ``mu``
      is ``beta = 1 - mu``.

    They coincide only at beta 1, the default. Which convention and value the published language models used, whether
    their QR fixed its signs, and their scale are unconfirmed. ``right_factor`` and the settings beside it:
    :class:`simdist.optimizers.low_rank.right_factor.RightFactorSettings`.

    U belongs to the matrices' columns on every mesh, as rows are sharded under FSDP, where the paper's models were
    trained. The authors' formula and their code for one GPU have ``U = orth(M V)``, which belongs to the rows: write
    ``left_side: rows`` for it on meshes without shards.

    Attributes:
        error_feedback: what stays in the buffer: by the ``paper``'s rule or the ``code``'s, as above.
        beta: how much, as above.
    """

    name: Literal["orth_dion"] = "orth_dion"
    error_feedback: Literal["paper", "code"] = "paper"
    beta: Fraction = 1.0
    scale: Scale = "none"

    def plan(self) -> Variant:
        return Variant(self, keep=self.beta if self.error_feedback == "paper" else 1.0, clear=self.beta)

    def start(self, gaussian: Tensor) -> Tensor:
        return orthonormalize(gaussian)
