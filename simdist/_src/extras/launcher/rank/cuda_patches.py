"""Ways to replace torch's functions and classes so that torch's own code keeps working."""

from __future__ import annotations

import functools
import inspect
import sys
from collections.abc import Callable
from types import FrameType
from typing import Any

from torch.jit import _builtins

_INTERNAL_PACKAGES = ("torch", "simdist")


def is_script_frame(frame: FrameType) -> bool:
    """Return whether ``frame`` runs code outside of torch and simdist."""
    return frame.f_globals.get("__name__", "").partition(".")[0] not in _INTERNAL_PACKAGES


def is_script_call() -> bool:
    """Return whether the function that asks was called by code outside of torch and simdist."""
    return is_script_frame(sys._getframe(2))


def choose_by_caller(for_script: Callable[..., Any], for_torch: Callable[..., Any]) -> Callable[..., Any]:
    """Return a function that behaves differently when torch itself calls it."""

    def choose(*args: Any, **kwargs: Any) -> Any:
        return (for_script if is_script_call() else for_torch)(*args, **kwargs)

    return choose


def rewrite_arguments(owner: Any, name: str, rewrite: Callable[[dict[str, Any]], None]) -> None:
    """Let ``rewrite`` edit the arguments of a Python function, by name and with their defaults, before each call."""
    original = getattr(owner, name)
    signature = inspect.signature(original)

    @functools.wraps(original)
    def call(*args: Any, **kwargs: Any) -> Any:
        bound = signature.bind(*args, **kwargs)
        bound.apply_defaults()
        rewrite(bound.arguments)
        return original(*bound.args, **bound.kwargs)

    setattr(owner, name, call)


def replace_imported(original: Callable[..., Any], replacement: Callable[..., Any]) -> None:
    """Replace a function of ``torch.distributed`` in all of its modules that have imported it."""
    name = original.__name__
    for module_name, module in sys.modules.copy().items():
        if module_name.startswith("torch.distributed") and vars(module).get(name) is original:
            setattr(module, name, functools.wraps(original)(replacement))


class BuiltinProxy:
    """Stands in for a C++ function of torch, and calls ``replacement`` instead.

    It equals the original, because torch function modes receive that one and compare it with the public name.
    """

    def __init__(self, original: Any, replacement: Callable[..., Any]) -> None:
        functools.update_wrapper(self, original)
        self._original, self._replacement, self.__qualname__ = original, replacement, original.__name__
        _register_for_torchscript(self, original)

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return self._replacement(*args, **kwargs)

    def __eq__(self, other: object) -> bool:
        return other is self or other is self._original

    def __hash__(self) -> int:
        return hash(self._original)

    def __reduce__(self) -> str:
        return str(self.__qualname__)


def make_class_proxy(original: type, construct: Callable[..., Any]) -> type:
    """Return a class that has the instances and attributes of a C++ class, but creates them with ``construct``."""

    class Proxy(type):
        __call__ = staticmethod(construct)

        def __new__(cls, name: str, bases: tuple[type, ...], namespace: dict[str, Any]) -> Any:
            if not bases:
                return super().__new__(cls, name, bases, namespace)
            # A script's subclass derives from the original.
            return type(name, tuple(original if isinstance(base, cls) else base for base in bases), namespace)

        def __instancecheck__(cls, instance: object) -> bool:
            return isinstance(instance, original)

        def __subclasscheck__(cls, subclass: type) -> bool:
            return subclass is cls or issubclass(subclass, original)

        def __getattr__(cls, name: str) -> Any:
            return getattr(original, name)

        def __eq__(cls, other: object) -> bool:
            return other is cls or other is original

        def __hash__(cls) -> int:
            return hash(original)

    proxy: type = Proxy(original.__name__, (), {"__module__": "torch"})
    _register_for_torchscript(proxy, original)
    return proxy


def _register_for_torchscript(proxy: object, original: object) -> None:
    if (operator := _builtins._find_builtin(original)) is not None:
        _builtins._register_builtin(proxy, operator)
