"""The Linux system calls for a private mount namespace, which Python's ``os`` module lacks."""

from __future__ import annotations

import ctypes
import os
from pathlib import Path

_NEW_MOUNTS = 0x20000
_NEW_USERS = 0x10000000
_READ_ONLY = 0x1
_REMOUNT = 0x20
_BIND = 0x1000
_MOVE = 0x2000
_RECURSIVE = 0x4000
_UNBINDABLE = 0x20000
_SLAVE = 0x80000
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
    if user == 0:
        try:
            _call("unshare", _NEW_MOUNTS)
        except PermissionError:  # as in a container
            _enter_as_root()
    else:
        _call("unshare", _NEW_USERS | _NEW_MOUNTS)
        Path("/proc/self/setgroups").write_bytes(b"deny")
        Path("/proc/self/uid_map").write_text(f"{user} {user} 1")
        Path("/proc/self/gid_map").write_text(f"{group} {group} 1")
    # Mounts still arrive from the parent, as an automounter needs, but none propagates to it.
    _mount("none", "/", _SLAVE | _RECURSIVE)


def _enter_as_root() -> None:
    """Enter a user namespace in which root keeps its access to the files of others. Only an outsider can map them."""
    process = os.getpid()
    reader, writer = os.pipe()
    if (helper := os.fork()) == 0:
        try:
            os.close(writer)
            os.read(reader, 1)
            for table in ("uid_map", "gid_map"):
                rows = [f"{ids.start} {ids.start} {ids.stop - ids.start}\n" for ids in read_ids(table)]
                Path(f"/proc/{process}", table).write_text("".join(rows))
            os._exit(0)
        finally:
            os._exit(1)
    os.close(reader)
    try:
        _call("unshare", _NEW_USERS | _NEW_MOUNTS)
    finally:
        os.close(writer)
        status = os.waitpid(helper, 0)[1]
    if status != 0:
        raise OSError("root cannot keep its identity in a user namespace")


def read_ids(table: str) -> list[range]:
    """Return the IDs that exist for this process. ``table`` is ``uid_map`` or ``gid_map``."""
    rows = [line.split() for line in Path("/proc/self", table).read_text().splitlines()]
    return [range(int(first), int(first) + int(count)) for first, _, count in rows]


def drop_capabilities() -> None:
    """Give up the privileges of a new user namespace, with which an ordinary user could ignore permissions."""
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
