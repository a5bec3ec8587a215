"""Paging of the parameters of a user's ``nn.Module`` (see :mod:`simdist._src.models.paging`)."""

from __future__ import annotations

import gc
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any
from weakref import WeakValueDictionary

import torch
from torch import Tensor, nn

from simdist._src.models.module_adapter.param_swap import ModuleStateLoader, bitwise_equal
from simdist._src.models.paging import Pager, StreamingError, UnloadedParameter
from simdist._src.worker.program.objective import Params


class _LoadingParameters(dict[str, Any]):
    """A layer's ``_parameters``, which loads a parameter when the layer looks it up.

    A layer may pass it to a compiled extension, or choose another kernel for a subclass of ``Tensor``.
    """

    def __getitem__(self, name: str) -> Any:
        param = super().__getitem__(name)
        if type(param) is UnloadedParameter:
            param.pager.load([param])
        return param


class ModulePager(Pager):
    """A pager for the module that ``loader`` accesses. ``like`` has the shapes in which workers store its values."""

    def __init__(
        self,
        loader: ModuleStateLoader,
        like: Params,
        fetch: Callable[[str], Tensor],
        collect: Callable[[str, Tensor], None],
    ) -> None:
        super().__init__(fetch, collect)
        #: The loaded values that something still refers to, by parameter name and address.
        self._storages: WeakValueDictionary[tuple[str, int], torch.UntypedStorage] = WeakValueDictionary()
        self._loader = loader
        self._layout = loader.layout
        self._like = like
        self._sources: Params = {}
        self._modified: list[str] = []

    @contextmanager
    def attach(self, module: nn.Module, dtype: torch.dtype) -> Iterator[None]:
        """Page the parameters of ``module`` in ``dtype``.

        Raises:
            StreamingError: At the end, if a pass has modified a parameter or kept a view of one.
        """
        self._loader.unload(dtype)
        self._loader.pager = self
        for layer in module.modules():
            layer._parameters = _LoadingParameters(layer._parameters)
        try:
            with self.manage(self._layout.module_params):
                yield
        finally:
            self._loader.pager = None
            for layer in module.modules():
                layer._parameters = dict(layer._parameters.items())
        if self._modified:
            raise StreamingError(f"the module modifies its parameter {self._modified[0]!r}")
        # A view would not follow the parameter's later values.
        if self._storages:
            gc.collect()
        for name, _ in list(self._storages):
            raise StreamingError(f"the module keeps a view of its parameter {name!r}")

    def _list_parts(self, name: str) -> Sequence[str]:
        return self._layout.parts[name]

    def _install(self, name: str, param: Tensor, parts: Params) -> None:
        self._sources[name] = self._layout.join(name, parts)
        param.data = self._loader.copy_for_param(name, self._sources[name])
        storage = param.untyped_storage()
        self._storages[name, storage._cdata] = storage

    def _inspect(self, name: str, param: Tensor) -> None:
        if not bitwise_equal(param, self._sources.pop(name)):
            self._modified.append(name)

    def _split_gradient(self, name: str, grad: Tensor) -> Params:
        return {part: x.reshape(self._like[part].shape) for part, x in self._layout.split(name, grad).items()}
