"""What a user's module may not be or do, refused with the reason before anything is trained.

What shows only when it runs is found by :mod:`simdist.workloads.module_adapter.probe`.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from simdist.errors import InputError


def check_built(module: Any, path: str, dtype: torch.dtype) -> None:
    """Refuse what cannot be sharded, differentiated or cast as it stands.

    Raises:
        InputError: naming the layer and what to write.
    """
    if not isinstance(module, nn.Module):
        raise InputError(f"model {path!r} returned {type(module).__name__}; expected an nn.Module")
    wrapped = type(module).__name__
    if wrapped in ("DataParallel", "DistributedDataParallel", "FullyShardedDataParallel", "OptimizedModule"):
        raise InputError(f"model {path!r} returned a {wrapped}; expected the module itself, which simdist distributes")
    for name, layer in module.named_modules():
        where = f"{type(layer).__name__} at {name or 'the top'!r}"
        if any(is_lazy(x) for x in [*layer._parameters.values(), *layer._buffers.values()]):
            raise InputError(
                f"got a module with {where}, which has no shapes yet; expected a module that was called once on an "
                f"example, in {path!r}, or the layer's sizes written out"
            )
        if isinstance(layer, nn.SyncBatchNorm):
            raise InputError(
                f"got a module with {where}, which talks to other processes by itself; expected BatchNorm (each worker "
                "its own statistics), GroupNorm or LayerNorm"
            )
        if isinstance(layer, nn.Embedding | nn.EmbeddingBag) and layer.sparse:
            raise InputError(
                f"got a module with {where} and sparse=True: sparse gradients are not summed here; expected "
                "sparse=False"
            )
        if isinstance(layer, nn.Embedding | nn.EmbeddingBag) and layer.max_norm is not None:
            raise InputError(
                f"got a module with {where} and max_norm={layer.max_norm}, which changes the rows that are looked "
                "up behind the optimizer's back: replicas would drift apart under DDP, and FSDP2 would lose it; "
                "expected max_norm=None, and rows that are scaled after they are looked up: x * (max_norm / "
                "x.norm(dim=-1, keepdim=True)).clamp(max=1)"
            )
    parameters = dict(module.named_parameters())
    if not any(x.requires_grad for x in parameters.values()):
        raise InputError(f"model {path!r} returned a module without trained parameters; expected some")
    formats = {x.dtype: name for name, x in reversed(parameters.items())}
    for kind, name in formats.items():
        if kind not in (dtype, torch.float32):
            wanted = "float32, or the run's dtype: cast the layer, or keep such numbers as a buffer"
            if kind in (torch.float64, torch.bfloat16):
                wanted = f"that throughout: write dtype: {_short(kind)}, or cast the layer in {path!r}"
            raise InputError(
                f"got a module whose parameter {name!r} is {_short(kind)}, in a run with dtype {_short(dtype)}; "
                f"expected {wanted}"
            )
    if len(formats) > 1:
        both = ", ".join(f"{name!r} in {_short(kind)}" for kind, name in formats.items())
        raise InputError(
            f"got a module with parameters of several formats: {both}; expected one, as FSDP2 gathers a unit in one "
            "format: cast the layers alike, or write precision.param_dtype for mixed precision"
        )


def brought(module: nn.Module, dtype: torch.dtype, device: torch.device) -> nn.Module:
    """Bring a module to the run's device and number format.

    What has the parameters' format gets the run's; buffers of another one (complex rotations, counters) keep theirs.
    What several layers share (a tied head) stays shared.
    """
    own = next(module.parameters()).dtype

    def moved(x: Tensor) -> Tensor:
        return x.to(device, dtype) if x.dtype == own else x.to(device)

    places: dict[Tensor, list[tuple[nn.Module, str]]] = {}
    for layer in module.modules():
        for name, x in [*layer._parameters.items(), *layer._buffers.items()]:
            if x is not None:
                places.setdefault(x, []).append((layer, name))
    found: nn.Module = module._apply(moved)
    # torch makes a new tensor at every place: always for buffers, and for parameters that go to another kind of device
    for (first, called), *others in places.values():
        for layer, name in others:
            setattr(layer, name, getattr(first, called))
    return found


def _short(dtype: torch.dtype) -> str:
    return str(dtype).removeprefix("torch.")
