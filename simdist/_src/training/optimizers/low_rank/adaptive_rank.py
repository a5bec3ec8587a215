"""Base class for Ada-Orth-Dion and AdaDion, whose rank tracks the effective rank of the momentum.

Each matrix in a stack (a batch of same-shape parameters) has its own rank, but the stack's factors are batched and sent
with a common number of columns k. Columns beyond a matrix's rank are zero in every factor. They do not affect the
result, but they count toward bytes sent. ``wire_form`` selects k:

- ``active``: the largest rank in the stack at this step;
- ``pad_to_cap``: always the maximum rank, as in AdaDion V2 under FSDP, so a lower rank saves no bytes. (V2 also
  all-reduces the column norms twice; simdist does so once.)

The communication volume is that of ``low_rank/power_iteration.py`` at rank k. Ranks need no communication of their own,
because the controller reads column norms that the right factor has already all-reduced. If the right factor does not
provide them, one more all-reduce of one 4-byte scalar per column is needed.

Same-shape parameters share a stack and therefore a width, whereas the authors' single-GPU code treats each matrix
separately. The values are the same either way, and so are the bytes if a stack holds one matrix.
"""

from __future__ import annotations

import math
from typing import Any, ClassVar, Literal, NamedTuple

import torch
from pydantic import model_validator
from torch import Tensor
from torch.nn.functional import pad

from simdist._src.base.errors import InputError
from simdist._src.base.settings import PositiveFraction
from simdist._src.training.optimizers.base import MeshShape, ParameterStates, Stack
from simdist._src.training.optimizers.cost_accounting import record_compute
from simdist._src.training.optimizers.low_rank.intermediates import StepIntermediates
from simdist._src.training.optimizers.low_rank.power_iteration import LowRankOptimizer
from simdist._src.training.optimizers.low_rank.rank_controller import RankController, RankState, active_columns
from simdist._src.training.optimizers.low_rank.sharded_qr import to_statistic_dtype
from simdist._src.training.optimizers.real_matrices import StackAxis
from simdist._src.worker.linalg.costs import Cost, householder_qr_cost
from simdist._src.worker.linalg.meta_tensor_branching import decide
from simdist._src.worker.linalg.orthonormalize import orthonormalize
from simdist._src.worker.program import Worker
from simdist._src.worker.program.random import normal
from simdist._src.worker.program.state_layout import StateLayout


class AdaptiveState(NamedTuple):
    """State of an adaptive-rank optimizer: the fields of :class:`LowRankState` and of :class:`RankState`."""

    buffer: Tensor
    basis: Tensor
    step: Tensor
    rank: Tensor
    erank: Tensor
    error: Tensor


class RankChange(NamedTuple):
    """A rank change at the end of a step, to be applied to every per-column tensor in the state.

    Attributes:
        before: ranks before the change, ``[..., matrices]``.
        after: ranks after the change, ``[..., matrices]``.
        order: column permutation to apply before truncating, ``[..., matrices, old width]``; None keeps the order.
        width: new number of factor columns, common to all matrices in the batch.
    """

    before: Tensor
    after: Tensor
    order: Tensor | None
    width: int

    def apply(self, x: Tensor) -> Tensor:
        """Reorder and resize the columns of the factor ``x`` to ``width``, zeroing dropped and new columns."""
        if self.order is not None:
            x = x.gather(-1, self.order.unsqueeze(-2).expand(x.shape))
        x = pad(x, (0, max(0, self.width - x.shape[-1])))[..., : self.width]
        kept = active_columns(torch.minimum(self.before, self.after), self.width).unsqueeze(-2)
        return torch.where(kept, x, torch.zeros_like(x))


class AdaptiveRankOptimizer(RankController, LowRankOptimizer):
    """Base class for low-rank optimizers that adapt the rank of each matrix at every step.

    The initial rank is ``rank``, or ``rank_fraction`` of the shorter side (rounded up), clamped to the maximum rank.
    ``rank_multiple`` applies only to the ranks that the controller chooses. New columns of the power iteration's basis
    are Gaussian and identical on all meshes. See :mod:`simdist._src.training.optimizers.low_rank.adaptive_rank` for the
    communication volume.

    Attributes:
        growth: initialization of new basis columns: unit norm (``normalized``) or mutually ``orthonormal``.
        sort_before_drop: when the rank falls, drop the columns with the smallest norms. If false, drop the last
            columns, as the authors do.
        replica_sync: payload that replicas exchange: ``factors``, ``gradients``, or ``auto`` for whichever is smaller
            at the maximum rank (as in AdaDion V2).
        wire_form: number of factor columns sent: the largest rank in use (``active``) or always the maximum rank
            (``pad_to_cap``).
    """

    rank_fraction: PositiveFraction | None = 0.25
    wire_form: Literal["active", "pad_to_cap"] = "active"
    growth: Literal["normalized", "orthonormal"] = "normalized"
    sort_before_drop: bool = False
    replica_sync: Literal["auto", "factors", "gradients"] = "auto"

    adapts_costs: ClassVar[bool] = True

    @model_validator(mode="before")
    @classmethod
    def _either_rank(cls, given: Any) -> Any:
        """If the user sets only one of ``rank`` and ``rank_fraction``, clear the default of the other."""
        if isinstance(given, dict):
            for key, other in (("rank", "rank_fraction"), ("rank_fraction", "rank")):
                if given.get(key) is not None and other not in given:
                    given = {**given, other: None}
        return given

    def low_rank(self, shape: tuple[int, ...]) -> int:
        """Return the initial low-rank factor width for a matrix of this unsharded shape."""
        first = self.rank
        if first is None:
            assert self.rank_fraction is not None
            # Round like AdaDion V2 and the base class: 0.07 * 100 is 7.000000000000001, which gives 8.
            first = math.ceil(self.rank_fraction * min(shape))
        return min(first, self.rank_cap(shape))

    def check_stacked(self, name: str) -> None:
        raise InputError(
            f"got optimizer {self.name!r} for {name!r}, a batch of matrices in which each shard holds different "
            "matrices, so adaptive ranks and message sizes would differ between shards; expected a fixed-rank "
            f"optimizer such as orth_dion, or workload.roles {{{name}: vector}}"
        )

    def syncs_replicas(self, shape: tuple[int, ...], mesh: MeshShape) -> bool:
        (m, n), cap = shape, self.rank_cap(shape)
        smaller = cap < min(m, n) and (m + n) * cap < m * n
        return mesh.replicas > 1 and (self.replica_sync == "factors" or (self.replica_sync == "auto" and smaller))

    def first_state(self, stack: Stack, x: Tensor, worker: Worker) -> Any:
        state, first = super().first_state(stack, x, worker), self.low_rank(stack.shape)
        rank = torch.tensor([first] * len(stack.names) + [0] * (stack.count - len(stack.names)), device=x.device)
        rank = rank.reshape((1,) * (x.ndim - 3) + rank.shape)
        basis = pad(state.basis, (0, self._width(stack, rank) - first))
        erank = rank.double()
        return AdaptiveState(state.buffer, basis, state.step, rank, erank, torch.zeros_like(erank))

    def describe_state(self) -> dict[str, StateLayout]:
        return super().describe_state() | {"rank": "shared", "erank": "shared", "error": "shared"}

    def convert_states(self, states: ParameterStates, old: Stack, new: Stack, seed: int) -> ParameterStates:
        # All matrices of a stack have the same number of columns, of which those beyond a matrix's rank are zero.
        width = self._width(new, torch.stack([state["rank"] for state in states.values()]))
        active = {name: state | {"basis": state["basis"][:, : state["rank"]]} for name, state in states.items()}
        return {
            name: state | {"basis": pad(state["basis"], (0, width - state["basis"].shape[-1]))}
            for name, state in super().convert_states(active, old, new, seed).items()
        }

    def _width(self, stack: Stack, rank: Tensor) -> int:
        if self.wire_form == "pad_to_cap":
            return self.rank_cap(stack.shape)
        return decide(rank.max(), planned=self.low_rank(stack.shape))

    def update_size(self, stack: Stack, state: Any) -> float | Tensor:
        size = super().update_size(stack, state)
        if self.scale != "rank_comp":
            return size
        # The base class scales by the common width; convert to each matrix's own rank.
        ratio = state.basis.shape[-1] / state.rank.clamp(min=1).double()
        per_matrix: Tensor = (size * ratio.sqrt()[..., None, None]).to(state.basis.dtype)
        return per_matrix

    def get_rank(self, state: Any) -> Tensor:
        rank: Tensor = state.rank
        return rank

    def collect_diagnostics(self, stack: Stack, state: Any) -> dict[str, Tensor]:
        return {"rank": state.rank}

    async def adapt(self, stack: Stack, worker: Worker, seen: StepIntermediates, state: Any) -> Any:
        squares = seen.squares
        if squares is None:
            local = to_statistic_dtype(seen.w.double().square().sum(dim=-2, keepdim=True), like=seen.w)
            squares = await StackAxis.over_shards(stack, worker).sum(local, "norms", "statistics")
        lengths = squares.squeeze(-2).double().sqrt()
        error = await self._relative_error(stack, worker, seen) if self.quality_control else None
        before = RankState(state.rank, state.erank, state.error)
        after = self.observed(before, int(state.step), self.rank_cap(stack.shape), lengths, error)
        order = self._order(lengths, before.rank, after.rank) if self.sort_before_drop else None
        change = RankChange(before.rank, after.rank, order, self._width(stack, after.rank))
        basis = change.apply(state.basis) + await self._sample_new_columns(stack, worker, change, state)
        return self.followed(change, state._replace(**after._asdict(), basis=basis))

    def followed(self, change: RankChange, state: Any) -> Any:
        """Apply a rank change to any other per-column state. Subclasses override this; the default is a no-op."""
        return state

    async def _relative_error(self, stack: Stack, worker: Worker, seen: StepIntermediates) -> Tensor:
        """Return each matrix's low-rank approximation error relative to its Frobenius norm, ``[..., matrices]``.

        If replicas exchange factors, the squared norms are averaged over replicas first.
        """
        parts = (seen.accumulated - seen.captured, seen.accumulated)
        squares = torch.stack([x.double().square().sum(dim=(-2, -1)) for x in parts], dim=-1)
        squares = await reduce_squares(self, stack, worker, to_statistic_dtype(squares, like=seen.accumulated), "error")
        error_norm, matrix_norm = squares.double().sqrt().unbind(-1)
        return error_norm / (matrix_norm + 1e-12)

    def _order(self, lengths: Tensor, before: Tensor, after: Tensor) -> Tensor:
        """Return a column permutation per matrix: by descending norm if its rank falls, else the identity."""
        width = lengths.shape[-1]
        ranked = torch.where(active_columns(before, width), lengths, -1.0)
        falling = ranked.argsort(dim=-1, descending=True, stable=True)
        return torch.where((after < before).unsqueeze(-1), falling, torch.arange(width, device=lengths.device))

    async def _sample_new_columns(self, stack: Stack, worker: Worker, change: RankChange, state: Any) -> Tensor:
        """Return random basis columns where a matrix's rank grows, else zeros, ``[..., matrices, rows, width]``."""
        m, like = stack.shape[0], state.basis
        whole = like.new_zeros((stack.count, stack.mesh.shards * stack.rows, change.width))
        costs: list[Cost] = []
        for i, name in enumerate(stack.names):
            # A dry run has no column norms, so it keeps the initial rank.
            first = self.low_rank(stack.shape)
            before, after = (decide(rank[..., i], planned=first) for rank in (change.before, change.after))
            if after <= before:
                continue
            new = normal((m, after - before), worker.seed, f"V/{name}", step=int(state.step))
            if self.growth == "orthonormal":
                new, cost = orthonormalize(new), householder_qr_cost(m, after - before)
            else:
                cost = Cost(3.0 * new.numel(), 3.0 * new.numel(), "elementwise")
                new = new / torch.linalg.vector_norm(new, dim=0)
            whole[i, :m, before:after] = new.to(whole)
            costs.append(cost)
        await record_compute(worker, like.dtype, *costs)
        whole = whole.reshape((1,) * (like.ndim - 3) + whole.shape)
        columns: Tensor = worker.mesh.shards.share(whole, dim=-2)
        return columns


async def reduce_squares(rule: LowRankOptimizer, stack: Stack, worker: Worker, squares: Tensor, part: str) -> Tensor:
    """Sum partial squared norms ``[..., matrices, k]`` over shards, and average them over replicas that differ."""
    squares = await StackAxis.over_shards(stack, worker).sum(squares, part, "statistics", dim=-2)
    if rule.syncs_replicas(stack.shape, stack.mesh):
        squares = await StackAxis.over_replicas(stack, worker).mean(squares, part, "statistics", dim=-2)
    return squares
