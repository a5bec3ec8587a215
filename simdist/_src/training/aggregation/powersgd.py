"""PowerSGD (arXiv 1905.13727; epfml/powersgd): low-rank gradient compression with error feedback."""

from __future__ import annotations

import math
from typing import Any, ClassVar, Literal, NamedTuple

import torch
from torch import Tensor

from simdist._src.base.settings import NonNegativeInt, PositiveFloat, PositiveInt
from simdist._src.training.aggregation.compression import Compression, ReductionContext, compressions
from simdist._src.training.aggregation.matrix_view import MatrixView
from simdist._src.worker.linalg.orthonormalize import orthonormalize
from simdist._src.worker.program.random import normal
from simdist._src.worker.program.rank_collapse import report_rank_loss
from simdist._src.worker.program.state_layout import StateLayout
from simdist._src.worker.program.step_pattern import StepPattern


class PowerSGDState(NamedTuple):
    """PowerSGD state for an m x n gradient at rank r: the error-feedback residual and the previous factors.

    Attributes:
        error: residual, m x n; differs between workers.
        left: left factor, m x r, identical on all ranks; empty unless ``alternate`` is set.
        right: right factor, n x r, identical on all ranks.
        step: number of reductions so far.
    """

    error: Tensor
    left: Tensor
    right: Tensor
    step: Tensor


class _StackState(NamedTuple):
    """:class:`PowerSGDState` for a shard's own matrices of a stack, whose factors move with them to another mesh."""

    error: Tensor
    lefts: Tensor
    rights: Tensor
    step: Tensor


@compressions.register("powersgd")
class PowerSGD(Compression):
    """PowerSGD: all-reduces two rank-r factors instead of the gradient, with error feedback (arXiv 1905.13727).

    For the gradient G and residual e: ``D = G + e``; ``P = orth(mean D Q)``; ``Q = mean D^T P``; ``e = D - P Q^T``. The
    optimizer receives ``P Q^T``. ``matrices`` selects the m x n matrix D.

    Only the averaged factors are used, so all ranks get the same result, and e also captures any rounding of the
    factors.

    Vectors are averaged normally, as are matrices that compress too little (``min_rate``) or are smaller than the rank.

    Bytes: On a ring of w ranks, each worker sends ``2 (w - 1)/w (m + n) r b`` bytes, where b is the element size of
    ``wire.factors``. With ``matrices: whole``, each of F shards sends 1 / F of that, and ``(F - 1)/F (m + 2 n) r b`` to
    the other shards.

    Deviations: ``start`` and ``alternate`` differ from the public code as described below. Reducing over ``shards``
    goes beyond the paper: P and Q of the full matrix are all-reduced instead of the reduce-scatter. Each worker then
    keeps a full-size residual, which defeats the memory savings of sharding.

    Checked against: PyTorch's DDP hook (``tests/training/aggregation/test_powersgd_hook.py``), and recorded outputs of
    epfml/powersgd f07be92 (``tests/training/aggregation/test_references.py``).

    Attributes:
        rank: number of columns r of the factors.
        start: number of uncompressed steps before compression begins. 0 is the paper's algorithm and suits dry runs and
            short runs. For long training, PyTorch's hook waits 1000 steps and epfml's code 100.
        min_rate: minimum compression ratio. A matrix is compressed if ``mn > min_rate (m + n) r``, as in PyTorch's
            hook; with ``alternate``, if ``mn > min_rate (m + n) r / 2``, as in epfml's code.
        alternate: send one factor per step, alternating sides, which halves the bytes. This follows epfml's later code,
            except that its workers subtract their own P Q_i^T rather than the mean, which gives the same means with
            less spread between residuals.
        error_feedback: keep the residual e; if false, the compression error is discarded.
        warm_start: start from the previous Q; if false, from a new Gaussian at every step.
        matrices: with ``whole``, the shards factor each matrix together, and each expert of a stack separately, which
            gives the same result for any number of shards. A convolution's kernel is one matrix, as in PyTorch's hook.
            With ``shard``, each worker factors its own rows, with all dimensions after the first flattened, so that
            every shard sends a Q. Between shards, the gradients are not yet divided, and both act like ``shard``.
    """

    name: str = "powersgd"
    rank: PositiveInt = 1
    start: NonNegativeInt = 0
    min_rate: PositiveFloat = 2.0
    alternate: bool = False
    error_feedback: bool = True
    warm_start: bool = True
    matrices: Literal["shard", "whole"] = "whole"

    residuals: ClassVar[tuple[str, ...]] = ("error",)

    @property
    def step_pattern(self) -> StepPattern:
        return StepPattern(2 if self.alternate else 1, self.start)

    @property
    def spans_shards(self) -> bool:
        return self.matrices == "whole"

    def takes(self, shape: tuple[int, ...]) -> bool:
        if len(shape) < 2:
            return False
        m, n = shape[0], math.prod(shape[1:])
        sent = (m + n) * self.rank / (2 if self.alternate else 1)
        return self.rank <= min(m, n) and m * n > self.min_rate * sent

    def _is_joint(self, scatter: bool) -> bool:
        """Return whether the shards factor a matrix together. Before a reduce-scatter, each still has all of it."""
        return self.spans_shards and not scatter

    def _view(self, link: ReductionContext) -> MatrixView:
        return MatrixView.from_parameter(link) if self._is_joint(link.scatter) else MatrixView.from_shard(link)

    def init(self, link: ReductionContext, x: Tensor) -> Any:
        view = self._view(link)
        alike = link.worker.ops.alike
        if self.alternate:
            left = self._sample_factor(view, x, is_left=True)
            right = alike(x.new_zeros(*view.batch, view.columns.length, self.rank))
        else:
            left = alike(x.new_zeros(0, self.rank))
            right = self._sample_factor(view, x, is_left=False)
        kind = _StackState if view.splits_batch else PowerSGDState
        return kind(view.flatten(x).clone(), left, right, torch.zeros((), dtype=torch.int64))

    def _sample_factor(self, view: MatrixView, like: Tensor, is_left: bool, step: int | None = None) -> Tensor:
        """Sample a Gaussian factor that is equal on all ranks and for all matrices, and zero in padding rows."""
        link = view.link
        length = (view.rows if is_left else view.columns).length
        drawn = normal((length, self.rank), link.worker.seed, f"powersgd/{link.name}", step=step)
        factor: Tensor = link.worker.ops.alike(drawn.to(like).expand(*view.batch, -1, -1).contiguous())
        if is_left and link.real is not None and not self._is_joint(link.scatter):
            factor = torch.where(view.flatten(link.shaped(link.real)).any(-1, keepdim=True), factor, 0)
        return factor

    async def mean(self, x: Tensor, state: Any, link: ReductionContext) -> tuple[Tensor, Any]:
        step = state.step + 1
        if int(step) <= self.start:
            return await _plain_mean(x, link), state._replace(step=step)
        view = self._view(link)
        old = PowerSGDState(*state) if view.splits_batch else state
        gradient = view.flatten(x)
        target = gradient + old.error if self.error_feedback else gradient
        matrices = view.to_matrices(target)
        left, right = await self._factors(matrices, old, int(step) - self.start, view)
        if not view.batch:  # an expert's gradient has a low rank whenever it receives few tokens
            directions = ((left != 0).any(-2) & (right != 0).any(-2)).sum(-1, keepdim=True)
            nonzero = (gradient.amax((-2, -1)) > 0) | (gradient.amin((-2, -1)) < 0)
            report_rank_loss(link.worker, [link.name], int(step), directions, self.rank, nonzero.unsqueeze(-1))
        approximation = view.multiply(left, right)
        if link.real is not None:
            # If P is rank-deficient, QR completes it with directions that can extend into padding rows.
            approximation = torch.where(view.flatten(link.shaped(link.real)), approximation, 0)
        error = target - approximation if self.error_feedback else old.error
        result = approximation
        if link.scatter:
            result = link.axis.share(approximation.unflatten(-2, (link.axis.size, -1)), -3).squeeze(-3)
        kept = _replace_zero_columns(left, old.left) if self.alternate else old.left
        kind = _StackState if view.splits_batch else PowerSGDState
        state = kind(error, kept, _replace_zero_columns(right, old.right), step)
        return result.reshape(*result.shape[: -view.dims], *link.shape), state

    async def _factors(
        self, target: Tensor, state: PowerSGDState, step: int, view: MatrixView
    ) -> tuple[Tensor, Tensor]:
        by_left = self.alternate and step % 2 == 1
        previous = state.left if by_left else state.right
        if not self.warm_start:
            previous = self._sample_factor(view, target, by_left, step)
        elif self.alternate and step > 1:
            # A state that restarts in every round has no right factor, and would always have the same left factor.
            is_warm = state.right.any((-2, -1), keepdim=True)
            previous = torch.where(is_warm, previous, self._sample_factor(view, target, by_left, step))
        if by_left:
            left = orthonormalize(previous)
        elif self.alternate:
            right = orthonormalize(previous)
            return await view.average_left(target, right), right
        else:
            left = orthonormalize(await view.average_left(target, _rescale(previous)))
        return left, await view.average_right(target, left)

    def describe_state(self, scatter: bool) -> dict[str, StateLayout]:
        layouts = super().describe_state(scatter)
        if self._is_joint(scatter):
            return layouts | {"left": "warm_start", "right": "warm_start", "lefts": "rows", "rights": "rows"}
        return layouts | {"left": "mean_whole" if scatter else "rows", "right": "warm_start"}

    def memory(self, state: Any, link: ReductionContext) -> dict[str, Tensor]:
        return {"error": state.error.flatten(-self._view(link).dims)} if self.error_feedback else {}


def _rescale(q: Tensor) -> Tensor:
    """Scale each right factor by a power of two to a magnitude near 1, so that the next matmul cannot overflow.

    The factor is as large as the gradients, so its product with them would be as large as their square. Only its span
    matters.
    """
    exponent = q.abs().amax((-2, -1), keepdim=True).frexp().exponent
    # Clamp the exponent because ldexp multiplies by a float32.
    return torch.ldexp(q, -exponent.clamp(-126, 126))


def _replace_zero_columns(new: Tensor, old: Tensor) -> Tensor:
    """Return ``new`` with its zero columns replaced by those of ``old``.

    Power iteration never recovers from a zero column, so one step of zero gradients would otherwise stop all later
    communication.
    """
    return torch.where((new != 0).any(-2, keepdim=True), new, old)


async def _plain_mean(x: Tensor, link: ReductionContext) -> Tensor:
    if not link.scatter:
        mean: Tensor = await link.axis.mean(x)
        return mean
    dim = -link.dims
    scattered: Tensor = await link.axis.reduce_scatter(x, dim, mean=True)
    return scattered.squeeze(dim)
