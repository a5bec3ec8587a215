"""FRUGAL (Zmushko et al., arXiv 2411.07837): AdamW on a changing subspace, and signSGD on its complement.

The subspace is a random set of each matrix's columns (``CoordAdamW`` in fzmushko/FRUGAL). All workers draw the same
columns, and every shard holds part of each, so nothing is sent and the state is spread evenly. The paper's other
subspaces (whole matrices, single elements, projections) are not implemented.
"""

from __future__ import annotations

from typing import Any, ClassVar, Literal, NamedTuple

import torch
from torch import Tensor

from simdist._src.base.settings import Fraction, NonNegativeFloat, PositiveFloat, PositiveInt
from simdist._src.training.optimizers.adamw import AdamW, AdamWState
from simdist._src.training.optimizers.base import Decay, Rule, Stack, optimizers
from simdist._src.training.optimizers.moments import MomentOrder, bound_adam_mean, start_average
from simdist._src.training.optimizers.spectral import OptionalAuxiliary
from simdist._src.worker.program import Worker
from simdist._src.worker.program.random import stream
from simdist._src.worker.program.state_layout import StateLayout


class FrugalState(NamedTuple):
    """FRUGAL state for k selected columns.

    Attributes:
        mean: AdamW's first moment, ``[..., matrices, rows, k]``.
        square: AdamW's second moment, of the same shape.
        columns: indices of the selected columns, ``[..., matrices, 1, k]``.
        age: steps since the columns were selected, for the bias correction (:meth:`Stack.counter`).
        step: steps since the start, a scalar.
    """

    mean: Tensor
    square: Tensor
    columns: Tensor
    age: Tensor
    step: Tensor


@optimizers.register("frugal")
class Frugal(Rule):
    """FRUGAL: AdamW on random columns of each hidden matrix and signSGD on the others (arXiv 2411.07837).

    Every ``period`` steps, it selects new columns and resets their moments. Hidden matrices need ``density`` times
    AdamW's state.

    Bytes: None; all workers draw the same columns.

    Deviations: Only the variant with random columns is implemented, because it splits evenly over shards. The authors'
    pretraining scripts select whole matrices, and the paper also has an SVD projection.

    Checked against: Recorded outputs of ``CoordAdamW`` in fzmushko/FRUGAL c7ebe4c
    (``tests/training/optimizers/test_references.py``).

    Attributes:
        density: fraction of the columns that AdamW updates, rounded down to whole columns.
        period: number of steps between selections (``update_gap`` in the authors' code).
        betas: AdamW's decay rates.
        eps: term added to AdamW's denominator.
        stateless: direction for the other columns: the gradient's ``sign``, or the ``gradient`` itself.
        stateless_lr_scale: factor on the learning rate of the other columns. The paper uses 0.1 for fine-tuning.
        auxiliary: AdamW for embeddings, head and vectors. Null uses ``lr``, ``betas`` and ``eps``, as the paper does.
    """

    name: str = "frugal"
    density: Fraction = 0.25
    period: PositiveInt = 200
    betas: tuple[Decay, Decay] = (0.9, 0.999)
    eps: PositiveFloat = 1e-8
    stateless: Literal["sign", "gradient"] = "sign"
    stateless_lr_scale: NonNegativeFloat = 1.0
    auxiliary: OptionalAuxiliary = None

    by_matrix: ClassVar[bool] = True

    @property
    def _adamw(self) -> AdamW:
        return AdamW(lr=self.lr, betas=self.betas, eps=self.eps)

    def rule_for(self, role: str) -> Rule:
        return self if role == "matrix" else self.auxiliary or self._adamw

    def init(self, stack: Stack, x: Tensor, worker: Worker) -> FrugalState:
        return self._select_columns(stack, x, 0, worker)

    def _select_columns(self, stack: Stack, x: Tensor, step: int, worker: Worker) -> FrugalState:
        """Return the state with new columns and zero moments."""
        n, like = stack.shape[1], x.new_zeros((1,) * x.ndim, dtype=torch.int64)
        k = int(n * self.density)
        columns = stack.per_matrix(like, worker, lambda name: draw_permutation(n, worker.seed, name, step)[None, :k])
        mean, square = (start_average(x.new_empty(*x.shape[:-1], k), beta) for beta in self.betas)
        return FrugalState(mean, square, columns, stack.counter(x), torch.tensor(step, device="cpu"))

    async def update(
        self, stack: Stack, x: Tensor, grad: Tensor, state: Any, lr: float, worker: Worker
    ) -> tuple[Tensor, FrugalState]:
        if (step := int(state.step)) and step % self.period == 0:
            state = self._select_columns(stack, x, step, worker)
        direction = grad.sign() if self.stateless == "sign" else grad
        new = self.decayed(stack, x, lr) - lr * self.stateless_lr_scale * direction
        adamw = self._adamw.model_copy(update={"weight_decay": self.weight_decay})
        selected, moments = await adamw.update(
            stack,
            _gather_columns(x, state.columns),
            _gather_columns(grad, state.columns),
            AdamWState(state.mean, state.square, state.age),
            lr,
            worker,
        )
        # Simulated replicas can share parameters and gradients but have different moments.
        new, selected = new.to(x.dtype), selected.to(x.dtype)
        new = new.expand(*selected.shape[:-1], -1).scatter(-1, state.columns.expand_as(selected), selected)
        return new, FrugalState(moments.mean, moments.square, state.columns, moments.step, state.step + 1)

    def describe_state(self) -> dict[str, StateLayout]:
        return {"columns": "shared", "age": "shared"}

    def describe_moments(self) -> dict[str, MomentOrder]:
        return self._adamw.describe_moments()

    def bound_moments(self, state: Any) -> Any:
        return state._replace(mean=bound_adam_mean(state.mean, state.square, self.betas))


def draw_permutation(n: int, seed: int, name: str, step: int) -> Tensor:
    """Return the order in which the n columns of the matrix ``name`` are selected at a zero-based ``step``."""
    return torch.randperm(n, generator=stream(seed, f"frugal/{name}", step=step), device="cpu")


def _gather_columns(x: Tensor, columns: Tensor) -> Tensor:
    shape = torch.broadcast_shapes(x.shape[:-1], columns.shape[:-1])
    return x.expand(*shape, -1).gather(-1, columns.expand(*shape, -1))
