"""Copying of a worker's parameters and buffers into a user's module, and of the results back out.

The module keeps the same ``nn.Parameter`` objects throughout, and their values are updated in place as by an optimizer.
Code that holds references to them therefore behaves as in an ordinary training loop: activation checkpointing, weight
penalties in the loss, parameter hooks, lists of tied weights and custom functions.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager

import torch
from torch import Tensor, nn

from simdist._src.base.errors import RunError
from simdist._src.models.module_adapter.layout import ParamLayout
from simdist._src.models.module_adapter.norm_layers import allow_mixed_precision
from simdist._src.models.paging import Pager, make_placeholder
from simdist._src.worker.program.mapped_tensors import is_mapped

#: Libraries whose modules keep no views of their parameters.
_LIBRARIES = ("torch.nn.", "transformers.", "peft.")
#: Smaller parameters are copied.
MIN_SHARED_ELEMENTS = 2**18
#: Element size in bytes -> integer dtype of that size.
_INT_DTYPES = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}


class ModuleStateLoader:
    """Accessor that loads parameter and buffer values into a module and reads back gradients and changes.

    Args:
        layout: The mapping between the module's parameters and the tensors that simdist stores.
        offloaded: The module's initial parameters, if it holds placeholders instead.

    Attributes:
        pager: The pager that provides the parameters instead of :meth:`load`, while one is attached.
        frozen: The names of the stored tensors that no optimizer updates.
    """

    def __init__(self, module: nn.Module, held: ParamLayout, offloaded: Mapping[str, Tensor] | None = None) -> None:
        self._module, self.layout = module, held
        self.pager: Pager | None = None
        self.frozen: frozenset[str] = frozenset()
        #: The memory format of each parameter of an offloaded module, which a placeholder does not keep.
        self._strides = {name: x.stride() for name, x in (offloaded or {}).items()}
        self._versions: dict[str, int] = {}
        self._mixed_precision = False
        # Sharing replaces a parameter's storage, which would detach any view of it that users' code has kept.
        self._may_share = all(type(layer).__module__.startswith(_LIBRARIES) for layer in module.modules())
        #: Number of calls of :meth:`load`, each of which invalidates the autograd graphs of earlier passes.
        self.load_count = 0

    def load(self, params: Mapping[str, Tensor], buffers: Mapping[str, Tensor]) -> None:
        """Copy values into the module, without keeping references to them. Buffers not listed are left unchanged.

        ``buffers`` may also contain parameters that the forward pass modifies, under the same names as in ``params``.
        """
        self.load_count += 1
        values = {} if self.pager else {name: buffers.get(name, x) for name, x in params.items()}
        if self.pager:
            self.pager.reached = {}
        with torch.no_grad():
            for name, value in self.layout.to_module_params(values).items():
                param = self.layout.module_params[name]
                self._cast(param, value.dtype)
                if self._strides:
                    # Trial passes have shown that the module leaves its parameters unchanged.
                    is_usable = is_mapped(value) and param.is_cpu and value.stride() == self._strides[name]
                    param.data = value if is_usable else self.copy_for_param(name, value)
                elif self._may_share and _can_share(param, value):
                    # Copy-on-write: a module that modifies the parameter gets its own copy first.
                    param.data = torch._lazy_clone(value)
                else:
                    param.copy_(value)
                param.grad = None
                self._versions[name] = param._version
            for name in buffers.keys() - params.keys():
                self._put_buffer(name, buffers[name])

    def copy_for_param(self, name: str, value: Tensor) -> Tensor:
        """Return a copy of ``value`` on the device and in the memory format of an offloaded module's parameter."""
        device = self.layout.module_params[name].device
        strides = self._strides[name]
        if (value.device, value.stride()) == (device, strides) and _can_share(value, value):
            return torch._lazy_clone(value)
        return torch.empty_strided(value.shape, strides, dtype=value.dtype, device=device).copy_(value)

    def unload(self, dtype: torch.dtype) -> None:
        """Replace the parameters of an offloaded module by placeholders of ``dtype``."""
        for param in self.layout.module_params.values():
            self._cast(param, dtype)
            param.data = make_placeholder(param.shape, dtype, param.device)
            param.grad = None

    @contextmanager
    def scale_params(self, params: Mapping[str, Tensor], factor: float) -> Iterator[dict[str, Tensor]]:
        """Yield what to pass to :meth:`load` for ``params`` with the trainable ones multiplied by ``factor``."""

        def scale(part: str, x: Tensor) -> Tensor:
            return x * factor if self.layout.is_trainable(part) else x

        if (pager := self.pager) is None:
            yield {part: scale(part, x) for part, x in params.items()}
            return
        fetch = pager.fetch
        pager.retain(())
        pager.fetch = lambda part: scale(part, fetch(part))
        yield dict(params)
        pager.retain(())
        pager.fetch = fetch

    def copy_values(self, values: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Return copies of parameter values, of which large ones may share their memory until either side changes."""
        return {
            name: torch._lazy_clone(x) if self._may_share and _can_share(x, x) and x.is_contiguous() else x.clone()
            for name, x in values.items()
        }

    def cast_params(self, dtype: torch.dtype) -> None:
        """Cast all parameters of the module, for a pass that loads only some of them."""
        for param in self.layout.module_params.values():
            self._cast(param, dtype)

    def _cast(self, param: Tensor, dtype: torch.dtype) -> None:
        if param.dtype != dtype:  # mixed precision
            param.data = make_placeholder(param.shape, dtype, param.device) if self._strides else param.data.to(dtype)
            if not self._mixed_precision:
                allow_mixed_precision(self._module)
                self._mixed_precision = True

    def _put_buffer(self, name: str, value: Tensor) -> None:
        layer, _, key = name.rpartition(".")
        holder = self._module.get_submodule(layer)
        buffer = holder._buffers.get(key)
        if (
            buffer is None
            or buffer.requires_grad
            or buffer.shape != value.shape
            or buffer.layout != value.layout
            or buffer.is_sparse
        ):
            # The forward pass replaced the buffer or attached a graph to it, so an in-place copy is not possible.
            holder._buffers[key] = buffer = value.detach().clone()
        else:
            buffer.copy_(value)
        self._versions[name] = buffer._version

    def pop_gradients(self, params: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Return the gradients that exist, in the shapes of ``params``, and clear them from the module.

        Raises:
            RunError: If a frozen parameter has a gradient, or one that is not in a pipeline stage's ``params``.
        """
        grads = self.pager.reached if self.pager else self._take_gradients(params)
        if thawed := self.frozen.intersection(grads):
            raise RunError(
                f"the module thawed its parameter {min(thawed)!r}, which no optimizer updates because it was frozen in "
                "the initial trial passes; expected workload.unreached=[], and a module that is built with this "
                "parameter trainable and freezes it in forward"
            )
        return grads

    def _take_gradients(self, params: Mapping[str, Tensor]) -> dict[str, Tensor]:
        grads = {}
        for name, param in self.layout.module_params.items():
            if param.grad is not None:
                for part, grad in self.layout.split(name, param.grad).items():
                    if part not in params:
                        raise RunError(
                            f"mesh.split_at: a stage used the parameter {part!r}, which it did not use in the initial "
                            "trial passes; expected a module that uses it in the same stages for every batch"
                        )
                    grads[part] = grad.reshape(params[part].shape) if grad.layout == torch.strided else grad
                param.grad = None
        return grads

    def read_buffers(self, params: Mapping[str, Tensor], buffers: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Return copies of the current values of the ``buffers`` that were passed to :meth:`load`."""
        stored = self.layout.values() if buffers.keys() & params.keys() else {}
        return {
            name: stored[name].reshape(x.shape).clone()
            if name in stored
            else self._module.get_buffer(name).detach().clone()
            for name, x in buffers.items()
        }

    def modified_params(self, params: Mapping[str, Tensor], buffers: Mapping[str, Tensor]) -> Iterator[str]:
        """Yield the names of the parameters modified since :meth:`load`, ignoring those listed in ``buffers``."""
        if self.pager:  # it compares each parameter when it unloads it
            return
        loaded = self.layout.to_module_params({k: x for k, x in params.items() if k not in buffers})
        if _match_on_accelerator([(self.layout.module_params[name], value) for name, value in loaded.items()]):
            return
        for name, value in loaded.items():
            param = self.layout.module_params[name]
            if param._version != self._versions[name] if param.is_meta else not bitwise_equal(param, value):
                yield name

    def is_buffer_modified(self, name: str, value: Tensor) -> bool:
        """Return whether the buffer ``name`` no longer holds the loaded ``value``."""
        now = self._module.get_buffer(name)
        if now.is_meta:
            return now._version != self._versions.get(name, now._version) or now.shape != value.shape
        return not bitwise_equal(now, value)


def _can_share(param: Tensor, value: Tensor) -> bool:
    """Return whether ``value`` is large, and has a storage of its own in the layout and alignment of ``param``."""
    if not (param.is_cpu and value.is_cpu and value.layout == torch.strided and value.numel() >= MIN_SHARED_ELEMENTS):
        return False
    storage = value.untyped_storage()
    owns_storage = storage.resizable() and not value.storage_offset() and storage.nbytes() < 2 * value.nbytes
    return owns_storage and (value.shape, value.stride()) == (param.shape, param.stride())


def _is_same_memory(one: Tensor, other: Tensor) -> bool:
    # Unlike data_ptr(), this does not end copy-on-write sharing.
    address = getattr(torch._C, "_data_address", id)
    large = one.is_cpu and other.is_cpu and one.numel() >= MIN_SHARED_ELEMENTS
    return large and len({(address(x), x.storage_offset(), x.stride()) for x in (one, other)}) == 1


def _match_on_accelerator(pairs: Sequence[tuple[Tensor, Tensor]]) -> bool:
    """Return whether all pairs are dense, on an accelerator and bitwise equal.

    This synchronizes with the device once, whereas ``torch.equal`` does so for every pair.
    """
    comparable = (
        not (a.is_cpu or a.is_meta) and (a.shape, a.dtype, a.layout) == (b.shape, b.dtype, torch.strided)
        for a, b in pairs
    )
    return bool(pairs) and all(comparable) and bool(torch.stack([(_bits(a) == _bits(b)).all() for a, b in pairs]).all())


def bitwise_equal(one: Tensor, other: Tensor) -> bool:
    """Return whether two tensors are bitwise equal, so that identical NaNs compare equal.

    ``Tensor._version`` cannot replace this check, because writes through ``.data`` do not increment it.
    """
    if (one.shape, one.dtype, one.layout) != (other.shape, other.dtype, other.layout):
        return False
    if one.layout == torch.strided:
        return _is_same_memory(one, other) or torch.equal(_bits(one), _bits(other))
    if one.layout == torch.sparse_coo:
        one, other = one.detach().coalesce(), other.detach().coalesce()
        return torch.equal(one.indices(), other.indices()) and torch.equal(_bits(one.values()), _bits(other.values()))
    return bitwise_equal(one.detach().to_sparse_coo(), other.detach().to_sparse_coo())


def is_extension_of(longer: Tensor, shorter: Tensor) -> bool:
    """Return whether ``longer`` is larger than ``shorter`` and starts with it, like a regrown rotary table or mask."""
    if longer.ndim != shorter.ndim or math.prod(longer.shape) <= shorter.numel():
        return False
    if longer.layout != torch.strided or any(a < b for a, b in zip(longer.shape, shorter.shape, strict=True)):
        return False
    kept = longer[tuple(slice(size) for size in shorter.shape)]
    # The table may have been rebuilt in torch's default dtype, so compare with a tolerance.
    return kept.is_meta or torch.allclose(kept.to(shorter.dtype), shorter, rtol=1e-5, equal_nan=True)


def _bits(x: Tensor) -> Tensor:
    """Reinterpret floating-point elements as integers, for bitwise comparison."""
    x = x.detach()
    if x.is_complex():
        x = torch.view_as_real(x.resolve_conj())
    return x.view(_INT_DTYPES[x.element_size()]) if x.is_floating_point() else x
