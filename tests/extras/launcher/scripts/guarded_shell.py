"""Runs a shell command as a host of ``--shapes-only`` would, without torch, and prints the outcome as JSON.

Arguments: a folder to fill and work in, ``own`` or ``unprivileged``, and the command. The folder gets mounts in a
namespace of this process. Exits with status 77 if the machine does not allow that.
"""

import ctypes
import json
import os
import socket
import subprocess
import sys
import tempfile
from pathlib import Path

from simdist._src.extras.launcher.protocol import ScriptSpec
from simdist._src.extras.launcher.file_protection import namespaces
from simdist._src.extras.launcher.file_protection.overlays import protect_files
from simdist._src.extras.launcher.driver.files import guard_files

USER, OTHER_GROUP, SET_DUMPABLE = 54321, 54322, 4
WORK = "users/a:b, c\\d é"
FOLDERS = (WORK, f"{WORK}/folder", f"{WORK}/mount", f"{WORK}/mount/inner", "users/far", "users/shared/deep", "home")


def read_files(root):
    files = [path for path in root.rglob("*") if path.is_file() and root / "tmp" not in path.parents]
    return {str(path.relative_to(root)): [path.read_text(), path.stat().st_mode] for path in files}


def fill(root, owner):
    for name in (*FOLDERS, "tmp"):
        (root / name).mkdir(parents=True)
        if name.endswith(("mount", "inner")):
            namespaces.mount_memory(str(root / name))
    for name in FOLDERS:
        (root / name / "file").write_text("real")
        os.utime(root / name / "file", (2**32, 2**32))
    (root / WORK / "link").symlink_to(root / "users/far")
    (root / "home/blob.incomplete").write_text("do")
    (root / "home/blob.lock").touch()
    (root / "home/read_only").touch(0o444)
    for path in [] if owner is None else root.rglob("*"):
        if "shared" in path.parts:  # a project's folder, which belongs to root and which everybody may write
            os.chown(path, 0, OTHER_GROUP)
            path.chmod(0o777)
        elif path != root / "users":
            os.lchown(path, owner, owner)


def run(command, server):
    with socket.socket(socket.AF_UNIX) as client:
        client.connect(server)
    subprocess.run(["sh", "-ec", command], check=True, stdout=sys.stderr)


def main(root, owner, command):
    try:
        namespaces.enter_namespace()
        fill(root, owner)
    except (OSError, AttributeError):
        sys.exit(77)
    if owner is not None:
        os.setgroups([])
        os.setgid(owner)
        os.setuid(owner)
        ctypes.CDLL(None).prctl(SET_DUMPABLE, 1)
    os.environ.update(HOME=str(root / "home"), ROOT=str(root), USER_ID=str(os.getuid()))
    tempfile.tempdir = str(root / "tmp")
    os.chdir(root / WORK)
    server = socket.socket(socket.AF_UNIX)
    server.bind(str(root / "home/socket"))
    server.listen()
    before = read_files(root)
    mounts = Path("/proc/self/mountinfo").read_text()
    notes = []
    try:
        with guard_files(ScriptSpec("absent.py", (str(root / "users/shared/deep"),), 1), root / "run", notes) as scratch:
            if (child := os.fork()) == 0:
                try:
                    protect_files(scratch)
                    run(command, server.getsockname())
                    os._exit(0)
                except BaseException:
                    sys.excepthook(*sys.exc_info())
                    os._exit(1)
            status = os.waitpid(child, 0)[1]
            raise KeyboardInterrupt
    except KeyboardInterrupt:
        assert Path("/proc/self/mountinfo").read_text() == mounts
        assert not os.path.exists(scratch)
    print(json.dumps({"status": status, "before": before, "after": read_files(root), "notes": notes}))


main(Path(sys.argv[1]), USER if sys.argv[2] == "unprivileged" else None, sys.argv[3])
