"""Methods that normalize or orthonormalize the right factor of a low-rank update (Dion family).

Dion approximates the transposed momentum as ``U W^T``, with an orthonormal left factor U. Each method here normalizes
the right factor W, which is m x r and sharded by rows. :class:`RightFactorSettings` defines the methods. To add a
method, extend :data:`RIGHT_FACTORS` and :data:`RightFactorName`.

Bytes that each of F shards sends to normalize one W, with ``ring = (F-1)/F``, b bytes per element and float32 sums:

- ``qr_pos``, ``polar``, ``interp``: ``8 * ring * r^2`` to all-reduce ``W^T W`` in each Cholesky QR (two by default).
  With ``orthonormalization: all_to_all``, W goes to one worker and back instead: ``2 * ring * (m/F) * r * b``;
- ``block_qr``: the diagonal k x k blocks of ``W^T W``, ``8 * ring * ceil(r/k) * k^2`` in each Cholesky QR;
- ``colnorm``: an all-reduce of r squared column norms, ``8 * ring * r``;
- QR without sign correction (``qr_raw``, or ``signs: raw``): an all-gather of W, ``(F-1) * ceil(m/F) * r * b``;
- ``exact_svd``: replaces both factors; see :mod:`simdist._src.training.optimizers.low_rank.exact_svd`.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Literal, NamedTuple

import torch
from pydantic import model_validator
from torch import Tensor
from torch.nn.functional import pad

from simdist._src.base.settings import Fraction, PositiveInt, Settings
from simdist._src.training.optimizers.low_rank.exact_svd import exact_svd
from simdist._src.training.optimizers.low_rank.sharded_qr import (
    GramPasses,
    StackLayout,
    all_to_all_qr,
    gram_qr,
    time_as_statistics,
    to_statistic_dtype,
)
from simdist._src.worker.linalg.orthonormalize import leading_columns_mask
from simdist._src.worker.linalg.positive_qr import PositiveQR, interpolate_from_r, polar_from_r
from simdist._src.worker.linalg.upcast import reduced_q

RightFactorName = Literal["qr_pos", "colnorm", "polar", "interp", "block_qr", "qr_raw", "exact_svd"]


class FactorResult(NamedTuple):
    """The result of normalizing W, the right factor in Dion's approximation ``momentum^T ~ U W^T``.

    Attributes:
        update: the normalized W, ``[..., matrices, rows, rank]``. QR methods zero a column that depends linearly on
            earlier columns or is only rounding noise.
        basis: warm-start basis for the next step's power iteration, shaped like ``update``.
        squares: squared column norms of the unsharded factor before normalization, ``[..., matrices, 1, rank]``, if
            available without extra communication.
        keep: a mask that broadcasts to ``update`` and is False for zeroed columns; None if the method builds no mask.
    """

    update: Tensor
    basis: Tensor
    squares: Tensor | None = None
    keep: Tensor | None = None

    def count_directions(self) -> Tensor:
        """Return how many columns of each matrix in ``self.update`` are nonzero on any shard, ``[..., matrices]``."""
        if self.keep is not None:
            return self.keep.any(dim=-2).sum(dim=-1)
        local = (self.update != 0).any(dim=-2)
        return (local if self.squares is None else local | (self.squares.squeeze(-2) > 0)).sum(dim=-1)


class RightFactorSettings(Settings):
    """How a low-rank update's right factor is normalized. Settings that the method does not use are rejected.

    The right factor is W = M U, for momentum M and a rank-r orthonormal basis U. ``right_factor`` is one of:

    - ``qr_pos``: Q from W = Q R with positive diag(R) (Orth-Dion);
    - ``colnorm``: ``w_j / (||w_j|| + 1e-8)`` (Dion); the columns have unit norm but are not orthogonal;
    - ``polar``: ``W (W^T W)^(-1/2)``;
    - ``interp``: ``W ((1-tau) diag(W^T W) + tau W^T W)^(-1/2)``;
    - ``block_qr``: a separate QR of each group of ``block`` consecutive columns;
    - ``qr_raw``: Householder Q without sign correction, so about half of the columns are ascent directions. It exists
      to reproduce that failure;
    - ``exact_svd``: the top r singular pairs of M replace both factors; the ideal that the others approximate.

    ``orthonormalization`` applies to qr_pos, polar and interp; block_qr with fixed signs always uses Gram matrices.
    exact_svd runs redundantly on every worker, or on one worker per matrix with ``all_to_all``. See
    :func:`simdist._src.training.optimizers.low_rank.sharded_qr.gram_qr` for ``gram_passes``.

    Attributes:
        right_factor: method that normalizes the right factor of the update: ``qr_pos`` (Orth-Dion), ``colnorm`` (Dion),
            ``polar``, ``interp``, ``block_qr``, ``qr_raw`` (no sign correction) or ``exact_svd``.
        orthonormalization: orthonormalize sharded rows with an all-reduced ``gram`` matrix, or send each matrix to one
            worker with an ``all_to_all``.
        gram_passes: number of Cholesky QR passes. 2 is CholeskyQR2. 1 saves an all-reduce, but its orthogonality error
            grows with cond(W)^2. ``auto`` adds the second pass if that error could exceed 1e-5.
        tau: interpolation weight for ``interp``, from 0 (colnorm) to 1 (polar).
        block: number of columns per block for ``block_qr``.
        signs: column signs for ``block_qr``: ``fixed`` as in ``qr_pos``, or ``raw``.
    """

    right_factor: RightFactorName = "qr_pos"
    orthonormalization: Literal["gram", "all_to_all"] = "gram"
    gram_passes: GramPasses = 2
    tau: Fraction | None = None
    block: PositiveInt | None = None
    signs: Literal["fixed", "raw"] = "fixed"

    @property
    def _has_raw_signs(self) -> bool:
        return self.right_factor == "qr_raw" or self.signs == "raw"

    @model_validator(mode="after")
    def _reject_unused_settings(self) -> RightFactorSettings:
        reads = RIGHT_FACTORS[self.right_factor].reads
        for name in ("orthonormalization", "gram_passes", "tau", "block", "signs"):
            got = getattr(self, name)
            default = RightFactorSettings.model_fields[name].default
            if name not in reads and got != default:
                readers = [other for other, factor in RIGHT_FACTORS.items() if name in factor.reads]
                raise ValueError(
                    f"got {name} {got} with right_factor {self.right_factor}, which does not use it; expected {name} "
                    f"only with right_factor {', '.join(readers)}: remove {name}"
                )
            if name in ("tau", "block") and name in reads and got is None:
                example = {"tau": 0.5, "block": 8}[name]
                raise ValueError(
                    f"got right_factor {self.right_factor} without {name}; expected both, e.g. {name}={example}"
                )
        conflict = "orthonormalization all_to_all" if self.orthonormalization == "all_to_all" else ""
        conflict = "signs raw" if self.signs == "raw" else conflict
        if conflict and self.gram_passes != RightFactorSettings.model_fields["gram_passes"].default:
            raise ValueError(
                f"got gram_passes {self.gram_passes} with {conflict}, which computes no Gram matrix; remove gram_passes"
            )
        return self


@dataclass(frozen=True)
class FactorContext:
    """The arguments shared by all methods that normalize W in Dion's approximation ``momentum ~ W U^T``.

    ``choice`` holds the method's settings. ``place`` holds the matrices' shape and sharding.
    """

    choice: RightFactorSettings
    place: StackLayout


@dataclass(frozen=True)
class RightFactorMethod:
    """One way to normalize W in Dion's approximation ``momentum ~ W U^T``, such as QR.

    ``apply`` takes W and the previous step's normalized W. ``reads`` names the settings that the method uses.
    """

    apply: Callable[[Tensor, Tensor, FactorContext], Awaitable[FactorResult]]
    reads: frozenset[str] = frozenset()


@dataclass(frozen=True)
class ExactFactorMethod:
    """A method, such as SVD, that computes both factors of ``momentum ~ W U^T`` directly, without a power iteration.

    ``apply`` maps the momentum and the previous normalized W to U and the new normalized W. ``reads`` names the
    settings that the method uses.
    """

    apply: Callable[[Tensor, Tensor, FactorContext], Awaitable[tuple[Tensor, FactorResult]]]
    reads: frozenset[str] = frozenset()


def _get_r_transform(context: FactorContext) -> Callable[[Tensor], Tensor] | None:
    """Return the function f that turns a QR factorization into the configured normalization, ``Q @ f(R)``.

    An example is the polar factor. Returns None if the configured normalization is Q itself.
    """
    choice = context.choice
    if choice.right_factor == "polar":
        return polar_from_r
    if choice.right_factor == "interp":
        assert choice.tau is not None
        tau = choice.tau
        return lambda upper: interpolate_from_r(upper, tau)
    return None


async def _from_qr(w: Tensor, v: Tensor, context: FactorContext) -> FactorResult:
    """Normalize the row-sharded factor ``w`` of a Dion update, using a QR with positive diag(R).

    The ``right_factor`` setting selects Q, the polar factor, or a partly orthogonalized ``w``. Linearly dependent
    columns and rounding noise are zeroed. For each zeroed column, the next power iteration reuses its old start vector
    in ``v``.

    The signs matter because the update's inner product with the momentum is trace(R): with Householder's arbitrary
    signs, half of the columns would be ascent directions. By default, R is computed from an all-reduced ``w^T w``, so R
    and its singular vectors are bitwise identical on all workers.
    """
    core = _get_r_transform(context)

    def make(qr: PositiveQR) -> Tensor:
        return qr.q if core is None else qr.q @ core(qr.upper).to(qr.q.dtype)

    if context.choice.orthonormalization == "all_to_all":
        update, keep = await all_to_all_qr(w, make, context.place)
        return FactorResult(update, torch.where(keep, update, v), keep=keep)
    q, upper, keep, squares = await gram_qr(w, context.choice.gram_passes, context.place, needs_upper=core is not None)
    if core is not None:
        assert upper is not None
        with time_as_statistics(w):
            q = torch.where(keep, make(PositiveQR(q, upper.double(), keep)), 0.0)
    update = q.to(w.dtype)
    # Columns of W that are only rounding noise update no parameters and keep their previous basis vector.
    return FactorResult(update, torch.where(keep, update, v), squares, keep)


async def _colnorm(w: Tensor, v: Tensor, context: FactorContext) -> FactorResult:
    """Divide each column of Dion's row-sharded factor ``w`` by its norm + 1e-8. The columns are not orthogonalized.

    A zero column, or any of a non-finite ``w``, gives a zero update. The next power iteration reuses its start in
    ``v``, because it would never recover from a zero column.
    """
    shards = context.place.shards
    local = to_statistic_dtype(w, like=w).square().sum(dim=-2, keepdim=True)
    squares = await context.place.connect(shards).sum(local, "norms", "statistics")
    finite = torch.isfinite(squares).all(dim=-1, keepdim=True)
    # A sum that underflowed or saturated in the wire dtype would blow up its column, so extrapolate from this shard.
    lost = (squares < local / 2) | (squares == torch.finfo(torch.float16).max)
    usable = torch.where(lost, local * shards.size, squares)
    scaled = torch.where(finite, w / (usable.sqrt() + 1e-8).to(w.dtype), torch.zeros_like(w))
    keep = finite & (usable > 0)
    return FactorResult(scaled, torch.where(keep, scaled, v), squares, keep)


async def _block_qr(w: Tensor, v: Tensor, context: FactorContext) -> FactorResult:
    """Orthonormalize Dion's row-sharded factor ``w`` with a separate QR for each block of consecutive columns.

    A linearly dependent column is zeroed in the update. The next power iteration reuses its old start vector in ``v``.
    """
    choice = context.choice
    low_rank = w.shape[-1]
    assert choice.block is not None
    k = min(choice.block, low_rank)

    def blocks(x: Tensor) -> Tensor:
        padded: Tensor = pad(x, (0, -low_rank % k))
        cut: Tensor = padded.unflatten(-1, (-1, k)).movedim(-2, -3)
        return cut

    def joined(x: Tensor) -> Tensor:
        columns: Tensor = x.movedim(-3, -2).flatten(-2)[..., :low_rank]
        return columns

    if choice.signs == "raw":
        return await _householder(w, v, context, blocks, joined)
    result = await gram_qr(blocks(w), choice.gram_passes, context.place, blocks=True)
    update = joined(result.q).to(w.dtype)
    keep = joined(result.keep)
    return FactorResult(update, torch.where(keep, update, v), joined(result.squares), keep)


async def _qr_raw(w: Tensor, v: Tensor, context: FactorContext) -> FactorResult:
    """Orthonormalize Dion's row-sharded factor ``w`` by Householder QR, without correcting the column signs.

    About half of the columns then increase the loss. This only reproduces the failure of the Orth-Dion authors' code.
    """
    return await _householder(w, v, context, lambda x: x, lambda x: x)


async def _householder(
    w: Tensor, v: Tensor, context: FactorContext, split: Callable[[Tensor], Tensor], join: Callable[[Tensor], Tensor]
) -> FactorResult:
    """All-gather the row-sharded matrix ``w``, run a Householder QR, and return this worker's rows of Q.

    Q is also the next power iteration's basis, except that trailing zero columns of ``w`` keep their start in ``v``.
    ``split`` cuts a matrix into blocks of columns that are factorized separately, and ``join`` joins them.
    """
    layout = context.place
    whole = await layout.connect(layout.shards).gather_rows(w, "W")
    q = join(reduced_q(split(whole[..., : layout.m, :])))
    keep = leading_columns_mask(whole)
    q = torch.where(keep, q, torch.zeros_like(q))
    q = layout.shards.share(pad(q, (0, 0, 0, whole.shape[-2] - layout.m)), dim=-2)
    return FactorResult(q, torch.where(keep, q, v), whole.double().square().sum(dim=-2, keepdim=True))


async def _exact_svd(m: Tensor, v: Tensor, context: FactorContext) -> tuple[Tensor, FactorResult]:
    owners = context.choice.orthonormalization == "all_to_all"
    pairs = await exact_svd(m, v.shape[-1], owners, context.place)
    return pairs.left, FactorResult(pairs.right, torch.where(pairs.keep, pairs.right, v), pairs.squares, pairs.keep)


_BY_QR = frozenset({"orthonormalization", "gram_passes"})

RIGHT_FACTORS: dict[RightFactorName, RightFactorMethod | ExactFactorMethod] = {
    "qr_pos": RightFactorMethod(_from_qr, _BY_QR),
    "colnorm": RightFactorMethod(_colnorm),
    "polar": RightFactorMethod(_from_qr, _BY_QR),
    "interp": RightFactorMethod(_from_qr, _BY_QR | {"tau"}),
    "block_qr": RightFactorMethod(_block_qr, frozenset({"gram_passes", "block", "signs"})),
    "qr_raw": RightFactorMethod(_qr_raw),
    "exact_svd": ExactFactorMethod(_exact_svd, frozenset({"orthonormalization"})),
}

__all__ = [
    "RIGHT_FACTORS",
    "ExactFactorMethod",
    "FactorContext",
    "FactorResult",
    "RightFactorMethod",
    "RightFactorName",
    "RightFactorSettings",
]
