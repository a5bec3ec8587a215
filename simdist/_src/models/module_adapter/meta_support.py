"""What models need in order to run on the meta device, beyond what PyTorch provides."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import wraps
from typing import Any

import torch
from torch import Tensor
from torch.nn.utils import parametrize

from simdist._src.models.module_adapter.grouped_mm import grouped_mm_in_any_dtype


@contextmanager
def support_meta_device(device: torch.device) -> Iterator[None]:
    """Support grouped matmuls and PEFT's adapters for experts, if ``device`` is the meta device. It may be nested."""
    with grouped_mm_in_any_dtype(device), ExitStack() as undo:
        for owner, name, wrap in _WRAPPERS if device.type == "meta" else ():
            original = getattr(owner, name)
            undo.callback(setattr, owner, name, original)
            setattr(owner, name, wraps(original)(wrap(original)))
        yield


def _allow_autocast(original: Callable[..., None]) -> Callable[..., None]:
    """Accept ``torch.autocast(x.device.type)`` for a meta tensor ``x``, on which it casts nothing."""

    def init(self: Any, device_type: str, *args: Any, **kwargs: Any) -> None:
        original(self, "cpu" if device_type == "meta" else device_type, *args, **kwargs)

    return init


def _skip_self_assignment(original: Callable[..., None]) -> Callable[..., None]:
    """Keep a parameter's version when it gets a parametrization, because a new one would count as a modification."""

    def assign(dest: Tensor, src: Tensor) -> None:
        if not (dest is src and dest.is_meta):
            original(dest, src)

    return assign


_WRAPPERS = (torch.autocast, "__init__", _allow_autocast), (parametrize, "_maybe_set", _skip_self_assignment)
