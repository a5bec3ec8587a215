"""Normalization layers with running statistics: mixed precision, and measuring the statistics of one batch."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm, _NormBase


def allow_mixed_precision(module: nn.Module) -> None:
    """Let batch and instance norm layers compute with parameters whose dtype differs from that of their statistics.

    FSDP2's mixed precision casts parameters and inputs but not buffers. PyTorch's kernels accept 16-bit inputs with
    float32 statistics only if the weight and bias are float32 too, so these are cast back for the duration of a call.
    Their values and gradients are still rounded to the compute dtype.
    """
    for layer in module.modules():
        if isinstance(layer, _NormBase) and layer.running_mean is not None:
            cast = _StatisticsCast()
            layer.register_forward_pre_hook(cast.enter)
            layer.register_forward_hook(cast.leave, prepend=True, always_call=True)


class _StatisticsCast:
    """Forward hooks that run one layer in the dtype of its running statistics.

    Hooks, unlike a context around the pass, also cover the recomputation of a module that checkpoints its activations.
    """

    def __init__(self) -> None:
        self._params: dict[str, Any] = {}
        self._input_dtype: torch.dtype | None = None

    def enter(self, layer: Any, args: tuple[Any, ...]) -> tuple[Any, ...]:
        dtype = layer.running_mean.dtype
        self._params = {name: x for name, x in layer._parameters.items() if x is not None and x.dtype != dtype}
        layer._parameters.update({name: x.to(dtype) for name, x in self._params.items()})
        if not args or (dtype == torch.float32 and args[0].dtype.itemsize <= dtype.itemsize):
            return args
        self._input_dtype = args[0].dtype
        return (args[0].to(dtype), *args[1:])

    def leave(self, layer: Any, args: tuple[Any, ...], output: Any) -> Any:
        layer._parameters.update(self._params)
        dtype, self._params, self._input_dtype = self._input_dtype, {}, None
        return output.to(dtype) if dtype is not None and isinstance(output, Tensor) else output


@contextmanager
def replace_running_statistics(module: nn.Module) -> Iterator[list[str]]:
    """Make forward passes overwrite the running statistics of batch norm layers, and yield those buffers' names."""
    layers = {name: layer for name, layer in module.named_modules() if isinstance(layer, _BatchNorm)}
    with ExitStack() as restore:
        for layer in layers.values():
            restore.callback(setattr, layer, "momentum", layer.momentum)
            layer.momentum = 1.0
        yield [f"{name}.{key}".lstrip(".") for name in layers for key in ("running_mean", "running_var")]
