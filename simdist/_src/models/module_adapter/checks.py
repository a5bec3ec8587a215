"""Static validation of a user's module before training, and its transfer to the run's device and dtype.

Problems that appear only when the module runs are detected by :mod:`simdist._src.models.module_adapter.probe`.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from simdist._src.base.errors import InputError


def check_module(module: Any, path: str, dtype: torch.dtype) -> None:
    """Reject a module that cannot be sharded, differentiated or cast to ``dtype``.

    Raises:
        InputError: If the module is unsupported. The message names the layer and the remedy.
    """
    if not isinstance(module, nn.Module):
        raise InputError(f"model {path!r} returned {type(module).__name__}; expected an nn.Module")
    wrapped = type(module).__name__
    if wrapped in ("DataParallel", "DistributedDataParallel", "FullyShardedDataParallel", "OptimizedModule"):
        raise InputError(
            f"model {path!r} returned a {wrapped}; expected the unwrapped module, which simdist distributes itself"
        )
    for name, layer in module.named_modules():
        where = f"{type(layer).__name__} at {name or 'the top'!r}"
        if any(is_lazy(x) for x in [*layer._parameters.values(), *layer._buffers.values()]):
            raise InputError(
                f"got a module with {where}, which is lazy and has no shapes yet; expected explicit layer sizes, or a "
                f"module that {path!r} has already called once on an example"
            )
        if isinstance(layer, nn.SyncBatchNorm):
            raise InputError(
                f"got a module with {where}, which communicates with other processes directly; expected BatchNorm "
                "(with per-worker statistics), GroupNorm or LayerNorm"
            )
        if isinstance(layer, nn.Embedding | nn.EmbeddingBag) and layer.sparse:
            raise InputError(
                f"got a module with {where} and sparse=True: sparse gradients are not supported; expected sparse=False"
            )
        if isinstance(layer, nn.Embedding | nn.EmbeddingBag) and layer.max_norm is not None:
            raise InputError(
                f"got a module with {where} and max_norm={layer.max_norm}, which modifies embedding rows outside the "
                "optimizer: replicas would drift apart under DDP, and FSDP2 would discard the change; expected "
                "max_norm=None, with the rows rescaled after the lookup: x * (max_norm / x.norm(dim=-1, "
                "keepdim=True)).clamp(max=1)"
            )
    parameters = dict(module.named_parameters())
    if not any(x.requires_grad for x in parameters.values()):
        raise InputError(f"model {path!r} returned a module without trainable parameters; expected at least one")
    dtypes = {x.dtype: name for name, x in reversed(parameters.items())}
    for param_dtype, name in dtypes.items():
        if param_dtype not in (dtype, torch.float32):
            remedy = "float32, or the run's dtype: cast the layer, or store the tensor as a buffer"
            if param_dtype in (torch.float64, torch.bfloat16):
                remedy = f"matching dtypes: set dtype: {_dtype_name(param_dtype)}, or cast the layer in {path!r}"
            raise InputError(
                f"got a module whose parameter {name!r} is {_dtype_name(param_dtype)}, in a run with dtype "
                f"{_dtype_name(dtype)}; expected {remedy}"
            )
    if len(dtypes) > 1:
        listing = ", ".join(f"{name!r} in {_dtype_name(param_dtype)}" for param_dtype, name in dtypes.items())
        raise InputError(
            f"got a module with parameters of several dtypes: {listing}; expected one, because FSDP2 gathers a unit "
            "in a single dtype: cast all layers to the same dtype, or set precision.param_dtype for mixed precision"
        )


def move_and_cast(module: nn.Module, dtype: torch.dtype, device: torch.device) -> nn.Module:
    """Move a module to ``device`` and cast it to ``dtype``, preserving tied parameters and buffers.

    Only tensors with the parameters' dtype are cast. Other buffers (complex rotary tables, counters) keep their dtype.
    """
    source_dtype = next(module.parameters()).dtype

    def moved(x: Tensor) -> Tensor:
        return x.to(device, dtype) if x.dtype == source_dtype else x.to(device)

    holders: dict[Tensor, list[tuple[nn.Module, str]]] = {}
    for layer in module.modules():
        for name, x in [*layer._parameters.items(), *layer._buffers.items()]:
            if x is not None:
                holders.setdefault(x, []).append((layer, name))
    converted: nn.Module = module._apply(moved)
    # Restore ties. _apply makes a separate copy for each layer of every buffer, and of parameters that change device
    # type.
    for (first, first_name), *others in holders.values():
        for layer, name in others:
            setattr(layer, name, getattr(first, first_name))
    return converted


def _dtype_name(dtype: torch.dtype) -> str:
    return str(dtype).removeprefix("torch.")
