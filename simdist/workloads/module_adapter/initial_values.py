"""A model's initial parameters, which leave memory once training has begun."""

from __future__ import annotations

import os
import tempfile
import weakref
from contextlib import suppress
from typing import IO

import torch
from torch import Tensor

#: Smaller models stay in memory.
MIN_OFFLOADED_BYTES = 2**27


class InitialValues:
    """Tensors by name, in memory or in an unnamed temporary file. After the first step, they are rarely needed."""

    def __init__(self, values: dict[str, Tensor]) -> None:
        self.shapes = {name: x.shape for name, x in values.items()}
        self._stored: dict[str, Tensor] | IO[bytes] = values
        self._should_offload = sum(x.nbytes for x in values.values() if x.is_cpu) >= MIN_OFFLOADED_BYTES

    def offload(self) -> None:
        """Move large values to the file. They stay in memory if it cannot be written."""
        if not self._should_offload:
            return
        self._should_offload = False
        # torch.save reports a full disk as a RuntimeError.
        with suppress(OSError, RuntimeError), tempfile.TemporaryFile() as draft:
            torch.save(self._stored, draft)
            draft.flush()
            self._stored = os.fdopen(os.dup(draft.fileno()), "rb")
            weakref.finalize(self, self._stored.close)

    def read(self) -> dict[str, Tensor]:
        """Return the values, which must not be modified."""
        if not isinstance(self._stored, dict):
            # A caller that needs them again, as for every joining worker, should not read the file each time.
            (file := self._stored).seek(0)
            self._stored = dict(torch.load(file, weights_only=True))
            file.close()
        return self._stored

    def __reduce__(self) -> tuple[object, ...]:
        return type(self), (self.read(),)
