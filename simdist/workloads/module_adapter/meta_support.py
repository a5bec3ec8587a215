"""What models need in order to run on the meta device, beyond what PyTorch provides."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from functools import wraps
from typing import Any

import torch

from simdist.workloads.module_adapter.grouped_mm import grouped_mm_in_any_dtype


@contextmanager
def support_meta_device(device: torch.device) -> Iterator[None]:
    """Allow grouped matmuls and disabled autocast regions, if ``device`` is the meta device. It may be nested."""
    with grouped_mm_in_any_dtype(device), _allow_disabling_autocast() if device.type == "meta" else nullcontext():
        yield


@contextmanager
def _allow_disabling_autocast() -> Iterator[None]:
    """Accept ``torch.autocast(x.device.type, enabled=False)``, as in PEFT's adapters for experts, for a meta ``x``."""
    original = torch.autocast.__init__

    @wraps(original)
    def init(self: Any, device_type: str, dtype: Any = None, enabled: bool = True, *args: Any, **kwargs: Any) -> None:
        original(self, "cpu" if device_type == "meta" and not enabled else device_type, dtype, enabled, *args, **kwargs)

    torch.autocast.__init__ = init  # type: ignore[method-assign]  # autocast has no hook for further devices
    try:
        yield
    finally:
        torch.autocast.__init__ = original  # type: ignore[method-assign]  # as above
