"""Parameters that hold their values only while a pass uses them.

An *unloaded* parameter has its shape and dtype, but no memory. Any use of its values loads it first, and autograd saves
a reference to it instead of its values. Unloading only drops references, so tensors derived from it stay valid. The
pass runs the same kernels on the same values as with whole parameters.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from math import nan
from typing import Any

import torch
from torch import Tensor, nn
from torch.autograd.graph import saved_tensors_hooks
from torch.utils._pytree import tree_leaves

from simdist.errors import RunError
from simdist.program.objective import Params

STREAMING_REMEDY = "engine.streaming=false gathers the whole model"
_ATTRIBUTES = ("shape", "dtype", "device", "layout", "ndim", "requires_grad", "grad", "is_cpu", "is_cuda", "is_meta")
#: The functions that read no values.
_METADATA = {
    *(getattr(getattr(Tensor, name), access) for name in _ATTRIBUTES for access in ("__get__", "__set__")),
    *(Tensor.size, Tensor.dim, Tensor.numel, Tensor.is_floating_point),
}


def make_placeholder(shape: Sequence[int], dtype: torch.dtype, device: torch.device) -> Tensor:
    """Return a tensor that takes no memory. It is NaN, so that a read of it cannot pass unnoticed."""
    return torch.full((), nan, dtype=dtype, device=device).expand(tuple(shape))


class UnloadedParameter(nn.Parameter):
    """The class that a parameter has while it is unloaded."""

    pager: Pager

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if func in _METADATA:
            with torch._C.DisableTorchFunctionSubclass():
                return func(*args, **kwargs)
        operands = tree_leaves((args, kwargs))
        next(x for x in operands if isinstance(x, cls)).pager.load(operands)
        return func(*args, **kwargs)


class Pager:
    """Loads a model's parameters on demand, and takes each gradient as soon as backward has computed it.

    Args:
        fetch: Returns the value of a parameter, given its name. It may wait, and may call :meth:`retain`.
        collect: Receives a parameter's name and gradient.

    Attributes:
        used: The names of the parameters that have been loaded.
        reached: A meta tensor in place of each gradient that the current pass has delivered, by name.
    """

    def __init__(self, fetch: Callable[[str], Tensor], collect: Callable[[str, Tensor], None]) -> None:
        self.fetch = fetch
        self.used: set[str] = set()
        self.reached: Params = {}
        self._collect = collect
        #: Each parameter and its name, by the parameter's ID.
        self._params: dict[int, tuple[str, Any]] = {}
        #: The parameters that are loaded, with the names that were fetched for each.
        self._loaded: dict[int, Sequence[str]] = {}
        self._operands: set[int] = set()

    @contextmanager
    def manage(self, params: Mapping[str, Tensor]) -> Iterator[None]:
        """Page ``params``, which must hold placeholders, in this thread. They hold placeholders afterwards too."""
        self._params = {id(param): (name, param) for name, param in params.items()}
        with ExitStack() as context:
            for name, param in self._params.values():
                if param.requires_grad:
                    context.enter_context(param.register_post_accumulate_grad_hook(partial(self._take_gradient, name)))
                param.pager = self
                param.__class__ = UnloadedParameter
                context.callback(delattr, param, "pager")
                context.callback(setattr, param, "__class__", nn.Parameter)
            context.callback(self.retain, ())
            context.enter_context(saved_tensors_hooks(self._pack, self._unpack))
            # On a GPU, backward would otherwise wait for parameters in a thread that all passes share.
            context.enter_context(torch.autograd.set_multithreading_enabled(False))
            yield

    def load(self, operands: Sequence[Any]) -> None:
        """Give the parameters among ``operands`` their values. Waiting for one of them unloads none of the others."""
        self._operands = set(map(id, operands))
        try:
            for x in operands:
                if type(x) is UnloadedParameter:
                    name, param = self._params[id(x)]
                    parts = {part: self.fetch(part) for part in self._list_parts(name)}
                    param.__class__ = nn.Parameter
                    self._install(name, param, parts)
                    self._loaded[id(x)] = tuple(parts)
                    self.used |= parts.keys()
        finally:
            self._operands = set()

    def retain(self, names: Container[str]) -> None:
        """Unload the parameters that are not among ``names``."""
        for key in [key for key, parts in self._loaded.items() if parts[0] not in names and key not in self._operands]:
            name, param = self._params[key]
            self._inspect(name, param)
            param.data = make_placeholder(param.shape, param.dtype, param.device)
            param.__class__ = UnloadedParameter
            del self._loaded[key]

    def _list_parts(self, name: str) -> Sequence[str]:
        """Return the names under which workers store the parameter ``name``."""
        return (name,)

    def _install(self, name: str, param: Tensor, parts: Params) -> None:
        param.data = parts[name]

    def _inspect(self, name: str, param: Tensor) -> None:
        """Look at a parameter that is about to be unloaded."""

    def _split_gradient(self, name: str, grad: Tensor) -> Params:
        return {name: grad}

    def _take_gradient(self, name: str, param: Tensor) -> None:
        assert param.grad is not None
        for part, grad in self._split_gradient(name, param.grad).items():
            if part in self.reached or part not in self.used:
                raise RunError(f"the gradient of {part!r} is computed in several backward passes; {STREAMING_REMEDY}")
            self.reached[part] = torch.empty_like(grad, device="meta")
            self._collect(part, grad)
        param.grad = None

    def _pack(self, x: Tensor) -> Any:
        if id(x) in self._params:
            return x, None
        if id(x._base) in self._params and x._base is not None and x._base.dtype == x.dtype:
            return x._base, (x.shape, x.stride(), x.storage_offset())
        return x.detach()

    def _unpack(self, saved: Any) -> Tensor:
        if isinstance(saved, Tensor):
            return saved
        param, view = saved
        value: Tensor = param.data
        return value if view is None else value.as_strided(*view)
