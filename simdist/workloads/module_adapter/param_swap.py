"""Puts a worker's parameters and buffers into a user's module for a pass, and takes out what the pass left.

The module keeps its own ``nn.Parameter`` objects all the time, through forward, loss and backward; only the numbers in
them change, in place, as an optimizer changes them. So whatever else holds them sees what it sees in any training loop:
checkpoints that run a part again in the backward pass, penalties on the weights in the loss, hooks on parameters, lists
of tied weights, functions of the user's own.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping

import torch
from torch import Tensor, nn

from simdist.workloads.module_adapter.layout import Held

#: integers as wide as a number
_WORDS = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}


class ModuleValues:
    """The numbers in a module.

    Args:
        held: which of the module's parameters simdist holds, and under which names.
    """

    def __init__(self, module: nn.Module, held: Held) -> None:
        self._module, self.held = module, held
        self._written: dict[str, int] = {}

    def put(self, params: Mapping[str, Tensor], buffers: Mapping[str, Tensor]) -> None:
        """Write values into the module; nothing that is given is kept. Other buffers stay as they are.

        Among ``buffers`` may be parameters that passes change, under the names that are held.
        """
        with torch.no_grad():
            for name, value in self.held.given(_together(params, buffers)).items():
                own = self.held.own[name]
                if own.dtype != value.dtype:  # mixed precision
                    own.data = own.data.to(value.dtype)
                own.copy_(value)
                own.grad = None
                self._written[name] = own._version
            for name in buffers.keys() - params.keys():
                self._put_buffer(name, buffers[name])

    def _put_buffer(self, name: str, value: Tensor) -> None:
        layer, _, key = name.rpartition(".")
        holder = self._module.get_submodule(layer)
        own = holder._buffers.get(key)
        if own is None or own.requires_grad or own.shape != value.shape or own.layout != value.layout or own.is_sparse:
            # what a forward pass has put in its place, or cut off with a graph of its own
            holder._buffers[key] = own = value.detach().clone()
        else:
            own.copy_(value)
        self._written[name] = own._version

    def gradients(self, params: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Take the gradients that a backward pass has left, in the shapes of ``params``, as far as there are any."""
        found = {}
        for name, parts in self.held.parts.items():
            own = self.held.own[name]
            if own.grad is not None:
                pieces = own.grad.chunk(len(parts)) if len(parts) > 1 else [own.grad]
                for part, grad in zip(parts, pieces, strict=True):
                    found[part] = grad.reshape(params[part].shape) if grad.layout == torch.strided else grad
                own.grad = None
        return found

    def after(self, params: Mapping[str, Tensor], buffers: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Return copies of what a pass has made of ``buffers``, as they were handed to :meth:`put`."""
        own = self.held.values() if buffers.keys() & params.keys() else {}
        return {
            name: own[name].reshape(x.shape).clone() if name in own else self._module.get_buffer(name).detach().clone()
            for name, x in buffers.items()
        }

    def changed(self, params: Mapping[str, Tensor], buffers: Mapping[str, Tensor]) -> Iterator[str]:
        """Yield the names of the module's parameters that do not hold what was put into them, ``buffers`` aside."""
        for name, value in self.held.given({k: x for k, x in params.items() if k not in buffers}).items():
            own = self.held.own[name]
            if own._version != self._written[name] if own.is_meta else not same(own, value):
                yield name

    def rewritten(self, name: str, value: Tensor) -> bool:
        """Whether a buffer holds something else than ``value``, which was put into it."""
        now = self._module.get_buffer(name)
        if now.is_meta:
            return now._version != self._written.get(name, now._version) or now.shape != value.shape
        return not same(now, value)


def _together(params: Mapping[str, Tensor], buffers: Mapping[str, Tensor]) -> Mapping[str, Tensor]:
    moving = buffers.keys() & params.keys()
    return {**params, **{name: buffers[name] for name in moving}} if moving else params


def same(one: Tensor, other: Tensor) -> bool:
    """Whether two tensors have the same bits; ``nan`` is like itself.

    ``Tensor._version`` does not tell, as changes through ``.data`` leave it as it is.
    """
    if (one.shape, one.dtype, one.layout) != (other.shape, other.dtype, other.layout):
        return False
    if one.layout == torch.strided:
        return torch.equal(_bits(one), _bits(other))
    if one.layout == torch.sparse_coo:
        one, other = one.detach().coalesce(), other.detach().coalesce()
        return torch.equal(one.indices(), other.indices()) and torch.equal(_bits(one.values()), _bits(other.values()))
    return same(one.detach().to_sparse_coo(), other.detach().to_sparse_coo())


def extends(longer: Tensor, shorter: Tensor) -> bool:
    """Whether a tensor is another one gone on: a table (rotary angles, a mask) that was made for longer sequences."""
    if longer.ndim != shorter.ndim or math.prod(longer.shape) <= shorter.numel():
        return False
    if longer.layout != torch.strided or any(a < b for a, b in zip(longer.shape, shorter.shape, strict=True)):
        return False
    kept = longer[tuple(slice(size) for size in shorter.shape)]
    # made anew in torch's default format, perhaps
    return kept.is_meta or torch.allclose(kept.to(shorter.dtype), shorter, rtol=1e-5, equal_nan=True)


def _bits(x: Tensor) -> Tensor:
    """Return numbers as integers that compare bit by bit."""
    x = x.detach()
    if x.is_complex():
        x = torch.view_as_real(x.resolve_conj())
    return x.view(_WORDS[x.element_size()]) if x.is_floating_point() else x
