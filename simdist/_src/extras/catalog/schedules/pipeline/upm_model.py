"""A decoder in which each pipeline stage keeps the residual stream in a basis of its own (see :mod:`.upm`)."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from math import prod
from typing import Any, NamedTuple

import torch
from torch import Tensor

from simdist._src.base.errors import InputError
from simdist._src.extras.catalog.schedules.pipeline.adapted_decoder import AdaptedDecoder
from simdist._src.models.residual_stream import METRIC_SUFFIX
from simdist._src.models.stages import Layer
from simdist._src.models.workload import ParamSpec, Task, Unit
from simdist._src.training.parallelism.layout import Values
from simdist._src.training.parallelism.pass_order import sequential_segments
from simdist._src.training.parallelism.pipeline.stage_task import StageTask
from simdist._src.worker.program.random import stream


class StageRoles(NamedTuple):
    """The parameters of a stage that depend on a basis.

    Attributes:
        readers: Those that become ``U T^-T`` when the stage's stream becomes ``x T``. They include the next two.
        bridge: The matrix [width, width] from this stage's basis to the next one's, for whose stream it is a writer.
            None in the last stage.
        metric: The matrix Q of the stage's norms. None if the basis is always orthonormal.
        writers: Those that become ``T^T W``.
    """

    readers: frozenset[str]
    bridge: str | None
    metric: str | None
    writers: frozenset[str]


class MorphedDecoder(AdaptedDecoder):
    """A decoder with frozen norm gains, a bridge after each stage but the last and, if needed, metrics for its norms.

    The bridges start as identities and the metrics as random orthogonal matrices, so the initial function is that of
    ``base``. Neither is trained.

    Args:
        orthogonal: Whether all transforms are orthogonal. They then preserve the norms, which need no metric.

    Raises:
        InputError: If the head is tied to the embedding.
    """

    def __init__(self, base: Task, stages: Sequence[StageTask], method: str, orthogonal: bool, seed: int) -> None:
        super().__init__(base, method)
        if self.stream.token_table in self.stream.readers:
            raise InputError(
                f"workload.tied: got true with schedule {method!r}; expected false, because the first and the last "
                "stage would need the same matrix in different bases"
            )
        self._seed, self.roles = seed, list[StageRoles]()
        self._segments = list(base.stretches or sequential_segments(base.units))
        self._units = {unit.name: self._freeze_gains(unit) for unit in base.units}
        for stage in stages:
            span, names = range(stage.segments[0].start, stage.segments[-1].stop), stage.model.params
            bridge = None if stage.is_last else f"stages.{stage.index}.bridge"
            metric = None if orthogonal or not stage.index else f"stages.{stage.index}.metric"
            if metric is not None:
                self._add_matrix(metric, span[0])
                for index in span:
                    self._use_metric(metric, index)
            if bridge is not None:
                self._add_matrix(bridge, span[-1])
                self._use_bridge(bridge, span[-1])
            readers = names.intersection(self.stream.readers).union(filter(None, (bridge, metric)))
            writers = names.intersection((*self.stream.writers, *self.stream.norm_biases))
            self.roles.append(StageRoles(readers, bridge, metric, writers))
        self.units, self.stretches = tuple(self._units.values()), tuple(self._segments)

    def _freeze_gains(self, unit: Unit) -> Unit:
        # A diagonal matrix does not stay diagonal in another basis, so the readers take over the gains' role.
        params = tuple(replace(p, trained=False) if p.name in self.stream.norm_gains else p for p in unit.params)
        gradients = tuple(entry for entry in unit.gradients if params[entry[0][0]].trained)
        return replace(unit, params=params, gradients=gradients)

    def _add_matrix(self, name: str, index: int) -> None:
        unit = self._units[self._segments[index].unit]
        spec = ParamSpec(name, (self.width, self.width), "matrix", trained=False)
        self._units[unit.name] = replace(unit, params=(*unit.params, spec))

    def _use_metric(self, metric: str, index: int) -> None:
        layer = self.layers[index]
        keys = [name + METRIC_SUFFIX for name in layer.params if name in self.stream.norm_gains]
        self._replace_layer(index, metric, partial(_run_with_metric, layer, metric, keys), len(keys))

    def _use_bridge(self, bridge: str, index: int) -> None:
        self._replace_layer(index, bridge, partial(_run_with_bridge, self.layers[index], bridge), 1)

    def _replace_layer(self, index: int, matrix: str, forward: partial[Tensor], products: int) -> None:
        """Give a layer a ``forward`` that multiplies the stream by the frozen ``matrix`` ``products`` times."""
        layer, segment = self.layers[index], self._segments[index]
        self.layers[index] = Layer((*layer.params, matrix), forward, layer.shape)
        flops, unit = 2.0 * products * prod(self.stream_shape) * self.width, self._units[segment.unit]
        self._segments[index] = segment._replace(
            forward_flops=segment.forward_flops + flops, backward_flops=segment.backward_flops + flops
        )
        self._units[unit.name] = replace(
            unit, forward_flops=unit.forward_flops + flops, backward_flops=unit.backward_flops + flops
        )

    def initial(self) -> Values:
        params = self.base.initial()
        like = params[self.stream.token_table]
        for roles in self.roles:
            if roles.bridge is not None:
                params[roles.bridge] = torch.eye(self.width, dtype=like.dtype, device=like.device)
            if roles.metric is not None and like.is_meta:
                params[roles.metric] = like.new_empty(self.width, self.width)
            elif roles.metric is not None:
                params[roles.metric] = _draw_orthogonal(self.width, stream(self._seed, f"upm/{roles.metric}")).to(like)
        return params

    def draw_transform(self, boundary: int, step: int, epsilon: float) -> Tensor:
        """Return the transform T [width, width], in float64, for the stage after ``boundary``.

        It is Haar-orthogonal, or ``U diag(exp(u)) V^T`` with u uniform in [-epsilon, epsilon]. The u are centered, so
        that the determinant of a product of transforms does not drift.
        """
        generator, centers = stream(self._seed, f"upm/{boundary}", step=step), bool(self.stream.norm_biases)
        size = self.width - centers
        transform = _draw_orthogonal(size, generator)
        if epsilon:
            u = epsilon * (2 * torch.rand(size, generator=generator, dtype=torch.float64) - 1)
            transform = (transform * (u - u.mean()).exp()) @ _draw_orthogonal(size, generator)
        if not centers:
            return transform
        # LayerNorm subtracts the mean, which commutes with T if T fixes the all-ones vector and its complement.
        axes: Tensor = torch.linalg.qr(torch.ones(self.width, 1, dtype=torch.float64), mode="complete").Q
        block: Tensor = torch.block_diag(transform.new_ones(1, 1), transform)
        return axes @ block @ axes.mT

    def state_dict(self, values: Values) -> dict[str, Any]:
        """Return the ordinary model with the same function. This needs the stages of one step, bridges included."""
        values = dict(values)
        basis = torch.eye(self.width, dtype=torch.float64, device=values[self.stream.token_table].device)
        for roles in self.roles:
            inverse = torch.linalg.inv(basis)
            for name in roles.readers - {roles.bridge, roles.metric}:
                values[name] = (values[name].double() @ basis.mT).to(values[name].dtype)
            for name in roles.writers:
                values[name] = (inverse.mT @ values[name].double()).to(values[name].dtype)
            if roles.metric is not None:
                del values[roles.metric]
            if roles.bridge is not None:
                basis = basis @ values.pop(roles.bridge).double().mT
        return self.base.state_dict(values)


def _run_with_metric(layer: Layer, metric: str, keys: list[str], params: Values, x: Tensor, batch: Any) -> Tensor:
    return layer.forward(params | dict.fromkeys(keys, params[metric]), x, batch)


def _run_with_bridge(layer: Layer, bridge: str, params: Values, x: Tensor | None, batch: Any) -> Tensor:
    return layer.forward(params, x, batch) @ params[bridge].mT


def _draw_orthogonal(size: int, generator: torch.Generator) -> Tensor:
    q, r = torch.linalg.qr(torch.randn(size, size, generator=generator, dtype=torch.float64))
    haar: Tensor = q * r.diagonal().sign()
    return haar
