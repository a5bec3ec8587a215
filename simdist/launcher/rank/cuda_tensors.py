"""Creating and moving tensors "on CUDA", which keeps them on the CPU.

Only the functions that take a device are wrapped. A torch function mode would slow down every operator, and would not
be active in other threads or in backward hooks.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.utils import _device

from simdist.launcher.rank.cuda_device import CudaDevice, is_cuda, is_host
from simdist.launcher.rank.cuda_patches import BuiltinProxy, is_script_call, make_class_proxy, rewrite_arguments
from simdist.launcher.shapes.memory import is_on_host, mark_host

#: Functions that take ``device=``, besides those that ``torch.set_default_device`` affects.
_OTHER_FACTORIES = (
    *(f"{name}_like" for name in ("empty", "zeros", "ones", "full", "rand", "randn", "randint")),
    *("normal", "from_file"),
)
_FACTORY_METHODS = ("new", "new_empty", "new_empty_strided", "new_full", "new_ones", "new_tensor", "new_zeros")
_TYPE_NAMES = ("BFloat16", "Bool", "Byte", "Char", "Double", "Float", "Half", "Int", "Long", "Short")


def redirect_tensors(device: CudaDevice) -> None:
    """Make every function that places a tensor, module or generator accept a CUDA device."""
    _redirect_factories(device)
    _redirect_moves(device)
    parse, generator = torch._C._nn._parse_to, torch.Generator
    restore: Any = torch.serialization.default_restore_location

    def parse_module_move(*args: Any, **kwargs: Any) -> Any:
        if "device" in kwargs:
            kwargs["device"] = device.translate(kwargs["device"])
        return parse(*map(device.translate, args[:1]), *args[1:], **kwargs)

    def create_generator(*args: Any, **kwargs: Any) -> torch.Generator:
        return generator(*map(device.translate, args), **{key: device.translate(x) for key, x in kwargs.items()})

    replacements: dict[tuple[Any, str], Any] = {
        (torch._C._nn, "_parse_to"): parse_module_move,
        (torch, "Generator"): make_class_proxy(generator, create_generator),
        (torch.serialization, "default_restore_location"): lambda x, where: restore(x, str(device.translate(where))),
        (torch.UntypedStorage, "cuda"): lambda storage, *args, **kwargs: storage,
        (Tensor, "record_stream"): lambda x, stream: None,  # memory is never reused early, as work runs in order
        **{(torch.cuda, f"{name}Tensor"): getattr(torch, f"{name}Tensor") for name in _TYPE_NAMES},
    }
    for (owner, name), value in replacements.items():
        setattr(owner, name, value)
    rewrite_arguments(_device.DeviceContext, "__init__", lambda x: x.update(device=device.translate(x["device"])))
    rewrite_arguments(torch.utils.data.DataLoader, "__init__", lambda x: x.update(pin_memory=False))


def _redirect_factories(device: CudaDevice) -> None:
    def wrap(original: Any) -> Callable[..., Any]:
        def create(*args: Any, **kwargs: Any) -> Any:
            if "device" in kwargs:
                kwargs["device"] = device.translate(kwargs["device"])
            if kwargs.get("pin_memory"):
                return mark_host(original(*args, **{**kwargs, "pin_memory": False}))
            return original(*args, **kwargs)

        return create

    # This call also fills torch's cache with the originals, which are what its default-device mode receives.
    names = [
        *(function.__name__.removeprefix("fft_") for function in _device._device_constructors()),
        *_OTHER_FACTORIES,
    ]
    for name in names:
        owner = next(module for module in (torch, torch.fft, torch.nested) if name in vars(module))
        setattr(owner, name, BuiltinProxy(original := getattr(owner, name), wrap(original)))
    for name in _FACTORY_METHODS:
        setattr(Tensor, name, functools.wraps(original := getattr(Tensor, name))(wrap(original)))


def _redirect_moves(device: CudaDevice) -> None:
    """Replace ``to``, ``cuda``, ``cpu`` and ``pin_memory``.

    A move between host and GPU copies, and scripts rely on that: ``p.detach().cpu()`` is a snapshot of a parameter.
    So the results of ``cpu`` and ``pin_memory`` count as host memory, and all other tensors as device memory.
    """
    move = Tensor.to

    def download(x: Tensor, *args: Any, **kwargs: Any) -> Tensor:
        if not is_on_host(x):
            kwargs["copy"] = True
            if not kwargs.get("non_blocking"):
                device.wait_for_stream()
        return mark_host(move(x, *args, **kwargs))

    @functools.wraps(move)
    def to(x: Tensor, *args: Any, **kwargs: Any) -> Tensor:
        target = args[0] if args else kwargs.get("device")
        if is_cuda(target):
            if is_on_host(x) and len(args) < 3:
                kwargs["copy"] = True
            kwargs.pop("device", None)
            return move(x, device.translate(target), *args[1:], **kwargs)
        if device.used and is_host(target) and len(args) < 3 and is_script_call():
            return download(x, *args, **kwargs)
        return move(x, *args, **kwargs)

    def cuda(x: Tensor, device: Any = None, non_blocking: bool = False, **kwargs: Any) -> Tensor:
        return to(x, "cuda", **kwargs)

    @functools.wraps(Tensor.cpu)
    def cpu(x: Tensor, **kwargs: Any) -> Tensor:
        return (download if device.used and is_script_call() else move)(x, "cpu", **kwargs)

    def pin_memory(x: Tensor, device: Any = None) -> Tensor:
        return mark_host(x.clone())

    for method in (to, cuda, cpu, pin_memory):
        setattr(Tensor, method.__name__, method)
