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
from typing import Any, NamedTuple, NoReturn

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves

from simdist._src.base.errors import ProgramError, SimdistError
from simdist._src.base.machine.out_of_memory import is_out_of_memory
from simdist._src.base.user_frames import describe_error
from simdist._src.worker.program.objective import Params
from simdist._src.worker.program.saved_tensors import hook_saved_tensors

#: The ``streaming_obstacle`` of a module that has had no streamed trial passes.
BUILT_WHOLE = "the module was built whole"
_ATTRIBUTES = ("shape", "dtype", "device", "layout", "ndim", "requires_grad", "grad", "is_cpu", "is_cuda", "is_meta")
#: The functions that read no values.
_METADATA = {
    *(getattr(getattr(Tensor, name), access) for name in _ATTRIBUTES for access in ("__get__", "__set__")),
    *(Tensor.size, Tensor.dim, Tensor.numel, Tensor.is_floating_point, Tensor.requires_grad_),
}


class StreamingError(ProgramError):
    """A failure of a streamed pass, which a pass over the whole model may not have."""


def raise_pass_error(error: BaseException) -> NoReturn:
    """Raise the error of a streamed pass, as a :class:`StreamingError` unless it has a remedy of its own."""
    if isinstance(error, SimdistError) or not isinstance(error, Exception) or is_out_of_memory(error):
        raise error
    raise StreamingError(f"a streamed pass raised {describe_error(error)}") from error


class _Saved(NamedTuple):
    """A tensor that autograd has saved.

    Attributes:
        tensor: The tensor, or the parameter of which it is a view.
        version: Its version counter at that time.
        view: The shape, strides and offset of a view of a parameter.
    """

    tensor: Tensor
    version: int
    view: tuple[Sequence[int], Sequence[int], Any] | None = None


@contextmanager
def _suspend_modes() -> Iterator[None]:
    """Hide paging from the modes in which the model runs, such as inference mode and selective checkpointing."""
    with torch.inference_mode(False), torch.no_grad(), torch._C._DisableTorchDispatch(), torch._C._DisableFuncTorch():
        yield


@contextmanager
def watch_gradient(param: Tensor, hook: Callable[[Tensor], None]) -> Iterator[None]:
    """Call ``hook(param)`` whenever ``param`` gets a gradient, also if it is frozen now and a pass thaws it."""
    was_trainable = param.requires_grad
    param.requires_grad_(True)
    with param.register_post_accumulate_grad_hook(lambda x: None if x.grad is None else hook(x)):
        param.requires_grad_(was_trainable)
        yield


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
                context.enter_context(watch_gradient(param, partial(self._take_gradient, name)))
                param.pager = self
                param.__class__ = UnloadedParameter
                context.callback(delattr, param, "pager")
                context.callback(setattr, param, "__class__", nn.Parameter)
            context.callback(self.retain, ())
            context.enter_context(hook_saved_tensors(self._pack, self._unpack))
            # On a GPU, backward would otherwise wait for parameters in a thread that all passes share.
            context.enter_context(torch.autograd.set_multithreading_enabled(False))
            yield

    @_suspend_modes()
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
                raise StreamingError(f"the gradient of {part!r} is computed in several backward passes")
            self.reached[part] = torch.empty_like(grad, device="meta")
            self._collect(part, grad)
        param.grad = None

    def _pack(self, x: Tensor) -> _Saved:
        with torch._C.DisableTorchFunctionSubclass():
            if id(x) in self._params:
                return _Saved(x, x._version)
            if id(x._base) in self._params and x._base is not None and x._base.dtype == x.dtype:
                return _Saved(x._base, x._version, (x.shape, x.stride(), x.storage_offset()))
        detached = x.detach()  # it shares the version counter
        return _Saved(detached, detached._version)

    def _unpack(self, saved: _Saved) -> Tensor:
        x, version, view = saved
        # Autograd skips this check for tensors that a hook has saved.
        if x._version != version:
            raise RuntimeError(
                "one of the variables needed for gradient computation has been modified by an inplace operation: "
                f"a tensor of shape {list(x.shape)} is at version {x._version}; expected version {version}"
            )
        if id(x) not in self._params:
            return x
        return x.data if view is None else x.data.as_strided(*view)
