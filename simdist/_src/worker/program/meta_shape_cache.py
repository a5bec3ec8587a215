"""A cache of the output shapes of PyTorch functions on meta tensors.

Most of PyTorch's meta kernels are written in Python and take up to a millisecond per call. A dry run repeats the same
calls for every layer, so each distinct call is run once.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode

_PLAIN_TYPES = {bool, int, float, str, type(None), torch.dtype, torch.device, torch.layout, torch.memory_format}
_SEQUENCE_TYPES = {tuple, list, torch.Size}
_MAX_RESULTS = 2**16
#: Functions whose result has the shape of their arguments, so that one call gives the result for every shape.
_ELEMENTWISE = frozenset(
    {
        "add",
        "sub",
        "mul",
        "div",
        "truediv",
        "rsub",
        "rmul",
        "neg",
        "lerp",
        "addcmul",
        "addcdiv",
        "sqrt",
        "rsqrt",
        "silu",
    }
)


class _UncacheableError(Exception):
    """Raised for an argument that can affect the result through more than its metadata."""


class _Output(NamedTuple):
    """The metadata of a newly allocated meta tensor."""

    shape: torch.Size
    stride: tuple[int, ...]
    dtype: torch.dtype

    def allocate(self) -> Tensor:
        return torch.empty_strided(self.shape, self.stride, dtype=self.dtype, device="meta")


class MetaShapeCache:
    """Caller of PyTorch functions that answers a repeated call on meta tensors with new tensors like the first results.

    Only calls that return new meta tensors are cached. Nothing is cached under autograd or while a dispatch mode, such
    as a FLOP counter, is watching the operators.

    Args:
        below_autograd: Whether the calls come from the dispatcher, so that autograd has already recorded them.
    """

    def __init__(self, *, below_autograd: bool = False) -> None:
        self._below_autograd = below_autograd
        #: The result's type and tensors, by function and arguments.
        self._results: dict[Hashable, tuple[type, tuple[_Output, ...]]] = {}
        #: The result's dtype, by the keys of :func:`_describe_elementwise`.
        self._dtypes: dict[Hashable, torch.dtype] = {}
        #: Functions that have returned something else for meta tensors, such as a view or a shape. These are cheap.
        self.bypassed: set[Callable[..., Any]] = set()

    def call(self, func: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        """Return ``func(*args, **kwargs)``."""
        if func in self.bypassed or "out" in kwargs or torch._C._len_torch_dispatch_stack():
            return func(*args, **kwargs)
        inputs: list[Tensor] = []
        try:
            key = func, torch.get_default_dtype(), _describe((args, *kwargs.items()), inputs, self._below_autograd)
        except _UncacheableError:
            return func(*args, **kwargs)
        if (known := self._results.get(key)) is not None:
            kind, outputs = known
            return outputs[0].allocate() if kind is Tensor else kind([output.allocate() for output in outputs])
        elementwise = _describe_elementwise(func, args, kwargs, inputs)
        if elementwise in self._dtypes:
            return torch.empty(_find_largest(inputs).shape, dtype=self._dtypes[elementwise], device="meta")
        result = func(*args, **kwargs)
        is_tuple = type(result) is tuple or type(result).__module__ == "torch.return_types"
        tensors = result if is_tuple else (result,)
        # Without a meta argument, the device could have come from a ``torch.device`` context.
        if any(x.is_meta for x in inputs) or kwargs.get("device") is not None:
            if len(self._results) >= _MAX_RESULTS:
                self._results.clear()
                self._dtypes.clear()
            if _are_new(tensors, inputs):
                self._results[key] = type(result), tuple(_Output(x.shape, x.stride(), x.dtype) for x in tensors)
                if elementwise and not is_tuple and result.is_contiguous():
                    self._dtypes[elementwise] = result.dtype
            elif inputs:
                self.bypassed.add(func)
        return result


class EagerDispatchMode(TorchDispatchMode):
    """Base class for dispatch modes that do not import torch's compiler, which takes over a second per process."""

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]  # torch leaves it without types

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        # If True, torch wraps __torch_dispatch__ in torch._dynamo.disable, which imports the compiler.
        return False


class MetaShapeMode(EagerDispatchMode):
    """Dispatch mode that caches operators on meta tensors, for passes with autograd. Enter it before other modes.

    Args:
        cache: The results of earlier passes, created with ``below_autograd``.
    """

    def __init__(self, cache: MetaShapeCache | None = None) -> None:
        super().__init__()
        self._cache = cache or MetaShapeCache(below_autograd=True)

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        return self._cache.call(func, args, kwargs or {})


def _describe(value: Any, tensors: list[Tensor], below_autograd: bool) -> Hashable:
    """Return a key for everything about ``value`` that a meta kernel can use, and append its tensors to ``tensors``."""
    kind: Any = type(value)
    if kind in _PLAIN_TYPES:
        return kind, value  # 1, 1.0 and True are equal, but promote differently
    if kind in _SEQUENCE_TYPES:
        described: list[Any] = [kind]
        previous = value
        for item in value:  # the blocks of a dry run share their tensors
            described.append(described[-1] if item is previous else _describe(item, tensors, below_autograd))
            previous = item
        return tuple(described)
    # A real tensor could be a mask or a list of sizes, unless it is a floating-point scalar such as a step counter.
    if _is_plain(value, below_autograd) and (value.is_meta or (value.ndim == 0 and value.is_floating_point())):
        tensors.append(value)
        return value.shape, value.stride(), value.dtype, value.is_meta
    raise _UncacheableError


def _describe_elementwise(
    func: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any], inputs: Sequence[Tensor]
) -> Hashable | None:
    """Return a key without sizes for elementwise arithmetic on contiguous tensors of one shape, or else None."""
    name = getattr(func, "__name__", "").partition(".")[0].strip("_")
    if name not in _ELEMENTWISE or not inputs:
        return None
    largest = _find_largest(inputs)
    if not (largest.is_meta and all(x.is_contiguous() and x.shape in (largest.shape, ()) for x in inputs)):
        return None
    values = (*args, *kwargs.values())
    described = [(x.dtype, x.ndim, x.is_meta) if isinstance(x, Tensor) else repr(x) for x in values]
    return func, torch.get_default_dtype(), *kwargs, *described


def _find_largest(tensors: Sequence[Tensor]) -> Tensor:
    return max(tensors, key=Tensor.dim)


def _is_plain(x: Any, below_autograd: bool = False) -> bool:
    """Return whether ``x`` is a dense tensor that neither autograd nor a transform such as ``vmap`` tracks."""
    return (
        (type(x) is Tensor or (below_autograd and type(x) is torch.nn.Parameter))
        and x.layout is torch.strided
        and (below_autograd or not x.requires_grad)
        and not (x.is_nested or torch._C._functorch.is_functorch_wrapped_tensor(x))
    )


def _are_new(outputs: Sequence[Any], inputs: Sequence[Tensor]) -> bool:
    """Return whether all ``outputs`` are plain meta tensors, each at the start of a storage of its own."""
    if not all(_is_plain(x) and x.is_meta and not x.storage_offset() for x in outputs):
        return False
    storages = {x.untyped_storage()._cdata for x in outputs} - {x.untyped_storage()._cdata for x in inputs}
    return len(storages) == len(outputs)
