"""One worker's part of a Hugging Face mixture of experts under expert parallelism, for ``simdist plan``.

With balanced routing, a worker's experts receive as many rows as its router sends out. Its part is therefore the same
model with fewer experts behind each router, which has the same activations and FLOPs.
"""

from __future__ import annotations

import copy
from dataclasses import replace
from functools import partial
from typing import Any

from torch import Tensor, nn

from simdist._src.base.errors import InputError
from simdist._src.models.config_overrides import iter_configs
from simdist._src.models.expert_split import ExpertLayer, ExpertSplit, count_local_experts
from simdist._src.models.gpu_kernels.review import _EXPERT_KEYS
from simdist._src.models.workload import ParamSpec, Task
from simdist._src.worker.program.placement import Placement


class LocalExperts:
    """The routed experts of a Hugging Face model on the meta device, of which this keeps only one worker's.

    Shared experts are not routed, so FSDP shards them like any other layer.

    Args:
        size: The number of workers that divide each layer.

    Attributes:
        config: The configuration with the remaining number of experts.

    Raises:
        InputError: If the model has no layers that can be divided evenly.
    """

    def __init__(self, module: nn.Module, config: Any, size: int) -> None:
        self._size = size
        self._counts = {layer: count for layer in module.modules() if (count := _count_stacked_experts(layer))}
        if not self._counts:
            raise InputError(
                f"mesh.experts: got {size} for a model of type {config.model_type!r}, which has no layer of stacked "
                "expert MLPs; expected 1, or a mixture of experts such as mixtral or qwen3_moe"
            )
        #: Elements of each layer's input in its latest call.
        self._routed: dict[nn.Module, int] = {}
        for layer, count in self._counts.items():
            _set_count(layer, count, size)
            for name, x in layer.named_parameters():
                setattr(layer, name, nn.Parameter(x.new_empty(len(x) // size, *x.shape[1:]), x.requires_grad))
            layer.register_forward_pre_hook(self._record_input, with_kwargs=True)
        self.config = copy.deepcopy(config)
        for part in iter_configs(self.config):
            _set_count(part, max(self._counts.values()), size)

    def _record_input(self, layer: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        # A layer takes either tokens and their selections [tokens, k], or rows that are already repeated.
        rows, *others = (x for x in (*args, *kwargs.values()) if isinstance(x, Tensor))
        selections = next((x for x in others if not x.is_floating_point()), None)
        self._routed[layer] = rows.numel() if selections is None else selections.numel() * rows.shape[-1]

    def describe(self, task: Task, module: nn.Module) -> None:
        """Mark the experts in ``task``, which has just traced a micro-batch through ``module``."""
        # PEFT keeps the adapters of a layer in the wrappers of which it is the base.
        paths = {x: f"{name.partition('.base_layer')[0]}." for name, x in module.named_modules() if x in self._counts}
        mark = partial(_mark_expert, tuple(paths.values()), Placement(experts=self._size))
        task.units = tuple(replace(unit, params=tuple(map(mark, unit.params))) for unit in task.units)
        layers: dict[str, tuple[ExpertLayer, ...]] = {}
        for layer, numel in self._routed.items():
            unit = next(u.name for u in task.units if any(param.name.startswith(paths[layer]) for param in u.params))
            layers[unit] = (*layers.get(unit, ()), ExpertLayer(self._counts[layer], numel))
        task.expert_split = ExpertSplit(self._size, layers)


def _mark_expert(prefixes: tuple[str, ...], placement: Placement, spec: ParamSpec) -> ParamSpec:
    return replace(spec, _placement=placement) if spec.name.startswith(prefixes) else spec


def _count_stacked_experts(layer: nn.Module) -> int:
    """Return the number of experts if ``layer`` consists of their MLPs, stacked along dimension 0, and otherwise 0."""
    count = next((vars(layer)[key] for key in _EXPERT_KEYS if key in vars(layer)), None)
    params = list(layer.parameters(recurse=False))
    if not isinstance(count, int) or sum(x.ndim > 1 for x in params) < 2 or len(params) < len(list(layer.parameters())):
        return 0
    return count if all(x.ndim and len(x) % count == 0 for x in params) else 0


def _set_count(owner: object, count: int, size: int) -> None:
    """Divide the attributes of a layer or configuration that give the number of experts."""
    local = count_local_experts(count, size)
    vars(owner).update({key: local for key in _EXPERT_KEYS if vars(owner).get(key) == count})
