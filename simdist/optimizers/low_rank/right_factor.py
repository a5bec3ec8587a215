"""The right factor of a low-rank spectral update: what becomes of ``W = M U`` before ``X <- X - lr U Vbar^T``.

W is ``[..., c, rows, r]``, its rows sharded. Each entry of :data:`RIGHT_FACTORS` is an algorithm with its cost and the
settings that it reads; a new one joins by one line there and one in :data:`RightFactorName`. Card 1 lists the family.
Bytes beyond Dion's factors, sent per worker and matrix with F shards (4-byte statistics):

- ``qr_pos``, ``polar``, ``interp``: an r x r Gram all-reduce per pass, ``2 (F-1)/F 4 r^2``, or with
  ``orthonormalization: all_to_all`` W to its owner and back, ``2 (F-1)/F^2 m r`` factor numbers;
- ``block_qr``: the diagonal blocks of that Gram matrix, ``2 (F-1)/F 4 ceil(r/k) k^2`` a pass;
- ``colnorm``: an all-reduce of r squared column norms, ``2 (F-1)/F 4 r``;
- ``qr_raw``, and ``block_qr`` with raw signs: an all-gather of W, ``(F-1)/F`` of F rows r factor numbers;
- ``exact_svd``: see :mod:`simdist.optimizers.low_rank.exact_svd`; it takes the place of both factors.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Literal, NamedTuple

import torch
from pydantic import model_validator
from torch import Tensor
from torch.nn.functional import pad

from simdist.linalg.costs import Cost, cholesky_qr, householder_qr, product, singular_vectors
from simdist.linalg.orthonormalize import leading, nonzero
from simdist.linalg.positive_qr import PositiveQR, interpolated, polar_of
from simdist.linalg.upcast import reduced_q
from simdist.optimizers.low_rank.exact_svd import exact_svd, exact_svd_cost
from simdist.optimizers.low_rank.sharded_qr import GramPasses, StackShape, by_owners, gram_qr, statistic
from simdist.settings import Fraction, PositiveInt, Settings

RightFactorName = Literal["qr_pos", "colnorm", "polar", "interp", "block_qr", "qr_raw", "exact_svd"]


class Factor(NamedTuple):
    """``update``: Vbar of the step, zero where there is nothing to go by; ``basis``: the V of the next step.

    ``squares``: squared column norms of the whole W, ``[..., c, 1, r]``, where they are known without asking.
    ``keep``: ``[..., c, 1 or rows, r]``, False for columns left out; None if those are the zero columns of W.
    """

    update: Tensor
    basis: Tensor
    squares: Tensor | None = None
    keep: Tensor | None = None

    def count_directions(self) -> Tensor:
        """Return ``[..., c]``: how many columns of the whole Vbar are nonzero."""
        if self.keep is not None:
            return self.keep.any(dim=-2).sum(dim=-1)
        local = (self.update != 0).any(dim=-2)
        return (local if self.squares is None else local | (self.squares.squeeze(-2) > 0)).sum(dim=-1)


class RightFactorSettings(Settings):
    """The choice of a right factor; a setting that the chosen one does not read is refused.

    ``right_factor``, for W = M U:

    - ``qr_pos``: Q of W = Q R with positive diag(R) (Orth-Dion);
    - ``colnorm``: ``w_j / (||w_j|| + 1e-8)`` (Dion); unit columns that are not orthogonal;
    - ``polar``: ``W (W^T W)^(-1/2)``;
    - ``interp``: ``W ((1-tau) diag(W^T W) + tau W^T W)^(-1/2)``; ``tau`` 0 is colnorm, 1 is polar;
    - ``block_qr``: QR of each ``block`` consecutive columns by themselves, with ``signs`` fixed as in qr_pos, or raw;
    - ``qr_raw``: Householder's Q with its signs as they fall: half of the columns climb. To reproduce that failure;
    - ``exact_svd``: the r largest singular pairs of M in place of both factors; the oracle of the family.

    ``orthonormalization`` says how sharded rows are orthonormalised by qr_pos, polar and interp: ``gram``, an
    all-reduced Gram matrix (block_qr too), or ``all_to_all``, by owners of whole matrices. exact_svd is repeated by
    every worker, or with ``all_to_all`` done by owners. ``gram_passes``: 2 is CholeskyQR2; 1 halves the Gram bytes and
    loses orthogonality with the squared condition of W; ``auto`` decides by the Gram matrix
    (:func:`simdist.optimizers.low_rank.sharded_qr.gram_qr`).

    Attributes:
        right_factor: how the right factor is made, as above.
        orthonormalization: by an all-reduced ``gram`` matrix, or ``all_to_all`` by owners of whole matrices.
        gram_passes: 2 is CholeskyQR2, 1 halves the bytes, ``auto`` decides by the Gram matrix.
        tau: of ``interp``, from 0 (colnorm) to 1 (polar).
        block: columns of each block of ``block_qr``.
        signs: of ``block_qr``: ``fixed``, or ``raw``.
    """

    right_factor: RightFactorName = "qr_pos"
    orthonormalization: Literal["gram", "all_to_all"] = "gram"
    gram_passes: GramPasses = 2
    tau: Fraction | None = None
    block: PositiveInt | None = None
    signs: Literal["fixed", "raw"] = "fixed"

    @model_validator(mode="after")
    def _only_what_is_read(self) -> RightFactorSettings:
        reads = RIGHT_FACTORS[self.right_factor].reads
        for name in ("orthonormalization", "gram_passes", "tau", "block", "signs"):
            got, default = getattr(self, name), RightFactorSettings.model_fields[name].default
            if name not in reads and got != default:
                readers = [other for other, factor in RIGHT_FACTORS.items() if name in factor.reads]
                raise ValueError(
                    f"got {name} {got} with right_factor {self.right_factor}, which does not read it; expected "
                    f"{name} with right_factor {', '.join(readers)} only: leave {name} out"
                )
            if name in ("tau", "block") and name in reads and got is None:
                example = {"tau": 0.5, "block": 8}[name]
                raise ValueError(
                    f"got right_factor {self.right_factor} without {name}; expected both: write {name}={example}"
                )
        idle = "orthonormalization all_to_all" if self.orthonormalization == "all_to_all" else ""
        idle = "signs raw" if self.signs == "raw" else idle
        if idle and self.gram_passes != RightFactorSettings.model_fields["gram_passes"].default:
            raise ValueError(
                f"got gram_passes {self.gram_passes} with {idle}, which forms no Gram matrix; leave gram_passes out"
            )
        return self


@dataclass(frozen=True)
class Setting:
    """What an algorithm may need besides W: the user's choice, and where the stack stands."""

    choice: RightFactorSettings
    place: StackShape


@dataclass(frozen=True)
class RightFactor:
    """A factor made from W.

    Attributes:
        apply: turns (W, V of the last step, setting) into a :class:`Factor`.
        cost: of one worker, for all matrices of the stack, from (rows, r, setting).
        reads: the names of the settings that it reads.
    """

    apply: Callable[[Tensor, Tensor, Setting], Awaitable[Factor]]
    cost: Callable[[int, int, Setting], tuple[Cost, ...]]
    reads: frozenset[str] = frozenset()


@dataclass(frozen=True)
class Oracle:
    """Both factors made from M itself.

    Attributes:
        apply: turns (M, V of the last step, setting) into (U, :class:`Factor`).
        cost: of one worker, for all matrices of the stack, from (rows, r, setting).
        reads: the names of the settings that it reads.
    """

    apply: Callable[[Tensor, Tensor, Setting], Awaitable[tuple[Tensor, Factor]]]
    cost: Callable[[int, int, Setting], tuple[Cost, ...]]
    reads: frozenset[str] = frozenset()


def _core(setting: Setting) -> Callable[[Tensor], Tensor] | None:
    """Return what to make of R, so that Q times it is the right factor; None where that is Q itself."""
    choice = setting.choice
    if choice.right_factor == "polar":
        return polar_of
    if choice.right_factor == "interp":
        assert choice.tau is not None
        tau = choice.tau
        return lambda upper: interpolated(upper, tau)
    return None


async def _from_qr(w: Tensor, v: Tensor, setting: Setting) -> Factor:
    """Q of W = Q R with positive diag(R), times what the choice makes of R.

    <M, U Q^T> = trace(R): with signs left free, as Householder QR leaves them, half of the columns would be ascent
    steps. R comes from Gram matrices whose bits all workers share, and so do the singular vectors that polar and
    interp take from it.
    """
    core = _core(setting)

    def make(qr: PositiveQR) -> Tensor:
        return qr.q if core is None else qr.q @ core(qr.upper)

    if setting.choice.orthonormalization == "all_to_all":
        update, keep = await by_owners(w, make, setting.place)
        return Factor(update, torch.where(keep, update, v), keep=keep)
    found = await gram_qr(w, setting.choice.gram_passes, setting.place)
    update = make(PositiveQR(found.q, found.upper, found.keep)).to(w.dtype)
    # A column of W that is no more than noise says nothing: it moves no parameter, and the basis keeps its old one.
    return Factor(
        torch.where(found.keep, update, torch.zeros_like(update)),
        torch.where(found.keep, update, v),
        found.squares,
        found.keep,
    )


def _from_qr_cost(rows: int, r: int, setting: Setting) -> tuple[Cost, ...]:
    choice, place = setting.choice, setting.place
    owned = choice.orthonormalization == "all_to_all"
    matrices = place.matrices / place.shards.size if owned else place.matrices
    # polar and interp: singular vectors of an r x r or 2r x r triangle, and Q times what is made of them
    core = {"polar": r, "interp": 2 * r}.get(choice.right_factor)
    beyond = (
        ()
        if core is None
        else (singular_vectors(core, r, matrices), product(place.m if owned else rows, r, r, matrices))
    )
    if owned:
        return (householder_qr(place.m, r, matrices), *beyond)
    # what "auto" does beyond the first pass is booked when it is done
    return (*cholesky_qr(rows, r, matrices, 2 if choice.gram_passes == 2 else 1), *beyond)


async def _colnorm(w: Tensor, v: Tensor, setting: Setting) -> Factor:
    """Dion's column normalisation, w_j / (||w_j|| + 1e-8); unit columns, but not orthogonal ones."""
    shards, local = setting.place.shards, statistic(w.double().square().sum(dim=-2, keepdim=True), like=w)
    squares = await shards.sum(local, part="norms", wire="statistics")
    finite = torch.isfinite(squares).all(dim=-1, keepdim=True)
    # A sum that underflowed or saturated on the wire would blow its column up: extrapolate from this shard instead.
    lost = (squares < local / 2) | (squares == torch.finfo(torch.float16).max)
    usable = torch.where(lost, local * shards.size, squares)
    scaled = torch.where(finite, w / (usable.sqrt() + 1e-8).to(w.dtype), torch.zeros_like(w))
    known = finite & (usable > 0).any(dim=-1, keepdim=True)
    return Factor(scaled, torch.where(known, scaled, v), squares, finite & (usable > 0))


async def _block_qr(w: Tensor, v: Tensor, setting: Setting) -> Factor:
    """QR of consecutive blocks of columns; the last block may be narrower, and is sent with columns of zeros."""
    choice, low_rank = setting.choice, w.shape[-1]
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
        return await _householder(w, v, setting, blocks, joined)
    found = await gram_qr(blocks(w), choice.gram_passes, setting.place, blocks=True)
    update, keep = joined(found.q).to(w.dtype), joined(found.keep)
    return Factor(update, torch.where(keep, update, v), joined(found.squares), keep)


async def _qr_raw(w: Tensor, v: Tensor, setting: Setting) -> Factor:
    """Householder QR of the gathered W with its signs as they fall: the published failure, kept for the record."""
    return await _householder(w, v, setting, lambda x: x, lambda x: x)


async def _householder(
    w: Tensor, v: Tensor, setting: Setting, split: Callable[[Tensor], Tensor], join: Callable[[Tensor], Tensor]
) -> Factor:
    place = setting.place
    whole = await place.shards.all_gather(w, dim=-2, part="W")
    q = join(reduced_q(split(whole[..., : place.m, :])))
    keep = leading(whole)
    q = torch.where(keep, q, torch.zeros_like(q))
    q = place.shards.share(pad(q, (0, 0, 0, whole.shape[-2] - place.m)), dim=-2)
    return Factor(q, torch.where(nonzero(whole), q, v), whole.double().square().sum(dim=-2, keepdim=True))


async def _exact_svd(m: Tensor, v: Tensor, setting: Setting) -> tuple[Tensor, Factor]:
    owners = setting.choice.orthonormalization == "all_to_all"
    pairs = await exact_svd(m, v.shape[-1], owners, setting.place)
    return pairs.left, Factor(pairs.right, torch.where(pairs.keep, pairs.right, v), pairs.squares, pairs.keep)


def _block_cost(rows: int, r: int, setting: Setting) -> tuple[Cost, ...]:
    assert setting.choice.block is not None
    k = min(setting.choice.block, r)
    blocks = setting.place.matrices * -(-r // k)
    if setting.choice.signs == "raw":
        return (householder_qr(setting.place.m, k, blocks),)
    return cholesky_qr(rows, k, blocks, 2 if setting.choice.gram_passes == 2 else 1)


def _colnorm_cost(rows: int, r: int, setting: Setting) -> tuple[Cost, ...]:
    # square, add, divide; read for the norms, read and written for the quotients
    numbers = float(setting.place.matrices * rows * r)
    return (Cost(3.0 * numbers, 3.0 * numbers, "elementwise", kernels=2),)


_BY_QR = frozenset({"orthonormalization", "gram_passes"})

RIGHT_FACTORS: dict[RightFactorName, RightFactor | Oracle] = {
    "qr_pos": RightFactor(_from_qr, _from_qr_cost, _BY_QR),
    "colnorm": RightFactor(_colnorm, _colnorm_cost),
    "polar": RightFactor(_from_qr, _from_qr_cost, _BY_QR),
    "interp": RightFactor(_from_qr, _from_qr_cost, _BY_QR | {"tau"}),
    "block_qr": RightFactor(_block_qr, _block_cost, frozenset({"gram_passes", "block", "signs"})),
    # of the whole W on every worker
    "qr_raw": RightFactor(_qr_raw, lambda rows, r, s: (householder_qr(s.place.m, r, s.place.matrices),)),
    "exact_svd": Oracle(
        _exact_svd,
        lambda rows, r, s: (exact_svd_cost(s.place, s.choice.orthonormalization == "all_to_all"),),
        frozenset({"orthonormalization"}),
    ),
}

__all__ = ["RIGHT_FACTORS", "Factor", "Oracle", "RightFactor", "RightFactorName", "RightFactorSettings", "Setting"]
