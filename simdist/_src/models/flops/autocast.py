"""The dtype in which an operator runs under ``torch.autocast``, even if that is for another device than this one.

A model is traced on the CPU or the meta device, where autocast for a GPU casts nothing.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
from torch import Tensor

#: The device type of each open autocast context, with its dtype or None if it is disabled.
_open: list[tuple[str, torch.dtype | None]] = []


@contextmanager
def watch_autocast() -> Iterator[None]:
    """Follow the autocast contexts that are entered, for :func:`find_autocast_dtype`."""
    autocast: Any = torch.autocast
    init, enter, leave = autocast.__init__, autocast.__enter__, autocast.__exit__

    def note_init(self: Any, device_type: str, dtype: Any = None, enabled: bool = True, *args: Any, **kw: Any) -> None:
        init(self, device_type, dtype, enabled, *args, **kw)
        self.is_requested = enabled  # torch disables the context if its device is missing

    def note_enter(self: Any) -> Any:
        _open.append((self.device, self.fast_dtype if getattr(self, "is_requested", self._enabled) else None))
        return enter(self)

    def note_exit(self: Any, *error: Any) -> Any:
        _open.pop()
        return leave(self, *error)

    with ExitStack() as undo:
        for name, method in (("__init__", note_init), ("__enter__", note_enter), ("__exit__", note_exit)):
            undo.callback(setattr, autocast, name, getattr(autocast, name))
            setattr(autocast, name, method)
        yield


def find_autocast_dtype(operand: Tensor) -> torch.dtype:
    """Return the dtype to which the innermost autocast context casts a matmul's ``operand`` on its own device."""
    device, dtype = _open[-1] if _open else ("", None)
    if dtype is None or device == operand.device.type or operand.dtype == torch.float64:
        return operand.dtype
    return dtype
