"""Moves between host memory and the GPU.

A move copies if the tensor is elsewhere and returns the tensor itself otherwise, and scripts rely on both:
``p.detach().cpu()`` is a snapshot of a parameter, and ``p.to(p.device)`` is the parameter.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from simdist._src.extras.launcher.placement import Place, allocating_in, get_place, list_storages, set_place
from simdist._src.extras.launcher.rank.cuda_device import HOST_DEVICE, CudaDevice, find_place, get_internal_device
from simdist._src.extras.launcher.rank.cuda_patches import is_script_frame

_move = Tensor.to


def move_to(x: Tensor, place: Place, convert: Callable[[Tensor], Tensor] = lambda x: x) -> Tensor:
    """Return ``convert(x)`` in ``place``. It shares no memory with ``x`` if that is elsewhere."""
    source = get_place(x)
    if source.is_gpu == place.is_gpu or x.is_meta:
        return convert(x)
    with allocating_in(place):
        moved = convert(x)
        if list_storages((moved,)) == list_storages((x,)):
            moved = _move(x, copy=True)
    if moved.grad_fn is not None:
        origin = Place.GPU if source.is_gpu else Place.HOST
        moved.grad_fn.register_hook(functools.partial(_move_gradients, origin))
    return set_place(moved, place)


def _move_gradients(place: Place, gradients: tuple[Tensor | None, ...], incoming: Any) -> tuple[Tensor | None, ...]:
    return tuple(None if x is None else move_to(x, place) for x in gradients)


def redirect_moves(device: CudaDevice) -> None:
    """Replace the methods that move tensors, and the parser of ``Module.to``'s arguments."""
    _redirect_to(device)
    _redirect_types(device)
    _redirect_pinning()
    parse = torch._C._nn._parse_to

    def parse_module_move(*args: Any, **kwargs: Any) -> Any:
        place = _find_target(_get_destination(args, kwargs))
        args, kwargs = _translate(device, args, kwargs)
        parsed, *options = parse(*args, **kwargs)
        return (parsed if place is None else get_internal_device(place), *options)

    vars(torch._C._nn)["_parse_to"] = parse_module_move
    # Memory is never reused early, because all work runs in order.
    setattr(Tensor, "record_stream", lambda x, stream: None)  # noqa: B010  # mypy forbids assigning to a method


def _get_destination(args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    """Return the device or tensor among the arguments of ``to``, or another of its arguments if there is none."""
    if "device" in kwargs:
        return kwargs["device"]
    return args[0] if args else kwargs.get("tensor")


def _find_target(destination: Any) -> Place | None:
    if not isinstance(destination, Tensor):
        return find_place(destination)
    if destination.is_meta:
        return None
    return Place.GPU if get_place(destination).is_gpu else Place.HOST


def _translate(device: CudaDevice, args: tuple[Any, ...], kwargs: dict[str, Any]) -> tuple[Any, dict[str, Any]]:
    """Return the arguments of ``to`` without CUDA devices."""
    if "device" in kwargs:
        return args, {**kwargs, "device": device.translate(kwargs["device"])}
    return (*map(device.translate, args[:1]), *args[1:]), kwargs


def _redirect_to(device: CudaDevice) -> None:
    @functools.wraps(_move)
    def to(x: Tensor, *args: Any, **kwargs: Any) -> Tensor:
        destination = _get_destination(args, kwargs)
        place = _find_target(destination)
        args, kwargs = _translate(device, args, kwargs)
        if place is None or not device.used:
            return _move(x, *args, **kwargs)
        if place is Place.HOST and get_place(x).is_gpu:
            if _is_from_cpp(destination) and not is_script_frame(sys._getframe(1)):
                return _move(x, *args, **kwargs)
            is_non_blocking = kwargs.get("non_blocking") or next((x for x in args if isinstance(x, bool)), False)
            if not is_non_blocking:
                device.wait_for_stream()
        return move_to(x, place, lambda x: _move(x, *args, **kwargs))

    def cuda(x: Tensor, device: Any = None, non_blocking: bool = False, **kwargs: Any) -> Tensor:
        # torch's own code may pass a tensor's device, which is the CPU to it.
        return to(x, device if find_place(device) is Place.GPU else "cuda", **kwargs)

    @functools.wraps(Tensor.cpu)
    def cpu(x: Tensor, **kwargs: Any) -> Tensor:
        return to(x, HOST_DEVICE, **kwargs)

    @functools.wraps(Tensor.type_as)
    def type_as(x: Tensor, other: Tensor) -> Tensor:
        return to(x, other)

    for method in (to, cuda, cpu, type_as):
        setattr(Tensor, method.__name__, method)


def _is_from_cpp(destination: Any) -> bool:
    """Return whether a CPU device may stand for either place, as the keys by which torch groups tensors do."""
    return isinstance(destination, torch.device) and destination is not HOST_DEVICE


def _redirect_types(device: CudaDevice) -> None:
    """Replace ``Tensor.type``, whose classes and names, such as ``torch.cuda.FloatTensor``, include the device."""
    cast: Any = Tensor.type

    @functools.wraps(cast)
    def change_type(x: Tensor, dtype: Any = None, non_blocking: bool = False, **kwargs: Any) -> Any:
        if dtype is None:
            name = cast(x)
            is_reported = is_script_frame(sys._getframe(1)) and get_place(x).is_gpu and not x.is_meta
            return name.replace("torch.", "torch.cuda.") if is_reported else name
        if isinstance(dtype, torch.dtype) or dtype is Tensor:
            return cast(x, dtype, non_blocking, **kwargs)
        name = dtype if isinstance(dtype, str) else f"{dtype.__module__}.{dtype.__name__}"
        place = Place.GPU if ".cuda." in name else Place.HOST
        if place is Place.GPU:
            device.use()
        return move_to(x, place, lambda x: cast(x, name.replace(".cuda.", "."), non_blocking, **kwargs))

    setattr(Tensor, "type", change_type)  # noqa: B010  # mypy forbids assigning to a method


def _redirect_pinning() -> None:
    def is_pinned(x: Tensor, device: Any = None) -> bool:
        return get_place(x) is Place.PINNED

    def pin_memory(x: Tensor, device: Any = None) -> Tensor:
        if is_pinned(x):
            return x
        with allocating_in(Place.PINNED):
            return set_place(x.clone(), Place.PINNED)

    for method in (is_pinned, pin_memory):
        setattr(Tensor, method.__name__, method)
