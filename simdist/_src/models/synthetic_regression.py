"""Synthetic matrix regression with a known optimum and a configurable spectrum, used to test invariants cheaply.

For each matrix X (rows x columns) the loss is ½ ||(X - X*) A^½||², where X* is the optimum, and A is symmetric and has
the configured eigenvalues in a random basis. The gradient (X - X*) A has approximately that spectrum. A worker's batch
adds linear terms <N, X - X*>, where N is the sum of per-step noise and a fixed per-worker offset.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import partial
from typing import Annotated, Self

import torch
from pydantic import Field, model_validator
from torch import Tensor

from simdist._src.base.settings import NonNegativeFloat, PositiveInt
from simdist._src.models.flops import count_flops
from simdist._src.models.stages import Layer, run_layers
from simdist._src.models.workload import ParamSpec, Size, Task, Unit, Workload, workloads
from simdist._src.worker.program.random import normal


@workloads.register("teacher")
class Teacher(Workload):
    """Matrix regression with a known optimum and a configurable spectrum (very cheap; for testing rank effects).

    Attributes:
        rows: Number of rows of each matrix (fan-out), and the length of the bias.
        columns: Number of columns of each matrix (fan-in).
        matrices: Number of matrices. Each is a separate FSDP unit.
        bias: Whether to add one vector parameter. It forms the root FSDP unit; without it there is no root unit.
        spectrum: Eigenvalues of the quadratic loss's curvature matrix. A number p means 1, 2^-p, 3^-p, ... (0 gives all
            ones). A list gives the leading eigenvalues and sets the rest to zero, which fixes the rank of the
            gradients.
        noise: Standard deviation of the noise in each gradient element, before division by sqrt(batch). Gradients are
            exact if ``noise`` and ``heterogeneity`` are both 0.
        heterogeneity: Scale of a fixed per-worker gradient offset. Workers 2k and 2k + 1 get opposite offsets, so the
            optimum is unchanged for an even number of workers. With gradient accumulation, each micro-batch counts as a
            worker.
        batch: Number of noise samples per worker and step.
    """

    name: str = "teacher"
    rows: PositiveInt = 16
    columns: PositiveInt = 12
    matrices: PositiveInt = 2
    bias: bool = True
    spectrum: NonNegativeFloat | Annotated[tuple[NonNegativeFloat, ...], Field(min_length=1)] = 1.0
    noise: NonNegativeFloat = 0.1
    heterogeneity: NonNegativeFloat = 0.0
    batch: PositiveInt = 1

    @model_validator(mode="after")
    def _check_spectrum(self) -> Self:
        if isinstance(self.spectrum, tuple) and len(self.spectrum) > self.columns:
            raise ValueError(
                f"got a spectrum of {len(self.spectrum)} eigenvalues for {self.columns} columns; "
                f"expected at most {self.columns}"
            )
        return self

    def eigenvalues(self) -> Tensor:
        """Return the eigenvalues of the quadratic loss's curvature matrix, float64 [columns]."""
        if isinstance(self.spectrum, tuple):
            given = torch.tensor(self.spectrum, dtype=torch.float64)
            return torch.cat((given, torch.zeros(self.columns - len(given), dtype=torch.float64)))
        return torch.arange(1, self.columns + 1, dtype=torch.float64) ** -self.spectrum

    def size(self) -> Size:
        matrices = self.matrices * self.rows * self.columns
        # Elements of the curvature matrices and of the per-sample noise.
        held = self.matrices * self.columns**2 + self.batch * matrices
        return Size(self.matrices + self.bias, matrices + self.bias * self.rows, held)

    def build(self, seed: int, dtype: torch.dtype, device: torch.device) -> TeacherTask:
        return TeacherTask(self, seed, dtype, device)


class TeacherTask(Task):
    """Synthetic matrix regression with a quadratic loss and a known optimum (the ``teacher`` workload).

    A batch holds gradient noise, as the coefficients of linear terms added to the loss: [batch, matrices, rows,
    columns] for the matrices and, if there is a bias, [batch, rows] for the bias.

    Attributes:
        optimum: The parameters that minimize the loss.
        root_a: Square roots of the loss's curvature matrices, [matrices, columns, columns].
    """

    joins = vectorises = True  # the loss is linear in a mean over samples

    def __init__(self, settings: Teacher, seed: int, dtype: torch.dtype, device: torch.device) -> None:
        self.settings = settings
        self._seed, self._dtype, self._device = seed, dtype, device
        self.data_hash = "none (synthetic)"
        self.samples_per_step = settings.batch
        self.units = _units(settings)
        self.optimum = {spec.name: self._draw("optimum", spec) for unit in self.units for spec in unit.params}

        eigenvalues = settings.eigenvalues().sqrt()
        bases = torch.linalg.qr(normal((settings.matrices, *2 * (settings.columns,)), seed, "basis"))[0]
        self.root_a = ((bases * eigenvalues) @ bases.mT).to(device, dtype)

        zeros = tuple(torch.zeros_like(noise) for noise in self.batch(0, 0))
        self.validation: Sequence[tuple[Tensor, ...]] = [zeros]

    def _draw(self, purpose: str, spec: ParamSpec) -> Tensor:
        values = normal(spec.shape, self._seed, f"{purpose}/{spec.name}") / math.sqrt(self.settings.columns)
        return values.to(torch.float32).to(self._device, self._dtype)

    def initial(self) -> dict[str, Tensor]:
        """Return normal parameters with std 1/sqrt(columns), drawn independently of the optimum."""
        return {spec.name: self._draw("initial", spec) for unit in self.units for spec in unit.params}

    def batch(self, slot: int, step: int) -> tuple[Tensor, ...]:
        s = self.settings
        shapes = [(s.matrices, s.rows, s.columns), *([(s.rows,)] if s.bias else [])]
        return tuple(self._linear(str(part), shape, slot, step) for part, shape in enumerate(shapes))

    def _linear(self, part: str, shape: tuple[int, ...], slot: int, step: int) -> Tensor:
        s = self.settings
        linear = torch.zeros((s.batch, *shape), dtype=torch.float64)
        if s.noise:
            for i in range(s.batch):
                # Seeded by the sample's position in the step's global batch.
                linear[i] += s.noise * normal(shape, self._seed, f"batch/{part}", slot * s.batch + i, step)
        if s.heterogeneity:
            sign = 1 if slot % 2 == 0 else -1
            linear += sign * s.heterogeneity * normal(shape, self._seed, f"heterogeneity/{part}", slot // 2)
        return linear.to(self._device, self._dtype)

    def loss(self, params: dict[str, Tensor], batch: tuple[Tensor, ...]) -> Tensor:
        """Return the quadratic loss plus a linear noise term from the batch. Both are 0 at the optimum.

        The quadratic loss is ½ Σ ||(X - X*) A^½||² + ½ ||b - b*||² for the matrices X with curvature A and the bias b.
        A star marks the optimum.
        """
        return run_layers(self.list_layers(), params, batch)

    def list_layers(self) -> list[Layer]:
        """Return one layer per term of the loss. They pass on the sum so far, which has the shape [1]."""
        names = [f"matrices.{i}" for i in range(self.settings.matrices)]
        layers = [Layer((name,), partial(self._add_matrix_term, i), (1,)) for i, name in enumerate(names)]
        if not self.settings.bias:
            return layers
        start = Layer((), lambda params, total, batch: torch.zeros(1, device=self._device), (1,))
        return [start, *layers, Layer(("bias",), self._add_bias_term)]

    def _add_matrix_term(self, i: int, params: dict[str, Tensor], total: Tensor, batch: tuple[Tensor, ...]) -> Tensor:
        dtype = params[f"matrices.{i}"].dtype
        if i == 0:
            total = torch.zeros(1, dtype=self.output_dtype or dtype, device=self._device)
        error = params[f"matrices.{i}"] - self.optimum[f"matrices.{i}"].to(dtype)
        outer = error @ self.root_a[i].to(dtype)
        total = self._add_terms(total, outer, batch[0][:, i].mean(0), error)
        return total[None] if self.settings.bias or i + 1 < self.settings.matrices else total

    def _add_bias_term(self, params: dict[str, Tensor], total: Tensor, batch: tuple[Tensor, ...]) -> Tensor:
        dtype = params["bias"].dtype
        error = params["bias"] - self.optimum["bias"].to(dtype)
        return self._add_terms(total, error, batch[1].mean(0), error)

    def _add_terms(self, total: Tensor, outer: Tensor, noise: Tensor, error: Tensor) -> Tensor:
        """Return the scalar ``total + ||outer||^2 / 2 + <noise, error>``."""
        dtype = torch.promote_types(error.dtype, torch.float32) if self.widens_loss else error.dtype
        return total.reshape(()) + outer.to(dtype).square().sum() / 2 + (noise.to(dtype) * error).sum()


def _units(settings: Teacher) -> tuple[Unit, ...]:
    shape = (settings.rows, settings.columns)
    a = torch.zeros(settings.columns, settings.columns)
    flops = count_flops(lambda params, a: params["x"] @ a, {"x": shape}, a)
    root = (Unit("root", (ParamSpec("bias", (settings.rows,), "vector"),), 0.0, 0.0, root=True),)
    names = [f"matrices.{i}" for i in range(settings.matrices)]
    matrices = tuple(Unit(name, (ParamSpec(name, shape, "matrix"),), *flops) for name in names)
    return (root if settings.bias else ()) + matrices
