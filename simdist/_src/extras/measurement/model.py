"""A task as an ``nn.Module`` that DDP and ``fully_shard`` can wrap. It maps a micro-batch to its loss."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from simdist._src.models.module_adapter.empty_means import skip_empty_means
from simdist._src.models.module_adapter.module_task import ModuleTask
from simdist._src.models.module_adapter.norm_layers import allow_mixed_precision
from simdist._src.models.stages import Layer
from simdist._src.models.workload import ParamSpec, Task, find_own_layers
from simdist._src.worker.program.objective import MicroBatch


class ModuleModel(nn.Module):
    """A user's module with its loss, which computes in ``dtype``."""

    def __init__(self, task: ModuleTask, dtype: torch.dtype) -> None:
        super().__init__()
        self.trained = task.release_module()
        if dtype != next(self.trained.parameters()).dtype:
            allow_mixed_precision(self.trained)
        self.units = [self.trained.get_submodule(unit.name) for unit in task.units if not unit.root]
        self._compute_loss = partial(task.compute_loss, params={"": torch.empty(0, dtype=dtype)})

    def forward(self, micro: MicroBatch) -> Tensor:
        return skip_empty_means(partial(self._compute_loss, micro.data))


class _Unit(nn.Module):
    """The parameters of one FSDP unit. FSDP2 gathers them while the unit runs a layer."""

    def __init__(self, specs: Sequence[ParamSpec], initial: dict[str, Tensor]) -> None:
        super().__init__()
        self.names = [spec.name for spec in specs]
        self.values = nn.ParameterList(nn.Parameter(initial[spec.name].clone(), spec.trained) for spec in specs)

    def get_params(self) -> dict[str, Any]:
        return dict(zip(self.names, self.values, strict=True))

    def forward(self, layer: Layer, root: _Unit, x: Tensor | None, batch: Any) -> Tensor:
        return layer.forward(root.get_params() | self.get_params(), x, batch)


class FunctionalModel(nn.Module):
    """A task whose loss is a function of its parameters. Its units run in turn only if it lists its layers."""

    def __init__(self, task: Task) -> None:
        super().__init__()
        initial = task.initial()
        self.root = _Unit([spec for unit in task.units if unit.root for spec in unit.params], initial)
        self.units = [_Unit(unit.params, initial) for unit in task.units if not unit.root]
        self.blocks = nn.ModuleList(self.units)
        self._task = task
        self._state = task.buffers()
        self._layers = [
            (next((unit for unit in self.units if set(unit.names) & set(layer.params)), self.root), layer)
            for layer in find_own_layers(task) or ()
        ]

    @property
    def trained(self) -> nn.Module:
        """The module whose parameters have the task's names."""
        return self

    def named_parameters(
        self, prefix: str = "", recurse: bool = True, remove_duplicate: bool = True
    ) -> Iterator[tuple[str, nn.Parameter]]:
        # The task's names select weight decays and seed the optimizer, and need not form a tree of modules.
        for unit in (self.root, *self.units) if recurse else ():
            yield from unit.get_params().items()

    def forward(self, micro: MicroBatch) -> Any:
        if not self._layers:
            loss, self._state = self._task.forward(dict(self.named_parameters()), self._state, micro)
            return loss
        x = None
        for unit, layer in self._layers:
            x = unit(layer, self.root, x, micro.data)
        return x
