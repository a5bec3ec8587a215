"""Protection of the user's files from a script that runs without data.

Such a script would overwrite checkpoints and logs with placeholders, and delete the checkpoints that it takes to be
older. A file from before the launch therefore never changes through Python's file functions: writes go to a *shadow* in
a temporary folder, which later reads of all ranks see. This prevents accidents, and is not a sandbox.
"""

from __future__ import annotations

import builtins
import fcntl
import functools
import hashlib
import io
import os
import pathlib
import shutil
import stat
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from simdist.launcher.protocol import START_FILE

_open, _remove, _replace = io.open, os.remove, os.replace


class FileGuard:
    """Redirects changes of existing files to the folder ``scratch``.

    Attributes:
        spared: The paths that the script has tried to write or delete, in order.
    """

    def __init__(self, scratch: str) -> None:
        self._scratch, self._start = scratch, os.stat(os.path.join(scratch, START_FILE)).st_mtime_ns
        self.spared: dict[str, None] = {}

    def install(self) -> None:
        """Patch the functions that write, move and delete files."""
        wrappers: list[tuple[Any, tuple[str, ...], Callable[..., Any]]] = [
            (builtins, ("open",), self._open_file),
            (io, ("open",), self._open_file),
            (os, ("open",), self._open_descriptor),
            (os, ("remove", "unlink", "truncate", "rmdir", "utime", "chmod"), self._change),
            (os, ("mkdir",), self._make_folder),
            (shutil, ("rmtree",), self._change),
            (os, ("rename", "replace"), self._move),
            (os, ("symlink", "link"), self._link),
        ]
        # These modules keep the ``open`` from the time of their import.
        aliases = {"tarfile": "bltn_open", "bz2": "_builtin_open"}
        wrappers += [
            (sys.modules[name], (alias,), self._open_file) for name, alias in aliases.items() if name in sys.modules
        ]
        accessor = getattr(pathlib, "_NormalAccessor", None)  # Python 3.10's pathlib keeps its own references
        for owner, names, wrapper in wrappers:
            for name in names:
                original = getattr(owner, name)
                setattr(owner, name, functools.wraps(original)(functools.partial(wrapper, original)))
                if getattr(accessor, name, None) is original:
                    setattr(accessor, name, getattr(owner, name))

    def is_protected(self, path: Any) -> bool:
        """Return whether ``path`` is a file or link from before the launch, or a folder that contains one."""
        try:
            name, status = os.path.abspath(os.fsdecode(path)), os.lstat(path)
            if stat.S_ISDIR(status.st_mode):
                return any(self.is_protected(os.path.join(name, entry)) for entry in os.listdir(name))
        except (OSError, TypeError, ValueError):
            return False
        is_file = stat.S_ISREG(status.st_mode) or stat.S_ISLNK(status.st_mode)
        is_state = name.endswith((".lock", ".incomplete")) or name.startswith(("/proc/", "/sys/"))
        return is_file and not is_state and min(status.st_mtime_ns, status.st_ctime_ns) < self._start

    def find_shadow(self, path: Any) -> str | None:
        """Return the file that holds what the script has written to ``path``, if that was redirected."""
        is_path = isinstance(path, str | bytes | os.PathLike)
        return shadow if is_path and os.path.exists(shadow := self._name_shadow(path)) else None

    def divert(self, path: Any) -> str:
        """Return the file to write instead of ``path``."""
        if os.path.dirname(name := os.fsdecode(path)) == self._scratch:
            return name
        self.spared[name] = None
        return self._name_shadow(path)

    def withdraw(self, path: str) -> None:
        """Remove a new file that the script has opened for a checkpoint, which would otherwise stay empty."""
        if os.path.dirname(path) != self._scratch and os.path.isfile(path) and not os.path.getsize(path):
            _remove(path)

    def _name_shadow(self, path: Any) -> str:
        return os.path.join(self._scratch, hashlib.sha256(os.fsencode(os.path.realpath(path))).hexdigest())

    def _redirect(self, path: Any, writes: bool, truncates: bool) -> Any:
        if shadow := self.find_shadow(path):
            return shadow
        if not writes or isinstance(path, int) or not os.path.isfile(path):
            return path
        if os.fsdecode(path).startswith(("/dev/std", "/dev/fd/")) or not self.is_protected(os.path.realpath(path)):
            return path
        # All ranks may open one corpus for writing, as np.memmap does by default, and none must see half a copy.
        with _open(os.path.join(self._scratch, START_FILE), "rb+") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if not os.path.exists(shadow := self.divert(path)):
                with _open(draft := f"{shadow}.draft", "wb") as copy:
                    if not truncates:
                        with _open(path, "rb") as source:
                            shutil.copyfileobj(source, copy)
                _replace(draft, shadow)
        return shadow

    def _open_file(self, original: Any, file: Any, mode: str = "r", *args: Any, **kwargs: Any) -> Any:
        return original(self._redirect(file, bool({*mode} & {*"wa+"}), "w" in mode), mode, *args, **kwargs)

    def _open_descriptor(self, original: Any, path: Any, flags: int, *args: Any, **kwargs: Any) -> Any:
        if kwargs.get("dir_fd") is None:
            path = self._redirect(path, bool(flags & (os.O_WRONLY | os.O_RDWR)), bool(flags & os.O_TRUNC))
        return original(path, flags, *args, **kwargs)

    def _change(self, original: Any, path: Any, *args: Any, **kwargs: Any) -> None:
        if kwargs.get("dir_fd") is not None:  # within rmtree, which has been checked
            original(path, *args, **kwargs)
        elif self.is_protected(path):
            self.divert(path)
        else:
            original(self.find_shadow(path) or path, *args, **kwargs)

    def _make_folder(self, original: Any, path: Any, *args: Any, **kwargs: Any) -> None:
        if not (os.fsdecode(path) in self.spared and os.path.isdir(path)):  # the script believes that it is gone
            original(path, *args, **kwargs)

    def _move(self, original: Any, src: Any, dst: Any, **kwargs: Any) -> None:
        if shadow := self.find_shadow(src):
            _replace(shadow, self.divert(dst))
        elif self.is_protected(src):
            self.divert(src)
        elif self.is_protected(dst):
            shadow = self.divert(dst)
            with suppress(IsADirectoryError, FileNotFoundError):  # a new folder or link keeps its temporary name
                shutil.copyfile(src, shadow)
                _remove(src)
        else:
            original(src, dst, **kwargs)

    def _link(self, original: Any, src: Any, dst: Any, *args: Any, **kwargs: Any) -> None:
        if self.is_protected(dst) or self.find_shadow(src):
            self.divert(dst)
        else:
            original(src, dst, *args, **kwargs)
