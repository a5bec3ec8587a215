"""The Linux system calls for a private mount namespace, which Python's ``os`` module lacks."""

from __future__ import annotations

import ctypes
import os
from pathlib import Path

_NEW_MOUNTS, _NEW_USERS = 0x20000, 0x10000000
_READ_ONLY, _REMOUNT, _BIND, _MOVE, _RECURSIVE = 0x1, 0x20, 0x1000, 0x2000, 0x4000
_UNBINDABLE, _SLAVE = 0x20000, 0x80000
#: ``nosuid``, ``nodev`` and ``noexec``, which an unprivileged remount must repeat.
_RESTRICTIONS = 0x2 | 0x4 | 0x8
_DETACH = 0x2
_CAPABILITY_VERSION = 0x20080522


def _call(name: str, *args: object) -> None:
    if getattr(ctypes.CDLL(None, use_errno=True), name)(*args) != 0:
        number = ctypes.get_errno()
        raise OSError(number, f"{name}: {os.strerror(number)}")


def _mount(source: str, target: str, flags: int, kind: str = "", options: str = "") -> None:
    _call("mount", os.fsencode(source), os.fsencode(target), kind.encode(), ctypes.c_ulong(flags), options.encode())


def enter_namespace() -> None:
    """Give this process, which must have one thread, its own mounts. Its user and group stay the same."""
    user = os.geteuid()
    group = os.getegid()
    if user == 0:  # in a user namespace, root would lose access to the files of others
        _call("unshare", _NEW_MOUNTS)
    else:
        _call("unshare", _NEW_USERS | _NEW_MOUNTS)
        Path("/proc/self/setgroups").write_bytes(b"deny")
        Path("/proc/self/uid_map").write_text(f"{user} {user} 1")
        Path("/proc/self/gid_map").write_text(f"{group} {group} 1")
    # Mounts still arrive from the parent, as an automounter needs, but none propagates to it.
    _mount("none", "/", _SLAVE | _RECURSIVE)


def drop_capabilities() -> None:
    """Give up the privileges of a new user namespace, with which the script could ignore permissions."""
    if os.geteuid() != 0:
        _call("capset", (ctypes.c_uint32 * 2)(_CAPABILITY_VERSION, 0), (ctypes.c_uint32 * 6)())


def mount_memory(target: str) -> None:
    """Mount an empty tmpfs."""
    _mount("simdist", target, 0, "tmpfs", "mode=700")


def mount_overlay(target: str, lower: list[str], upper: str, work: str) -> None:
    """Show the directories ``lower`` at ``target``, and write changes to ``upper``. Names must need no escaping."""
    layers = f"lowerdir={':'.join(lower)},upperdir={upper},workdir={work}"
    # Without "volatile", the end of the launch would wait for the whole file system to be synced.
    _mount("simdist", target, 0, "overlay", f"{layers},userxattr,index=off,volatile")


def bind(source: str, target: str) -> None:
    """Show ``source`` at ``target``, with the mounts below it."""
    _mount(source, target, _BIND | _RECURSIVE)


def exclude_from_binds(target: str) -> None:
    """Make :func:`bind` leave out a mount and those below it."""
    _mount("none", target, _UNBINDABLE)


def make_read_only(target: str) -> None:
    """Reject writes through the mount at ``target``."""
    _mount("none", target, _REMOUNT | _BIND | _READ_ONLY | os.statvfs(target).f_flag & _RESTRICTIONS)


def unmount(target: str) -> None:
    """Remove the topmost mount at ``target``, with those below it."""
    _call("umount2", os.fsencode(target), _DETACH)


def change_root(target: str) -> None:
    """Make the mount at ``target`` the root directory and the working directory."""
    os.chdir(target)
    _mount(".", "/", _MOVE)
    os.chroot(".")
