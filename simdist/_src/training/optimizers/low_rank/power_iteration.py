"""The step shared by Dion and Orth-Dion: one warm-started power iteration with error feedback.

The step numbers match the walkthrough in :mod:`simdist._src.training.optimizers.orth_dion`, which also lists the
collectives. For a stack of c matrices of shape m x n at rank r, each worker holds ``rows`` rows of the weights X, the
gradient G, the error-feedback residual R and the warm-start basis V. ``scale`` is a learning rate multiplier, such as
sqrt(m / n). The scalars ``keep`` and ``clear`` set how much of M = G + R stays in R, and how much of M's approximation
is removed:

    1. M = G + R                         [c, rows, n]
    2. P = M^T V, summed over shards     [c, n, r]
    3. U = orth(P)                       [c, n, r]      each matrix is orthonormalized by one worker
    4. W = M U                           [c, rows, r]
    5. Vbar = normalize(W)               [c, rows, r]   Dion: column normalization; Orth-Dion: QR
    6. X <- (1 - lr wd) X - lr scale Vbar U^T
    7. R <- keep M - clear W U^T
    8. V <- Vbar

The iteration runs on M^T, so that the dimension that FSDP shards (dim 0) is the contracted one. Using this orientation
on every mesh lets all meshes match one reference implementation. Published unsharded implementations may iterate on M
instead, which ``left_side`` selects. The step then runs on the transposed matrices, and P has m rows.

Step 3 divides the matrices among the FSDP ranks, or among the replicas if there is no sharding. With F shards, N
replicas, b bytes per factor element and ring(k) = (k-1)/k, the mean worker sends these bytes per matrix:

- Within an FSDP group: ``2 ring(F) n r b`` to reduce-scatter P and all-gather U, plus the bytes of step 5.
- Between replicas that average P and W instead of the gradient: ``2 ring(N) (n/F + m/F) r b``. If F does not divide c,
  this adds ``ring(F) n r b / F`` within the FSDP group (see
  :mod:`~simdist._src.training.optimizers.low_rank.left_factor`).
- Between unsharded replicas that all-reduce the gradient: another ``ring(N) n r b`` to all-gather U. If the step runs
  on the transposes, n becomes m. With Dion's default ``left_side``, n becomes max(m, n).

Replicas that exchange factors each keep their own residual. The residuals' mean is exact, but their deviations from it
decay only if they are all-reduced (``average_buffers_every``) or step 7 uses each replica's own W (``cleared: own``).
``right_factor="exact_svd"`` decomposes M directly: it has no P, and its replicas exchange gradients. See
:mod:`~simdist._src.training.optimizers.low_rank.factor_exchange` for factors that are sent with a codec.
"""

from __future__ import annotations

import math
from abc import abstractmethod
from collections.abc import Collection, Sequence
from functools import lru_cache, partial
from typing import Any, ClassVar, Literal, NamedTuple

import torch
from pydantic import model_validator
from torch import Tensor
from torch.nn.functional import pad

from simdist._src.base.errors import InputError
from simdist._src.base.settings import NonNegativeInt, PositiveFraction, PositiveInt, is_built_in
from simdist._src.training.optimizers.base import MeshShape, ParameterStates, Stack
from simdist._src.training.optimizers.low_rank import tensor_parallel
from simdist._src.training.optimizers.low_rank.descent import Descent
from simdist._src.training.optimizers.low_rank.diagnostics import record_low_rank_diagnostics
from simdist._src.training.optimizers.low_rank.factor_exchange import FactorExchange, FactorExchangeSettings
from simdist._src.training.optimizers.low_rank.intermediates import StepIntermediates
from simdist._src.training.optimizers.low_rank.left_factor import (
    LeftFactorName,
    PartialProduct,
    compute_left_factor,
    make_left_factor,
)
from simdist._src.training.optimizers.low_rank.right_factor import (
    RIGHT_FACTORS,
    ExactFactorMethod,
    FactorContext,
    FactorResult,
)
from simdist._src.training.optimizers.low_rank.sharded_qr import StackLayout
from simdist._src.training.optimizers.low_rank.variant import LowRankVariant as LowRankVariant
from simdist._src.training.optimizers.moments import MomentOrder
from simdist._src.training.optimizers.real_matrices import StackAxis
from simdist._src.training.optimizers.spectral import SpectralOptimizer, update_scale
from simdist._src.training.optimizers.stack import split_like
from simdist._src.training.optimizers.tensor_slices import TensorForm
from simdist._src.training.optimizers.trial_updates import Trial, are_same_updates, run_first_possible
from simdist._src.worker.counting.counter import call_uncounted, time_matmuls_as
from simdist._src.worker.linalg.blockwise import multiply_blockwise
from simdist._src.worker.linalg.fused_products import add_product
from simdist._src.worker.linalg.zero_padding import mark_nonzero_matrices, pad_batch
from simdist._src.worker.program import Worker
from simdist._src.worker.program.random import normal
from simdist._src.worker.program.rank_collapse import report_rank_loss
from simdist._src.worker.program.state_layout import StateLayout
from simdist._src.worker.program.step_pattern import StepPattern

#: The matrix dimension that U's columns run along. For a square matrix, ``longer`` and ``shorter`` mean the rows.
LeftSide = Literal["columns", "rows", "longer", "shorter"]
#: Overrides of these methods may read the tensors that an in-place step overwrites.
_STEP_HOOKS = ("update", "feed_back", "adapt", "collect_diagnostics", "update_size", "get_rank", "exchange_factor")
#: If replicas exchange factors, a stack's update may be split into this many batches, even if some owners are idle.
_MIN_BATCHES = 4


class LowRankState(NamedTuple):
    """State of a low-rank optimizer.

    A subclass that needs more state defines a NamedTuple with these three fields plus its own.
    :class:`LowRankOptimizer` updates only these three, using ``_replace``.

    Attributes:
        buffer: error-feedback residual R, this worker's rows, ``[matrices, rows, cols]``.
        basis: the basis V that starts the next power iteration, this worker's rows, ``[matrices, rows, rank]``.
        step: number of steps taken (a float64 scalar).
    """

    buffer: Tensor
    basis: Tensor
    step: Tensor


class LowRankOptimizer(FactorExchangeSettings, SpectralOptimizer):
    """Base class for Dion and Orth-Dion. Set exactly one of ``rank`` and ``rank_fraction``.

    Each step approximates the gradient plus the error-feedback residual as ``W U^T``, with orthonormal U. If these
    factors are smaller than the gradient, data-parallel replicas exchange them instead of the gradient.

    Subclasses implement :meth:`plan`, which chooses the normalization of W and the error-feedback coefficients, and
    :meth:`start`, which returns the power iteration's first basis. They can add state in :meth:`first_state`. If
    ``left_side`` transposes the matrices, ``first_state``, ``feed_back`` and ``adapt`` get the transposes too.

    An adaptive-rank optimizer overrides :meth:`feed_back` (the residual update) or :meth:`adapt` (the state after the
    step). To change the rank of the approximation, change the number of columns of ``state.basis``. To lower the rank
    for only one matrix, zero its trailing basis columns. Those columns stay zero in all factors, but are still sent.

    Attributes:
        rank: number of columns of the factors; at most the shorter side of every hidden-layer weight matrix.
        rank_fraction: rank as a fraction of each matrix's shorter side.
        rank_multiple: round the rank from ``rank_fraction`` up to a multiple of this, clamped to the matrix size.
        left_factor: method for orthonormalizing U. ``auto`` is two passes of shifted Cholesky QR, which a GPU runs for
            all matrices at once. It runs the others matrix by matrix: ``householder``, and microsoft/dion's ``rcqr``
            (randomized Cholesky QR), or ``cqr`` (plain Cholesky QR after a warmup). All give the same update up to
            rounding (see :mod:`simdist._src.training.optimizers.low_rank.left_factor`).
        cqr_warmup: number of initial steps in which ``left_factor: cqr`` uses ``rcqr``.
        left_side: matrix dimension that U runs along on an unsharded mesh: ``columns`` (n), ``rows`` (m), or the
            ``longer`` or ``shorter`` one. Sharded meshes always use ``columns``. Only ``columns`` therefore gives the
            same result on every mesh.
        state_dtype: ``bfloat16`` stores the residual and basis in bfloat16. Matmuls with them still run in the run's
            dtype, but are timed as bfloat16, as in microsoft/dion.
        average_buffers_every: if replicas exchange factors, the number of steps between averages of their residuals (a
            full-size all-reduce, named ``buffer`` in the communication log). 0 means never, as published.
        cleared: how a replica that exchanges factors updates its residual. ``average`` subtracts the replicas' mean
            low-rank approximation, as published, and lets the residuals drift apart. ``own`` subtracts the replica's
            own approximation, which gives the same mean residual with bounded drift.
    """

    #: Whether hooks need the step's gradient. Otherwise it is freed early, since per-replica gradients are large.
    keeps_gradient: ClassVar[bool] = False

    rank: PositiveInt | None = None
    rank_fraction: PositiveFraction | None = None
    rank_multiple: PositiveInt = 1
    left_factor: LeftFactorName = "auto"
    cqr_warmup: NonNegativeInt = 150
    left_side: LeftSide = "columns"
    state_dtype: Literal["same", "bfloat16"] = "same"
    average_buffers_every: NonNegativeInt = 0
    cleared: Literal["average", "own"] = "average"

    @model_validator(mode="after")
    def _one_rank(self) -> LowRankOptimizer:
        if (self.rank is None) == (self.rank_fraction is None):
            got = "neither" if self.rank is None else "both"
            advice = "set rank=16 or rank_fraction=0.25" if self.rank is None else "clear the other, as with rank=null"
            raise ValueError(f"got {got} of rank and rank_fraction; expected exactly one: {advice}")
        return self

    @property
    def averages_exactly(self) -> bool:
        return not self.encodes_factors  # unencoded factors are linear in the gradient, so averaging them is exact

    @property
    def _depends_on_signs(self) -> bool:
        """Whether the signs of U's columns affect training. The reference implementations have Householder's."""
        return self.plan().right._has_raw_signs

    @property
    def _left_method(self) -> LeftFactorName:
        return "householder" if self.left_factor == "auto" and self._depends_on_signs else self.left_factor

    @property
    def step_pattern(self) -> StepPattern:
        return StepPattern(self.average_buffers_every or 1, self.cqr_warmup if self.left_factor == "cqr" else 0)

    @property
    def tensor_form(self) -> TensorForm | None:
        # The simulated tensor-parallel step issues only the base class's requests, so a subclass must not change them.
        if self.adapts_costs or self.has_own_exchange or not (is_built_in(self) or _takes_plain_steps(self)):
            return None
        return tensor_parallel.select_form(self.plan().right)

    def _has_step_hooks(self) -> bool:
        return any(getattr(type(self), name) is not getattr(LowRankOptimizer, name) for name in _STEP_HOOKS)

    @classmethod
    def to_plan(cls, given: Collection[str]) -> dict[str, Any]:
        ranks = {"rank", "rank_fraction"}
        known = ranks & set(given) or any(cls.model_fields[key].default is not None for key in ranks)
        return super().to_plan(given) | ({} if known else {"rank_fraction": 0.25})

    @abstractmethod
    def plan(self) -> LowRankVariant:
        """Return the two choices that define this variant of Dion; each subclass implements this.

        They are how to normalize the update's right factor (e.g. by QR), and the coefficients of error feedback.
        """

    @abstractmethod
    def start(self, gaussian: Tensor) -> Tensor:
        """Return the power iteration's initial basis for one matrix, given a Gaussian sample ``[rows, rank]``."""

    def low_rank(self, shape: tuple[int, ...]) -> int:
        """Return the rank of the low-rank update for a matrix of this unsharded shape."""
        m, n = shape
        if self.rank_fraction is None:
            assert self.rank is not None
            return self.rank
        # Round like microsoft/dion: 0.07 * 100 is 7.000000000000001, which gives 8.
        multiples = math.ceil(self.rank_fraction * min(m, n) / self.rank_multiple)
        return min(multiples * self.rank_multiple, m, n)

    def check(self, shape: tuple[int, ...], name: str, mesh: MeshShape) -> None:
        low_rank = self.low_rank(shape)
        max_rank = min(shape)
        if low_rank > max_rank:
            raise InputError(
                f"got optimizer.rank {low_rank}, but the matrix {name!r} is {shape[0]} x {shape[1]}; expected at most "
                f"{max_rank}, or set optimizer.rank_fraction (e.g. 0.25) to scale the rank with each matrix"
            )

    def multiple(self, mesh: MeshShape) -> int:
        return mesh.owners

    def count_smallest_batch(self, stack: Stack) -> int:
        if self.adapts_costs or not self.syncs_replicas(stack.shape, stack.mesh):
            return super().count_smallest_batch(stack)
        return min(self.multiple(stack.mesh), math.ceil(len(stack.names) / _MIN_BATCHES))

    def syncs_replicas(self, shape: tuple[int, ...], mesh: MeshShape) -> bool:
        """Return whether replicas all-reduce a matrix's low-rank factors instead of its larger gradient."""
        m, n = shape
        smaller = (m + n) * self.low_rank(shape) < m * n
        by_factors = not isinstance(RIGHT_FACTORS[self.plan().right.right_factor], ExactFactorMethod)
        return mesh.replicas > 1 and smaller and by_factors and (self.rank_fraction is None or self.rank_fraction < 1)

    def _needs_transpose(self, stack: Stack) -> bool:
        """Return whether the power iteration is configured to run on the transposes of the weights in ``stack``."""
        m, n = stack.shape
        rows = {"columns": False, "rows": True, "longer": m >= n, "shorter": m <= n}
        return stack.mesh.shards * stack._slices == 1 and rows[self.left_side]

    def init(self, stack: Stack, x: Tensor, worker: Worker) -> Any:
        if self._needs_transpose(stack):
            return self.first_state(stack.transposed(), x.mT, worker)
        return self.first_state(stack, x, worker)

    def first_state(self, stack: Stack, x: Tensor, worker: Worker) -> Any:
        """Return the initial optimizer state: zero error feedback and a random start for the power iteration."""
        m = stack.shape[0]
        low_rank = self.low_rank(stack.shape)
        # All workers generate the same full V and then keep their own rows.
        whole = stack.per_matrix(x, worker, lambda name: self.start(normal((m, low_rank), worker.seed, f"V/{name}")))
        whole = pad(whole, (0, 0, 0, stack.mesh.shards * stack.rows - m))
        step = torch.zeros((), dtype=torch.float64)
        dtype = torch.bfloat16 if self.state_dtype == "bfloat16" else x.dtype
        basis = worker.mesh.shards.share(whole, dim=-2)[..., :: stack._slices]
        buffer = torch.zeros_like(x, dtype=dtype)
        return LowRankState(buffer, basis.to(dtype, copy=True), step)  # a view would keep all of V on every worker

    def orient(self, stack: Stack) -> Stack:
        return stack.transposed() if self._needs_transpose(stack) else stack

    def describe_state(self) -> dict[str, StateLayout]:
        # Replicas that exchange factors depend only on the mean of their residuals.
        return {"buffer": "mean_rows", "basis": "rows"}

    def describe_moments(self) -> dict[str, MomentOrder]:
        # The residual is the momentum. A mean of bases would not be orthonormal, so each replica keeps its own.
        return {"buffer": 1}

    def convert_states(self, states: ParameterStates, old: Stack, new: Stack, seed: int) -> ParameterStates:
        if old.turned == new.turned:
            return states
        # The residual can be transposed, but the basis spans the other side, so the power iteration starts again.
        converted = {}
        for name, state in states.items():
            basis = self.start(normal((new.shape[0], state["basis"].shape[-1]), seed, f"V/{name}"))
            converted[name] = state | {"buffer": state["buffer"].mT, "basis": basis.to(state["basis"])}
        return converted

    async def feed_back(self, stack: Stack, worker: Worker, seen: StepIntermediates, state: Any) -> Any:
        """Return ``state``, the optimizer state from before the step, with the new error-feedback residual.

        The new residual is ``keep * M - clear * A``, with coefficients from :meth:`plan`. M is ``seen.accumulated``,
        the sum of gradient and old residual. A is ``seen.captured``, M's approximation. Overrides may run collectives.
        """
        _, keep, clear = self.plan()
        with time_matmuls_as(self.multiplies_in(seen.accumulated)):
            return state._replace(buffer=add_product(seen.accumulated, seen.cleared, seen.u.mT, keep, -clear))

    async def adapt(self, stack: Stack, worker: Worker, seen: StepIntermediates, state: Any) -> Any:
        """Let a subclass adjust the optimizer state after each step, e.g. to change the rank of the approximation.

        ``state`` is already updated for the next step, and ``seen`` has this step's factors. The approximation's rank
        is the number of columns of ``state.basis``. All workers must choose the same number of columns.
        """
        return state

    def update_size(self, stack: Stack, state: Any) -> float | Tensor:
        """Return the learning rate multiplier, such as sqrt(outputs / inputs): a float or one per matrix."""
        return update_scale(self.scale, *stack.fans, state.basis.shape[-1])

    def get_rank(self, state: Any) -> int | Tensor:
        """Return the current rank of the low-rank update: an int, or a tensor with one rank per matrix."""
        return int(state.basis.shape[-1])

    def collect_diagnostics(self, stack: Stack, state: Any) -> dict[str, Tensor]:
        """Return extra metrics to log, as name -> one value per matrix, from the optimizer state before the step."""
        return {}

    async def update(
        self, stack: Stack, x: Tensor, grad: Tensor, state: Any, lr: float, worker: Worker
    ) -> tuple[Tensor, Any]:
        return await self._step(self.orient(stack), x, grad, state, lr, worker)

    async def update_in_place(
        self, stack: Stack, x: Tensor, grad: Tensor, state: Any, lr: float, worker: Worker
    ) -> Any:
        # Diagnostics read M after the step, and an averaged residual is one tensor that all replicas share.
        if self._has_step_hooks() or worker.measures or self.average_buffers_every or self._needs_transpose(stack):
            return None
        if not all(t.dtype == x.dtype and t.is_contiguous() for t in (x, grad, state.buffer)):
            return None
        # Stacked replicas that exchange factors have their own gradients, and share one copy of the weights.
        shares_weights = self.syncs_replicas(stack.shape, stack.mesh) and x.ndim > 3 and x.shape[1:] == grad.shape[1:]
        if not (shares_weights or x.shape == grad.shape == state.buffer.shape):
            return None
        nonzero = mark_nonzero_matrices(grad)[..., 0, 0]
        # Before their first step, stacked replicas share one residual.
        accumulated = state.buffer.add_(grad) if state.buffer.shape == grad.shape else grad.add_(state.buffer)
        descent, _ = await self._begin_descent(stack, accumulated, state, worker)
        self._report_rank_loss(stack, state, worker, descent.factor, nonzero)
        descent.move(x, lr, out=x)
        return descent.finish(state)

    def steps_in_place(self, state: Any, dtype: torch.dtype) -> bool:
        return not (self._has_step_hooks() or self.average_buffers_every)

    async def begin_in_place(
        self, stack: Stack, grads: Sequence[Tensor], state: Any, worker: Worker, keeps_state: bool
    ) -> Descent:
        stack = self.orient(stack)
        accumulated = state.buffer.to(grads[0].dtype, copy=keeps_state)
        torch._foreach_add_(split_like(accumulated.mT if stack.turned else accumulated, grads), list(grads))
        return (await self._begin_descent(stack, accumulated, state, worker))[0]

    async def _begin_descent(
        self, stack: Stack, accumulated: Tensor, state: Any, worker: Worker
    ) -> tuple[Descent, Tensor]:
        """Take steps 2 to 5, which hold all collectives. Return the remaining steps, and W."""
        state = state._replace(basis=state.basis.to(accumulated.dtype))
        u, w, sent, factor = await self._factors(stack, accumulated, state, worker)
        cleared = self._select_cleared(accumulated, u, w, sent)
        return Descent(self, self.plan(), stack, self.update_size(stack, state), accumulated, u, cleared, factor), w

    def _select_cleared(self, accumulated: Tensor, u: Tensor, w: Tensor, sent: Tensor | None) -> Tensor:
        """Return the factor W for error feedback, which subtracts ``W @ u^T`` from the momentum ``accumulated``.

        ``w`` is the replicas' mean W. ``sent`` is this replica's W after lossy compression, and takes priority if
        given. Otherwise the setting ``cleared`` selects ``w`` (``average``) or this replica's exact W (``own``).
        """
        if sent is not None:
            return sent
        return w if self.cleared == "average" else self._multiply(accumulated, u)

    async def _step(
        self, stack: Stack, x: Tensor, grad: Tensor, state: Any, lr: float, worker: Worker
    ) -> tuple[Tensor, Any]:
        """Take one optimizer step on the batch of weight shards ``x``; return the new weights and optimizer state.

        If ``stack`` is turned, the state is transposed, and ``x`` and ``grad`` are not.
        ``scenarios/one_file.py`` has a version without options, and ``tests/training/optimizers/references.py`` one
        unsharded.
        """
        if stack._slices > 1:
            return await tensor_parallel.simulate_step(self, stack, x, grad, state, worker)
        buffer_dtype = state.buffer.dtype
        basis_dtype = state.basis.dtype
        state = state._replace(buffer=state.buffer.to(x.dtype), basis=state.basis.to(x.dtype))

        # Step 1: M = G + R.
        grad = grad.mT if stack.turned else grad
        nonzero = mark_nonzero_matrices(grad)[..., 0, 0]
        kept_grad = grad if self.keeps_gradient or worker.measures else None
        accumulated = grad + state.buffer
        del grad

        # Steps 2 to 5: the power iteration, with all of its collectives.
        descent, w = await self._begin_descent(stack, accumulated, state, worker)
        factor = descent.factor
        self._report_rank_loss(stack, state, worker, factor, nonzero)

        # Step 6: X <- (1 - lr wd) X - lr scale Vbar U^T.
        with time_matmuls_as(self.multiplies_in(x)):
            new = descent.move(x, lr)

        # Step 7: R <- keep M - clear W U^T.
        seen = StepIntermediates(accumulated, descent.u, w, factor.update, factor.squares, kept_grad, descent.cleared)
        extra_metrics = self.collect_diagnostics(stack, state)
        state = await self.feed_back(stack, worker, seen, state)
        if self._should_average_buffers(stack, state):
            state = state._replace(buffer=await StackAxis.over_replicas(stack, worker).mean(state.buffer, "buffer"))
        if worker.measures:
            await record_low_rank_diagnostics(stack, worker, seen, state.buffer, extra_metrics)

        # Step 8: V <- Vbar. Adaptive-rank optimizers then resize the basis.
        state = state._replace(basis=factor.basis, step=state.step + 1)
        state = await self.adapt(stack, worker, seen, state)
        return new, state._replace(buffer=state.buffer.to(buffer_dtype), basis=state.basis.to(basis_dtype))

    def _report_rank_loss(
        self, stack: Stack, state: Any, worker: Worker, factor: FactorResult, nonzero: Tensor
    ) -> None:
        """Report the directions that matrices with a ``nonzero`` gradient lost."""
        report_rank_loss(worker, stack.names, state.step, factor.count_directions(), self.get_rank(state), nonzero)

    def multiplies_in(self, x: Tensor) -> torch.dtype:
        """Return the matmul dtype that the timing model assumes: bfloat16 for bfloat16 state, else ``x.dtype``."""
        return torch.bfloat16 if self.state_dtype == "bfloat16" else x.dtype

    def _multiply(self, m: Tensor, u: Tensor) -> Tensor:
        with time_matmuls_as(self.multiplies_in(m)):
            return multiply_blockwise(m, u)

    def _should_average_buffers(self, stack: Stack, state: Any) -> bool:
        every = self.average_buffers_every
        return every > 0 and (int(state.step) + 1) % every == 0 and self.syncs_replicas(stack.shape, stack.mesh)

    async def _factors(
        self, stack: Stack, accumulated: Tensor, state: Any, worker: Worker
    ) -> tuple[Tensor, Tensor, Tensor | None, FactorResult]:
        """Approximate M (``accumulated``, the gradient plus error feedback) as ``W U^T`` by one power iteration.

        Returns, in order:

        - The orthonormal U, ``[..., matrices, columns of M, rank]``.
        - ``W = M U``, ``[..., matrices, local rows of M, rank]``, averaged over replicas.
        - This replica's own W after lossy compression, or None if the optimizer does not compress W.
        - The normalized W, which the weight update uses.
        """
        m, n = stack.shape
        compressed = self.syncs_replicas(stack.shape, stack.mesh)
        context = FactorContext(self.plan().right, StackLayout(m, n, stack.count, worker, len(stack.names)))
        right = RIGHT_FACTORS[context.choice.right_factor]
        if isinstance(right, ExactFactorMethod):
            u, factor = await right.apply(accumulated, state.basis, context)
            return u, self._multiply(accumulated, u), None, factor
        exchange = None
        if compressed and self.encodes_factors:
            # The step only seeds noise, unless a subclass reads it from its channel.
            exchange = FactorExchange(
                self, stack, worker, call_uncounted(partial(int, state.step)), self.get_rank(state)
            )
        step = int(state.step) if self._left_method in ("rcqr", "cqr") else 0  # only these methods depend on it
        orth = partial(make_left_factor, name=self._left_method, seed=worker.seed, step=step, warmup=self.cqr_warmup)
        # Step 2: P = M^T V. Each n x r partial product can exceed the shard's size, so it is computed lazily.
        term = PartialProduct(worker, accumulated, state.basis, self.multiplies_in(accumulated))
        u = await compute_left_factor(stack, term, orth, compressed, exchange)
        sent = None
        if exchange is not None:
            w, sent = await exchange.average_right(self._multiply(accumulated, u))
        elif compressed:
            replicas = StackAxis.over_replicas(stack, worker)
            products = worker.ops.lazily(lambda m, u: self._multiply(m, u).narrow(-3, 0, replicas.sent), accumulated, u)
            w = pad_batch(await replicas.axis.mean(products, part="W"), -3, stack.count)
        else:
            w = self._multiply(accumulated, u)
        return u, w, sent, await right.apply(w, state.basis, context)


@lru_cache(maxsize=256)
def _takes_plain_steps(rule: LowRankOptimizer) -> bool:
    """Return whether the optimizer ``rule``, a user's subclass, behaves like its base class despite its overrides.

    The check compares the updates and collectives on two small random matrices, with and without the overrides.
    """

    def compare(trial: Trial) -> bool:
        plain = trial.rule.model_copy()
        vars(plain).update({name: partial(getattr(LowRankOptimizer, name), plain) for name in _STEP_HOOKS})
        result = trial.run()
        expected = trial._replace(rule=plain).run()
        return result.requests == expected.requests and are_same_updates(result.updates, expected.updates)

    stack = Stack.of(("a", "b"), (96, 48), 48, 2, MeshShape(2, 2), rule.matrix_decay)
    return bool(run_first_possible(rule, stack, compare))
