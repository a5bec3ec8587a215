"""Keep torch's default device out of simdist, whose host tensors name no device. This module does not load torch.

The default is a setting of one thread, so it could reach neither streamed passes nor Ray actors. Ignoring it everywhere
gives the same results on every engine.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

from simdist._src.base.errors import warn_caller


class _Default(NamedTuple):
    """Where torch stores the default: active function modes, and the one that ``set_default_device`` has entered."""

    modes: tuple[Any, ...] = ()
    installed: Any = None


@contextmanager
def preserve_default_device() -> Iterator[None]:
    """On exit, undo any call of ``torch.set_default_device`` in the user's code."""
    before = _read_default()
    try:
        yield
    finally:
        after = _read_default()
        if after != before:
            _write_default(before)
            _warn_ignored(after)


@contextmanager
def suspend_default_device(*, warn: bool = False) -> Iterator[None]:
    """Run without the default of ``torch.set_default_device`` or ``with torch.device(...)``.

    Args:
        warn: whether to warn if there is one, because the user's model may rely on it.
    """
    with preserve_default_device():
        default = _read_default()
        if default.modes:
            if warn:
                _warn_ignored(default)
            # A default of "cpu" would differ from none: it also makes as_tensor copy from a GPU.
            _write_default(_Default())
        yield


def _read_default() -> _Default:
    if (devices := sys.modules.get("torch.utils._device")) is None:
        return _Default()
    torch = sys.modules["torch"]
    stack = torch.overrides._get_current_function_mode_stack()
    modes = tuple(mode for mode in stack if isinstance(mode, devices.DeviceContext))
    return _Default(modes, getattr(torch._GLOBAL_DEVICE_CONTEXT, "device_context", None))


def _write_default(default: _Default) -> None:
    torch = sys.modules["torch"]
    devices: Any = sys.modules["torch.utils._device"]
    stack = torch.overrides._get_current_function_mode_stack()
    for _ in stack:
        torch.overrides._pop_mode()
    for mode in (*default.modes, *(mode for mode in stack if not isinstance(mode, devices.DeviceContext))):
        torch.overrides._push_mode(mode)
    devices.CURRENT_DEVICE = default.modes[0].device if default.modes else None
    torch._GLOBAL_DEVICE_CONTEXT.device_context = default.installed


def _warn_ignored(default: _Default) -> None:
    if default.modes and (device := default.modes[0].device).type != "cpu":
        warn_caller(
            f"torch's default device ({device}) does not apply inside simdist: engine.device places the model and its "
            "batches, and tensors that your model or loss creates need device=x.device"
        )
