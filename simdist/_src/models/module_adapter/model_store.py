"""One offloaded model per machine, which the first process of a run builds and the others map.

This is only for the models of a library. A user's model function may also fill caches or keep the layers that it
creates, so every process must call it.
"""

from __future__ import annotations

import fcntl
import secrets
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import TypeVar

import torch

from simdist._src.base.machine.tempdirs import shared_tempdir
from simdist._src.worker.program.mapped_tensors import MappedFile, locate_file, name_files_in
from simdist._src.worker.program.objective import Params

T = TypeVar("T")


class ModelStore:
    """A process's access to the temporary folder in which the processes of one run and machine share a model.

    The last process to call :meth:`close` removes the folder. Tensors that map its files stay valid.

    Args:
        name: The name of the run's store in another process. By default, the store is new.
    """

    def __init__(self, name: str | None = None) -> None:
        self.name = name or secrets.token_hex(8)
        self._membership = ExitStack()

    def close(self) -> None:
        """Leave the folder."""
        self._membership.close()

    def load_or_build(
        self, key: str, build: Callable[[], tuple[T, Params | None]], before_load: Callable[[], object]
    ) -> tuple[T, Params | None]:
        """Return ``build()``, or a copy of what it has returned in another process.

        Every process builds its own model if that cannot be pickled, or if the folder cannot be used.

        Args:
            key: The name of the model within the run.
            build: Returns a model, and its offloaded parameters or None. Those must never be modified.
            before_load: Has the effects of ``build`` on the process, which a copy would lack.
        """
        with ExitStack() as turn:
            try:
                folder = self._membership.enter_context(shared_tempdir(self.name))
                fcntl.flock(turn.enter_context((folder / f"{key}.lock").open("w")), fcntl.LOCK_EX)
                record = folder / f"{key}.pt"
            except OSError:
                record = None
            if record is not None and not record.exists():
                with name_files_in(folder):
                    model, values = build()
                if values is not None:
                    _save(model, values, record)
                return model, values
        if record is not None:
            before_load()
            with suppress(Exception):  # unpickling may raise anything
                return _load(record)
        return build()


def _save(model: object, values: Params, record: Path) -> None:
    """Write a model, with references to the files of its parameters.

    A failure leaves an unreadable record, so that the other processes build their models at once instead of in turn.
    """
    try:
        torch.save((model, {name: locate_file(x) or x for name, x in values.items()}), record)
    except Exception:  # pickling may raise anything, as for hooks that are closures
        with suppress(OSError):
            record.write_bytes(b"")


def _load(record: Path) -> tuple[T, Params]:
    # Only this user can write to the folder.
    model, values = torch.load(record, weights_only=False)
    return model, {name: x.map() if isinstance(x, MappedFile) else x for name, x in values.items()}
