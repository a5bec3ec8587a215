"""The creation of tensors and generators "on CUDA", which keeps them on the CPU and marks their place.

The functions that take a device are wrapped one by one. A torch function mode would slow down every operator, and would
not be active in other threads or in backward hooks.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.overrides import _get_current_function_mode_stack
from torch.utils import _device

from simdist._src.extras.launcher.placement import Place, allocating_in, get_place, set_place
from simdist._src.extras.launcher.rank.cuda_device import GPU_DEVICE, CudaDevice, find_place
from simdist._src.extras.launcher.rank.cuda_moves import move_to
from simdist._src.extras.launcher.rank.cuda_patches import BuiltinProxy, make_class_proxy, rewrite_arguments

_LIKE_FACTORIES = tuple(f"{name}_like" for name in ("empty", "zeros", "ones", "full", "rand", "randn", "randint"))
#: Functions that take ``device=``, but that ``torch.set_default_device`` does not affect.
_OTHER_FACTORIES = (*_LIKE_FACTORIES, "normal", "from_file")
_FACTORY_METHODS = ("new", "new_empty", "new_empty_strided", "new_full", "new_ones", "new_tensor", "new_zeros")
#: Without a device, these put their result where their tensor argument is.
_INHERITING = (*_LIKE_FACTORIES, *_FACTORY_METHODS, "normal", "tensor")
#: The beginnings of the names of factories whose result may share memory with their arguments.
_SHARING = ("as_tensor", "asarray", "sparse_", "nested_", "from_file")
_TYPE_NAMES = ("BFloat16", "Bool", "Byte", "Char", "Double", "Float", "Half", "Int", "Long", "Short")


def redirect_factories(device: CudaDevice) -> None:
    """Make every function that creates a tensor or generator accept a CUDA device."""
    # This call also fills torch's cache with the originals, which are what its default-device mode receives.
    defaulted = [function.__name__.removeprefix("fft_") for function in _device._device_constructors()]
    for name in (*defaulted, *_OTHER_FACTORIES):
        owner = next(module for module in (torch, torch.fft, torch.nested) if name in vars(module))
        original = getattr(owner, name)
        setattr(owner, name, BuiltinProxy(original, _wrap_factory(device, name, original, name in defaulted)))
    for name in _FACTORY_METHODS:
        original = getattr(Tensor, name)
        setattr(Tensor, name, functools.wraps(original)(_wrap_factory(device, name, original, False)))
    _redirect_typed_constructors(device)
    _redirect_generators(device)
    rewrite_arguments(_device.DeviceContext, "__init__", lambda x: x.update(device=device.translate(x["device"])))
    rewrite_arguments(torch.utils.data.DataLoader, "__init__", lambda x: x.update(pin_memory=False))


def _wrap_factory(device: CudaDevice, name: str, original: Any, has_default: bool) -> Callable[..., Any]:
    inherits = name in _INHERITING
    shares = name.startswith(_SHARING)

    def create(*args: Any, **kwargs: Any) -> Any:
        named = kwargs.get("device")
        if named is not None:
            kwargs["device"] = device.translate(named)
        if kwargs.get("pin_memory"):
            kwargs["pin_memory"] = False
            return _create_in(Place.PINNED, original, *args, **kwargs)
        if not device.used or kwargs.get("out") is not None:
            return original(*args, **kwargs)
        if named is None and has_default:
            named = _get_default_device()
        place = find_place(named)
        if shares:
            return _move_shared(original(*args, **kwargs), place, kwargs.get("requires_grad", False))
        if place is None and inherits:
            tensors = (x for x in (*args, *kwargs.values()) if isinstance(x, Tensor))
            place = next(map(get_place, tensors), None)
        return _create_in(place if place and place.is_gpu else Place.HOST, original, *args, **kwargs)

    return create


def _create_in(place: Place, create: Callable[..., Tensor], /, *args: Any, **kwargs: Any) -> Tensor:
    # Some factories, such as torch.tensor, allocate without an operator.
    with allocating_in(place):
        return set_place(create(*args, **kwargs), place)


def _move_shared(x: Tensor, place: Place | None, is_trainable: bool) -> Tensor:
    moved = x if place is None else move_to(x, place)
    return moved.detach().requires_grad_() if is_trainable and moved is not x else moved


def _get_default_device() -> torch.device | None:
    """Return the device of the innermost ``with device`` block, or that of ``torch.set_default_device``."""
    if not torch._C._is_torch_function_mode_enabled():
        return None
    modes = _get_current_function_mode_stack()
    return next((mode.device for mode in reversed(modes) if isinstance(mode, _device.DeviceContext)), None)


def _redirect_typed_constructors(device: CudaDevice) -> None:
    """Replace ``torch.Tensor(...)``, and the classes such as ``torch.cuda.FloatTensor`` and ``torch.FloatTensor``."""
    originals = {f"{name}Tensor": getattr(torch, f"{name}Tensor") for name in _TYPE_NAMES}
    set_default_type = torch.set_default_tensor_type

    def construct(place: Place, original: Any, /, *args: Any, **kwargs: Any) -> Any:
        if place is Place.GPU:
            device.use()
            kwargs.pop("device", None)
        if args and isinstance(args[0], Tensor | torch.UntypedStorage | torch.TypedStorage):  # the result is a view
            return original(*args, **kwargs)
        if args and hasattr(args[0], "__array__"):
            return move_to(original(*args, **kwargs), place)
        return _create_in(place, original, *args, **kwargs)

    def construct_default(kind: type, *args: Any, **kwargs: Any) -> Any:
        return construct(Place.HOST, functools.partial(torch._C.TensorBase.__new__, kind), *args, **kwargs)

    def replace_host_classes() -> None:
        setattr(Tensor, "__new__", staticmethod(construct_default))  # noqa: B010  # mypy forbids assigning to a method
        for name, original in originals.items():
            setattr(torch, name, make_class_proxy(original, functools.partial(construct, Place.HOST, original)))

    def set_default_tensor_type(kind: Any) -> None:
        name = kind if isinstance(kind, str) else f"{kind.__module__}.{kind.__name__}"
        set_default_type(name.replace(".cuda.", "."))
        if ".cuda." in name or device.used:
            torch.set_default_device("cuda" if ".cuda." in name else None)

    for name, original in originals.items():
        proxy = make_class_proxy(original, functools.partial(construct, Place.GPU, original))
        proxy.__module__ = "torch.cuda"
        setattr(torch.cuda, name, proxy)
    vars(torch)["set_default_tensor_type"] = set_default_tensor_type
    device.on_first_use.append(replace_host_classes)


def _redirect_generators(device: CudaDevice) -> None:
    generator = torch.Generator

    def create_generator(*args: Any, **kwargs: Any) -> torch.Generator:
        named = args[0] if args else kwargs.get("device")
        if find_place(device.translate(named)) is Place.GPU:
            return GpuGenerator()
        return generator(*args, **kwargs)

    vars(torch)["Generator"] = make_class_proxy(generator, create_generator)


class GpuGenerator(torch.Generator):
    """A generator of the CPU whose ``device`` stands for the GPU."""

    device = GPU_DEVICE
